//! Converts the text in the messages of a logical replication stream.

use std::collections::BTreeMap;

use super::binary::Content;
use super::fields::Fields;

/// The state that the conversion of pgoutput's messages needs.
#[derive(Default)]
pub(super) struct StreamState {
    /// Whether the messages belong to a block of a streamed transaction, and therefore start with its ID.
    is_in_block: bool,
    /// The content of each column in binary format, by relation.
    columns: BTreeMap<u32, Vec<Content>>,
}

impl StreamState {
    /// Converts a CopyData message of the server. The content of a logical message is not text.
    pub(super) fn convert(&mut self, fields: &mut Fields<'_>) -> Option<()> {
        if fields.u8()? != b'w' {
            return Some(());
        }
        // Two positions and a time.
        fields.copy(24)?;
        let tag = fields.u8()?;
        if self.is_in_block && b"RYIUDM".contains(&tag) {
            fields.u32()?;
        }
        let before_name = match tag {
            b'S' | b'E' => {
                self.is_in_block = tag == b'S';
                return Some(());
            }
            b'R' => return self.relation(fields),
            b'I' | b'U' | b'D' => return self.row(fields),
            b'Y' => return fields.u32().and_then(|_| fields.remaining_text()),
            b'O' => 8,
            b'M' => 9,
            // The messages of prepared transactions end in their names.
            b'b' => 28,
            b'P' | b'K' | b'p' => 29,
            b'r' => 37,
            _ => return Some(()),
        };
        fields.copy(before_name)?;
        fields.string()
    }

    fn relation(&mut self, fields: &mut Fields<'_>) -> Option<()> {
        let (id, mut columns) = (fields.u32()?, Vec::new());
        fields.string()?;
        fields.string()?;
        fields.u8()?;
        for _ in 0..fields.u16()? {
            fields.u8()?;
            fields.string()?;
            columns.push(Content::of(fields.u32()?));
            fields.u32()?;
        }
        self.columns.insert(id, columns);
        Some(())
    }

    fn row(&self, fields: &mut Fields<'_>) -> Option<()> {
        let id = fields.u32()?;
        while !fields.rest.is_empty() {
            fields.u8()?;
            for column in 0..usize::from(fields.u16()?) {
                match fields.u8()? {
                    b't' => fields.value(Content::Text)?,
                    b'b' => fields.value(*self.columns.get(&id)?.get(column)?)?,
                    _ => {}
                }
            }
        }
        Some(())
    }
}
