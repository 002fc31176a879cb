//! Permanently removes a node, after all other nodes have received and applied its transactions.

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Level, MemberStatus};

use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::layout::{self, Cluster};

/// What [`run`] has removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// A member.
    Member,
    /// The ID of an unused join token.
    Reservation,
}

/// Removes a node, or resumes its removal. `timeout` limits each wait for other nodes.
pub fn run(
    cluster: &Cluster,
    id: NodeId,
    timeout: Timeout,
    progress: &mut dyn Progress,
) -> Result<Removal> {
    let agents = Agents::new(cluster);
    let state = agents.state()?;
    if state.reservations.contains_key(&id) {
        return agents.change(&ChangeBody::Remove { node: id }).map(|()| Removal::Reservation);
    }
    let Some(known) = state.members.get(&id) else {
        bail!("node {id} is not a member; nothing was changed");
    };
    if known.status != MemberStatus::Removed {
        agents.check_dispensable(id)?;
        let copying = known.status == MemberStatus::Joining;
        let done = (|| {
            agents.change(&ChangeBody::Dismiss { node: id })?;
            if copying {
                return Ok(());
            }
            // The removed node rolls back what it has prepared, and may be the only one that could publish it.
            if state.level >= Level::TERMS {
                let what = format!("Finishing the global transactions of node {id}");
                agents.wait(progress, &what, timeout, |agents| {
                    agents.global_transactions_survive(id)
                })?;
            }
            // Later commits are not awaited, because the routers no longer use the node.
            let through = agents.published(id).unwrap_or(Lsn::ZERO);
            let what = format!("Replicating the remaining transactions of node {id}");
            agents.wait(progress, &what, timeout, |agents| agents.equal(id, through).map(drop))
        })();
        done.with_context(|| {
            format!(
                "node {id} has not been removed, but no longer serves clients. Run `synapsedb node part {id}` to \
                 resume the removal"
            )
        })?;
        agents.change(&ChangeBody::Remove { node: id })?;
    }
    let mut smaller = cluster.clone();
    smaller.nodes.retain(|node| node.id != id);
    layout::save(&smaller).map(|()| Removal::Member)
}
