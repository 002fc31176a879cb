//! Tracks one table that the open transaction has written, so that `synapsedb.prepare_global()` need not read the
//! server's whole lock table. The name can cause a vote, but never prevent one.
//!
//! The name is recorded when its statement is sent, and discarded by every response that may have released the
//! statement's lock. A global commit starts only after all earlier responses.

use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{commits, targets};
use synapsedb_pg::wire::backend;

use crate::session::upstream::Planner;

/// The longest query string that is examined. Examining a longer one would cost more than it saves.
const TEXT_BYTES_MAX: usize = 4096;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct WrittenTable(Option<String>);

impl WrittenTable {
    /// The name without its schema, or an empty string. It needs no escaping in a string constant.
    pub(super) fn name(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Takes a message of the server.
    pub(crate) fn note_response(&mut self, tag: u8, body: &[u8]) {
        self.0.take_if(|_| match tag {
            backend::READY_FOR_QUERY => body != b"T",
            // ROLLBACK TO SAVEPOINT has the tag ROLLBACK too.
            backend::COMMAND_COMPLETE => {
                matches!(body, b"COMMIT\0" | b"ROLLBACK\0" | b"PREPARE TRANSACTION\0")
            }
            _ => false,
        });
    }

    fn note_text(&mut self, text: &[u8]) {
        if self.0.is_none() && text.len() <= TEXT_BYTES_MAX {
            let name = commits::full_texts(text).find_map(targets::written).map(|it| it.table);
            self.0 = name.filter(|name| {
                name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
            });
        }
    }
}

impl Planner<'_, '_> {
    /// Records the execution of a query string.
    pub(crate) fn note_written_table(&mut self, text: &[u8], traits: Flags) {
        // The statements in the body of a new routine or rule do not run.
        if traits.has(Flags::WRITES)
            && !traits.has(Flags::CREATES)
            && self.commit.may_be_global(self.context, self.settings)
            && !self.settings.reads_differently(traits)
        {
            self.commit.scope.written.note_text(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_written_table_is_tracked_until_its_lock_may_have_been_released() {
        for (text, tag, body, name) in [
            ("begin; UPDATE s.Account set n = 1", b'Z', "T", "account"),
            ("insert into t (n) values (1)", b'C', "INSERT 0 1\0", "t"),
            ("delete from t", b'C', "ROLLBACK\0", ""),
            ("delete from t", b'C', "COMMIT\0", ""),
            ("delete from t", b'Z', "E", ""),
            ("delete from \"it's\"", b'Z', "T", ""),
            ("select from t for update", b'Z', "T", ""),
        ] {
            let mut written = WrittenTable::default();
            written.note_text(text.as_bytes());
            written.note_response(tag, body.as_bytes());
            assert_eq!(written.name(), name, "{text}");
        }
    }
}
