//! Recognizes the rows that the publisher does not use, so that large ones need not be read into memory.
//!
//! The publication contains all tables, so the server also sends the rows that this node has applied for its peers, and
//! those of the conflict log and the quarantine, which can be twice as large as a user's row.

use synapsedb_core::change::Relation;

/// In which transactions the publisher uses the rows of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowUse {
    Always,
    LocalTransactions,
    Never,
}

impl RowUse {
    pub(super) fn of(relation: &Relation) -> Self {
        match (relation.schema.as_str(), relation.name.as_str()) {
            ("synapsedb", "conflict" | "quarantine") => Self::Never,
            ("synapsedb", "stream_control") => Self::LocalTransactions,
            ("synapsedb", _) => Self::Always,
            _ => Self::LocalTransactions,
        }
    }

    /// Whether a row is unused in a transaction that an agent has or has not applied.
    pub(super) fn is_unused(self, is_applied: bool) -> bool {
        match self {
            Self::Always => false,
            Self::LocalTransactions => is_applied,
            Self::Never => true,
        }
    }
}

/// The relation of a row message with this tag, if enough of its body has arrived.
pub(super) fn relation_of(tag: u8, body: &[u8]) -> Option<u32> {
    let id = body.first_chunk().filter(|_| matches!(tag, b'I' | b'U' | b'D'))?;
    Some(u32::from_be_bytes(*id))
}
