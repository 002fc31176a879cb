//! The instructions that transactions put into their own WAL, as rows of `synapsedb.stream_control`.

use anyhow::{Context as _, Result, bail};
use synapsedb_core::change::{Change, Value};
use synapsedb_pg::pgoutput::{self, Message};

/// Writes an instruction.
pub const WRITE: &str = "select synapsedb.control_stream($1)";

/// An instruction to the decoder of a transaction.
pub enum Instruction {
    /// Whether the following rows concern only this node.
    Pause(bool),
    /// Publish these messages. A voter carries the changes that it does not store, because it may have to publish the
    /// whole transaction for a failed origin.
    Carry(Vec<Vec<u8>>),
}

impl Instruction {
    /// `None` for the deletion of the row.
    pub fn decode(raw: &[u8]) -> Result<Option<Self>> {
        let Message::Change(Change::Insert { new, .. }) = pgoutput::decode(raw)? else {
            return Ok(None);
        };
        Ok(Some(match new.first() {
            Some(Value::Text(b"pause")) => Self::Pause(true),
            Some(Value::Text(b"resume")) => Self::Pause(false),
            Some(Value::Text(text)) => {
                let messages = text.split(|byte| *byte == b' ').skip(1).map(hex::decode);
                Self::Carry(
                    messages.collect::<Result<_, _>>().context("a carried message is invalid")?,
                )
            }
            _ => bail!("a row of synapsedb.stream_control has no instruction"),
        }))
    }
}

/// Appends a message to the text of an [`Instruction::Carry`].
pub fn carry(text: &mut String, message: &[u8]) {
    text.extend([" ", &hex::encode(message)]);
}
