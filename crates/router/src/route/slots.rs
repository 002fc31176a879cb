//! Finds the node that holds the logical replication slots of clients.

use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Command, Level};

use super::Routes;
use super::choose::RouteError;
use crate::config::Endpoint;

/// The slot node, for a client that may create a slot. If there is none, the primary becomes the slot node first.
/// Returns `None` in a cluster with agents of an earlier release, where slots are used on the primary.
///
/// # Errors
/// The cluster has not recorded a slot node in time.
pub(crate) async fn claim(routes: &Routes) -> Result<Option<NodeId>, RouteError> {
    let mut states = routes.cluster.state.clone();
    let state = states.borrow().clone();
    let must_claim = state.slot_node.is_none() && state.level >= Level::TERMS;
    let Some(raft) = routes.cluster.raft.as_ref().filter(|_| must_claim) else {
        return Ok(state.slot_node);
    };
    let node = state.primary.ok_or(RouteError::NoPrimary)?;
    let claimed = async {
        raft.propose(Command::ClaimSlots { node }).await.ok()?;
        states.wait_for(|state| state.slot_node.is_some()).await.ok()?.slot_node
    };
    match tokio::time::timeout(routes.servers.config().node_wait(Endpoint::Write), claimed).await {
        Ok(Some(node)) => Ok(Some(node)),
        Ok(None) | Err(_) => Err(RouteError::NoMajority),
    }
}
