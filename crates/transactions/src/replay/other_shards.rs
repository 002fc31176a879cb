//! A vote's changes of shards that this node does not store completely. Their owners validate them.

use std::collections::BTreeSet;

use anyhow::Result;
use synapsedb_pg::quote;
use synapsedb_replica::placement::control;
use synapsedb_replica::placement::filter::{BATCH_BYTES, REPLACE, Replacements};

use super::session::Session;

/// The changes that have not been written yet.
#[derive(Default)]
pub(super) struct OtherShards {
    pub(super) replacements: Replacements,
    carried: String,
    /// The relations that `carried` describes.
    described: BTreeSet<u32>,
}

impl OtherShards {
    /// Adds a change and the message that describes its relation. Returns whether a flush is due.
    pub(super) fn carry(&mut self, id: u32, relation: &[u8], change: &[u8]) -> bool {
        if self.described.insert(id) {
            control::carry(&mut self.carried, relation);
        }
        control::carry(&mut self.carried, change);
        self.carried.len() >= BATCH_BYTES
    }

    pub(super) async fn flush(&mut self, session: &mut Session) -> Result<()> {
        let Self { mut replacements, carried, .. } = std::mem::take(self);
        if !carried.is_empty() {
            session.query_prepared(control::WRITE, &[Some(&carried)]).await?;
        }
        if let Some(rows) = replacements.take() {
            let steps = [(control::WRITE, "pause"), (REPLACE, &rows), (control::WRITE, "resume")];
            session
                .query_as_owner(
                    &steps.map(|(sql, value)| sql.replace("$1", &quote::literal(value))).join(";"),
                )
                .await?;
        }
        Ok(())
    }
}
