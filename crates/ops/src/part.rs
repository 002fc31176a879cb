//! Permanently removes a node, after all other nodes have received and applied its transactions.

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Level, MemberStatus};

use crate::client::agents::Agents;
use crate::client::health;
use crate::client::progress::Progress;
use crate::layout::{self, Cluster};

/// The kind of object that [`run`] has removed.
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
        agents.check_successor(&state, id)?;
        // Only a reseed reverses a dismissal, and the other nodes might have no majority without this one.
        if known.status == MemberStatus::Active && cluster.node(id.get()).is_ok_and(health::runs) {
            agents.await_remaining(id, timeout, progress).with_context(|| {
                format!("cannot remove node {id} while another member is down; nothing was changed")
            })?;
        }
        let copying = known.status == MemberStatus::Joining;
        let done = (|| {
            let dismissal = agents.change(&ChangeBody::Dismiss { node: id });
            dismissal.or_else(|error| if is_removed(&agents, id) { Ok(()) } else { Err(error) })?;
            if copying {
                return Ok(());
            }
            // The removed node rolls back what it has prepared, and may be the only one that could publish it.
            if state.level >= Level::TERMS {
                let what = format!("Finishing the global transactions of node {id}");
                await_unless_removed(&agents, id, &what, timeout, progress, || {
                    agents.global_transactions_survive(id)
                })?;
            }
            let through = await_decoding(&agents, id, timeout, progress)?;
            let what = format!("Replicating the remaining transactions of node {id}");
            await_unless_removed(&agents, id, &what, timeout, progress, || {
                agents.equal_among_remaining(id, through).map(drop)
            })
        })();
        done.with_context(|| {
            format!(
                "node {id} has not been removed, but no longer serves clients. Run `synapsedb node part {id}` to \
                 resume the removal"
            )
        })?;
        agents.change(&ChangeBody::Remove { node: id })?;
    }
    layout::remove_node(cluster, id).map(|()| Removal::Member)
}

/// Waits for a step of the removal, which can no longer succeed once a concurrent command has removed the node.
fn await_unless_removed(
    agents: &Agents<'_>,
    id: NodeId,
    what: &str,
    timeout: Timeout,
    progress: &mut dyn Progress,
    mut check: impl FnMut() -> Result<()>,
) -> Result<()> {
    agents.wait(progress, what, timeout, |agents| {
        check().or_else(|pending| if is_removed(agents, id) { Ok(()) } else { Err(pending) })
    })
}

fn is_removed(agents: &Agents<'_>, id: NodeId) -> bool {
    let status = agents.state_now().and_then(|state| Some(state.members.get(&id)?.status));
    status == Some(MemberStatus::Removed)
}

/// Returns the position up to which the other nodes must apply the node's transactions, or zero if it is unknown.
/// Later commits are not awaited, because the routers no longer use the node.
fn await_decoding(
    agents: &Agents<'_>,
    id: NodeId,
    timeout: Timeout,
    progress: &mut dyn Progress,
) -> Result<Lsn> {
    let (what, mut through) = (format!("Decoding the remaining transactions of node {id}"), None);
    await_unless_removed(agents, id, &what, timeout, progress, || {
        agents.decoded(id).map(|lsn| through = lsn)
    })?;
    if through.is_none() && !is_removed(agents, id) {
        progress.warn(&format!(
            "node {id} is not replicating. Any transactions that it has not sent remain only in its data directory"
        ));
    }
    Ok(through.unwrap_or(Lsn::ZERO))
}
