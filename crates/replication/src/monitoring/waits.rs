//! What apply workers and commits wait for, for the deadlock detector. Only the agent's memory is read.

use synapsedb_core::deadlock::{CommitQuorum, StreamWait};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::this_node::activity::LaneState;

use super::Handle;

impl Handle {
    /// The origin and applied position of each apply worker that has received transactions to apply, and does not
    /// wait for another origin.
    pub fn busy_apply_workers(&self) -> Vec<(NodeId, Lsn)> {
        let (received, applied) = (self.spooled(), self.applied().visible());
        let waits = self.stream_waits();
        let mut origins = self.parts.recent.node.peers.others();
        origins.retain(|origin| {
            received.get(*origin) > applied.get(*origin)
                && waits.iter().all(|wait| wait.origin != *origin)
        });
        origins.into_iter().map(|origin| (origin, applied.get(origin))).collect()
    }

    /// The apply workers that can do nothing until a transaction of another origin is applied.
    pub fn stream_waits(&self) -> Vec<StreamWait> {
        let applied = self.applied().visible();
        let activity = self.parts.recent.node.activity.lock();
        // Transactions that were already sent to the server commit regardless of the next one.
        let idle = activity.lanes.iter().filter(|(_, lane)| lane.sent.is_empty());
        idle.filter_map(|(&origin, lane)| {
            let LaneState::Waiting(cause, lsn) = lane.state else { return None };
            (applied.get(cause) < lsn).then_some(StreamWait { origin, cause, lsn })
        })
        .collect()
    }

    /// What commits of class `applied` wait for. `None` if a waiting commit could be of class `quorum`.
    pub fn commit_quorum(&self) -> Option<CommitQuorum> {
        self.parts.durability.commit_quorum()
    }
}
