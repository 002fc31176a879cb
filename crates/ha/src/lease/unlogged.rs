//! Empties the unlogged tables of a new primary, whose rows would otherwise date from an earlier period.
//!
//! A file records the epoch for which the tables are valid, so that a restart of the primary keeps their rows. A node
//! without the file has never followed another primary.

use std::path::{Path, PathBuf};
use std::time::Duration;

use synapsedb_cluster::os::files::write_atomic;
use synapsedb_core::ids::Epoch;

use super::member::Member;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The unlogged tables of this node.
pub(super) struct UnloggedTables {
    file: PathBuf,
    valid_in: Option<Epoch>,
}

impl UnloggedTables {
    pub(super) fn new(node_dir: &Path) -> Self {
        let file = node_dir.join("unlogged.epoch");
        let text = std::fs::read_to_string(&file).ok();
        Self { file, valid_in: text.map(|text| Epoch(text.parse().unwrap_or(0))) }
    }

    /// Records that another node is the primary.
    pub(super) fn invalidate(&mut self) {
        if self.valid_in.is_none() {
            self.record(Epoch(0));
        }
    }

    /// Returns once the tables are valid in `epoch`.
    pub(super) async fn prepare(&mut self, member: &Member, epoch: Epoch) {
        // The primary can succeed itself, as it does after the loss of a shard owner.
        let is_stale = self.valid_in.is_some_and(|valid_in| {
            valid_in != epoch && (valid_in == Epoch(0) || valid_in.0 + 1 != epoch.0)
        });
        while is_stale && let Err(error) = member.replication.empty_unlogged_tables().await {
            member.held_up.send_replace(Some(format!(
                "this node is the primary but could not empty its unlogged tables yet: {error:#}"
            )));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        if self.valid_in != Some(epoch) {
            self.record(epoch);
        }
    }

    fn record(&mut self, epoch: Epoch) {
        self.valid_in = Some(epoch);
        if let Err(error) = write_atomic(&self.file, epoch.0.to_string().as_bytes(), 0o600) {
            tracing::warn!("could not record the state of the unlogged tables: {error:#}");
        }
    }
}
