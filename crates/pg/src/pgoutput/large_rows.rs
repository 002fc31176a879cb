//! Recognizes the large rows of tables that a client ignores, from the first bytes of their messages.
//!
//! A publication `FOR ALL TABLES` cannot exclude a table, so the client has to skip such rows itself.

/// Tells by its schema and name whether a table is ignored.
pub type TablePredicate = fn(&[u8], &[u8]) -> bool;

/// Follows the messages of one stream.
pub(crate) struct IgnoredTables {
    is_ignored: TablePredicate,
    relations: Vec<u32>,
    /// Within a block of a streamed transaction, a transaction ID follows each message's tag.
    in_block: bool,
}

impl IgnoredTables {
    pub(crate) fn new(is_ignored: TablePredicate) -> Self {
        Self { is_ignored, relations: Vec::new(), in_block: false }
    }

    /// Notes a complete message.
    #[inline]
    pub(crate) fn observe(&mut self, message: &[u8]) {
        match message.first() {
            Some(b'S') => self.in_block = true,
            Some(b'E') => self.in_block = false,
            Some(b'R') => self.describe(message),
            _ => {}
        }
    }

    /// Whether a message that starts with these bytes is known to be a row of an ignored table.
    pub(crate) fn is_ignored_row(&self, start: &[u8]) -> bool {
        matches!(start.first(), Some(b'I' | b'U' | b'D'))
            && self.relation(start).is_some_and(|(id, _)| self.relations.contains(&id))
    }

    fn describe(&mut self, message: &[u8]) {
        let Some((id, names)) = self.relation(message) else { return };
        self.relations.retain(|known| *known != id);
        let mut names = names.split(|byte| *byte == 0);
        if let (Some(schema), Some(name)) = (names.next(), names.next())
            && (self.is_ignored)(schema, name)
        {
            self.relations.push(id);
        }
    }

    /// The relation ID of a message, and the bytes after it.
    fn relation<'m>(&self, message: &'m [u8]) -> Option<(u32, &'m [u8])> {
        let (id, rest) = message.get(if self.in_block { 5 } else { 1 }..)?.split_first_chunk()?;
        Some((u32::from_be_bytes(*id), rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_is_ignored() -> IgnoredTables {
        let mut tables = IgnoredTables::new(|schema, name| schema == b"s" && name == b"log");
        tables.observe(b"R\0\0\0\x07s\0log\0");
        tables.observe(b"R\0\0\0\x08s\0data\0");
        tables
    }

    #[test]
    fn only_rows_of_ignored_tables_are_recognized() {
        let mut tables = log_is_ignored();
        assert!(tables.is_ignored_row(b"I\0\0\0\x07N"));
        assert!(!tables.is_ignored_row(b"I\0\0\0\x08N"));
        assert!(!tables.is_ignored_row(b"M\0\0\0\x07"));
        assert!(!tables.is_ignored_row(b"I\0\0\0"));
        tables.observe(b"R\0\0\0\x07s\0renamed\0");
        assert!(!tables.is_ignored_row(b"I\0\0\0\x07N"));
    }

    #[test]
    fn a_transaction_id_is_not_taken_for_a_relation() {
        let mut tables = log_is_ignored();
        tables.observe(b"S\0\0\0\x07\x01");
        assert!(!tables.is_ignored_row(b"I\0\0\0\x07\0\0\0\x08N"));
        assert!(tables.is_ignored_row(b"I\0\0\0\x08\0\0\0\x07N"));
        tables.observe(b"E");
        assert!(!tables.is_ignored_row(b"I\0\0\0\x08\0\0\0\x07N"));
    }
}
