//! The transactional messages of `pg_logical_emit_message`. Every node emits them again, because the slots of their
//! consumers can be on any node.

use synapsedb_pg::pgoutput::{self, Message};

/// Emits a message. The parameters are the results of [`decode`].
pub const EMIT: &str = include_str!("sql/emit_message.sql");

/// The prefix and the hexadecimal content of a user's message; `None` for anything else in the stream.
pub fn decode(raw: &[u8]) -> Option<(&str, String)> {
    match raw.starts_with(b"M").then(|| pgoutput::decode(raw))? {
        // The agents act on their own prefixes in the spool, so a user must not be able to put one there.
        Ok(Message::LogicalMessage { transactional: true, prefix, content, .. }) => {
            (!prefix.starts_with("synapsedb")).then(|| (prefix, hex::encode(content)))
        }
        _ => None,
    }
}
