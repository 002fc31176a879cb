//! Remembers the runs whose reservations a quorum has stored. A value within such a run needs no announcement, so most
//! transactions that may have set a sequence are spared a second commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::ids::Epoch;
use synapsedb_core::sequence::Run;
use synapsedb_replica::this_node::ThisNode;
use tokio::sync::Mutex;

use super::server::Server;

/// The runs are forgotten beyond this number, because nothing removes those of dropped sequences.
const RUNS_MAX: usize = 10_000;

/// The runs that this node had reserved in one epoch, by the OID of their sequence.
#[derive(Default)]
pub struct ReservedRuns {
    pub(super) epoch: Epoch,
    pub(super) runs: BTreeMap<u32, Run>,
}

#[derive(Default)]
pub(super) struct ConfirmedRuns(Mutex<State>);

#[derive(Default)]
struct State {
    confirmed: ReservedRuns,
    /// A session of its own, because a check can occupy the allocator's for seconds.
    server: Option<Arc<Server>>,
}

impl ConfirmedRuns {
    pub(super) async fn add(&self, reserved: ReservedRuns) {
        let confirmed = &mut self.0.lock().await.confirmed;
        if confirmed.epoch == reserved.epoch && confirmed.runs.len() < RUNS_MAX {
            confirmed.runs.extend(reserved.runs);
        } else {
            *confirmed = reserved;
        }
    }

    /// Whether each of these sequences is within its confirmed run.
    pub(super) async fn contain(&self, node: &ThisNode, oids: &[u32]) -> Result<bool> {
        let mut state = self.0.lock().await;
        let runs = oids.iter().map(|oid| state.confirmed.runs.get(oid).copied());
        let is_current = state.confirmed.epoch == node.raft.state().epoch;
        let Some(runs) = runs.collect::<Option<Vec<_>>>().filter(|_| is_current) else {
            return Ok(false);
        };
        let server = Server::reuse(&mut state.server, node).await?;
        drop(state);
        server.are_within(oids, &runs).await
    }
}
