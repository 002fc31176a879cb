//! On the leader, keeps the Raft membership in line with the cluster's members. A joining node starts as a learner and
//! becomes a voter when it is active. A leaving node becomes a learner before it is removed: its agent exits on
//! removal, and a change of the voters can need its vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use openraft::{ChangeMembers, EmptyNode, Membership};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, Level, MemberStatus};
use tokio::time::timeout;

use super::{Shared, node_id};
use crate::runtime::tasks::Shutdown;
use crate::runtime::tick;

/// How long the members keep sending to a removed member, so that it learns of its removal.
pub(crate) const FAREWELL: Duration = Duration::from_secs(3);
/// The interval between checks.
const INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one change, after which it is evaluated again.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request to remove a node waits for its demotion, and how often it checks.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const DEMOTION_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The next change that brings the Raft membership closer to the cluster's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The node starts to receive the log.
    AddLearner(NodeId),
    /// The node becomes a voter.
    Promote(NodeId),
    /// The node stops voting, but still receives the log.
    Demote(NodeId),
    /// The node is removed.
    Remove(NodeId),
}

/// The target voters of an interrupted change. Until the change completes, both the old and the new voters must agree.
fn unfinished(membership: &Membership<u64, EmptyNode>) -> Option<BTreeSet<u64>> {
    let both = membership.get_joint_config();
    both.last().filter(|_| both.len() > 1).cloned()
}

/// Tracks membership changes until `stop`.
pub(super) async fn follow(shared: Arc<Shared>, stop: Shutdown) {
    let mut removed_at = BTreeMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tick::rest(INTERVAL) => {}
        }
        if !shared.leads() {
            continue;
        }
        let half = unfinished(shared.raft.metrics().borrow().membership_config.membership());
        if let Some(voters) = half {
            let all = ChangeMembers::ReplaceAllVoters(voters);
            // Former voters remain learners until they are changed individually.
            match timeout(CHANGE_TIMEOUT, shared.raft.change_membership(all, true)).await {
                Ok(Ok(_)) => tracing::info!("completed an interrupted Raft membership change"),
                Ok(Err(error)) => {
                    tracing::warn!(
                        "could not complete an interrupted Raft membership change: {error}"
                    );
                }
                Err(_) => {
                    tracing::warn!("timed out completing an interrupted Raft membership change")
                }
            }
            continue;
        }
        if let Some(change) = first_possible(&shared, &mut removed_at).await {
            match timeout(CHANGE_TIMEOUT, make(&shared, change)).await {
                Ok(Ok(())) => tracing::info!("Raft membership changed: {change:?}"),
                Ok(Err(error)) => {
                    tracing::warn!("could not change the Raft membership ({change:?}): {error}")
                }
                Err(_) => tracing::warn!("timed out changing the Raft membership ({change:?})"),
            }
        }
    }
}

/// Waits until a leaving node can be removed without endangering the quorum. Returns false on timeout.
pub(super) async fn await_demotion(shared: &Shared, node: NodeId) -> bool {
    let is_demoted = || {
        let metrics = shared.raft.metrics();
        let metrics = metrics.borrow();
        let membership = &metrics.membership_config;
        *membership.log_id() <= metrics.last_applied
            && membership.voter_ids().all(|id| node_id(id) != Some(node))
    };
    // A leader of an earlier release changes the voters only after the removal.
    let has_older_leader = || {
        let level = shared.leader().and_then(|leader| shared.peers.level_of(leader));
        level.is_some_and(|level| level < Level::CONTAINMENT)
    };
    let demoted = async {
        while !is_demoted() && !has_older_leader() {
            tokio::time::sleep(DEMOTION_POLL_INTERVAL).await;
        }
    };
    timeout(DEMOTION_TIMEOUT, demoted).await.is_ok()
}

/// The first pending change that need not be postponed. `removed_at` records when each removal was first seen.
async fn first_possible(
    shared: &Shared,
    removed_at: &mut BTreeMap<NodeId, Instant>,
) -> Option<Change> {
    let membership = shared.raft.metrics().borrow().membership_config.clone();
    let voters = membership.voter_ids().filter_map(node_id).collect();
    let known = membership.nodes().filter_map(|(id, _)| node_id(*id)).collect();
    let changes = pending(&shared.state.borrow(), &voters, &known);
    removed_at.retain(|node, _| known.contains(node));
    let mut demotions = Vec::new();
    for change in changes {
        match change {
            Change::Demote(node) => demotions.push(node),
            // A learner must receive the entry that removes it.
            Change::Remove(node) if !voters.contains(&node) => {
                if removed_at.entry(node).or_insert_with(Instant::now).elapsed() >= FAREWELL {
                    return Some(change);
                }
            }
            Change::AddLearner(_) | Change::Promote(_) | Change::Remove(_) => return Some(change),
        }
    }
    for node in demotions {
        if has_quorum_without(shared, &voters, node).await {
            return Some(Change::Demote(node));
        }
    }
    None
}

/// Whether a majority of the other voters responds. Without one, a demotion would block all later entries.
async fn has_quorum_without(shared: &Shared, voters: &BTreeSet<NodeId>, node: NodeId) -> bool {
    let responds = |voter: NodeId| async move {
        voter == shared.identity.node || shared.peers.responds(voter).await
    };
    let others = voters.iter().copied().filter(|voter| *voter != node);
    let responses = join_all(others.map(responds)).await;
    responses.iter().filter(|has_responded| **has_responded).count() > responses.len() / 2
}

async fn make(shared: &Shared, change: Change) -> Result<()> {
    let id = |node: NodeId| u64::from(node.get());
    match change {
        Change::AddLearner(node) => {
            shared.raft.add_learner(id(node), EmptyNode {}, false).await?;
        }
        Change::Promote(node) => {
            let add = ChangeMembers::AddVoterIds(BTreeSet::from([id(node)]));
            shared.raft.change_membership(add, true).await?;
        }
        Change::Demote(node) => {
            let voter = ChangeMembers::RemoveVoters(BTreeSet::from([id(node)]));
            shared.raft.change_membership(voter, true).await?;
        }
        Change::Remove(node) => {
            let voter = ChangeMembers::RemoveVoters(BTreeSet::from([id(node)]));
            shared.raft.change_membership(voter, false).await?;
            let learner = ChangeMembers::RemoveNodes(BTreeSet::from([id(node)]));
            // The node has already been removed, unless it was never a voter.
            let _ = shared.raft.change_membership(learner, false).await;
        }
    }
    Ok(())
}

fn pending(
    state: &ClusterState,
    voters: &BTreeSet<NodeId>,
    known: &BTreeSet<NodeId>,
) -> Vec<Change> {
    let changes = state.members.iter().filter_map(|(&node, member)| match member.status {
        MemberStatus::Removed => known.contains(&node).then_some(Change::Remove(node)),
        _ if !known.contains(&node) => Some(Change::AddLearner(node)),
        MemberStatus::Active => (!voters.contains(&node)).then_some(Change::Promote(node)),
        MemberStatus::Leaving => voters.contains(&node).then_some(Change::Demote(node)),
        MemberStatus::Joining => None,
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::Incarnation;
    use synapsedb_core::state::{Addresses, Command};

    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn set(numbers: &[u16]) -> BTreeSet<NodeId> {
        numbers.iter().map(|number| node(*number)).collect()
    }

    #[test]
    fn the_voter_set_follows_membership_changes() {
        let mut state = ClusterState::default();
        // Before any member has registered, the founders are the voters.
        assert_eq!(pending(&state, &set(&[1, 2]), &set(&[1, 2])), []);
        let admit = |number: u16| Command::AdmitMember {
            node: node(number),
            uuid: number.to_string(),
            incarnation: Incarnation::FIRST,
            addresses: Addresses::default(),
        };
        let register = |number: u16| Command::RegisterMember {
            node: node(number),
            uuid: number.to_string(),
            incarnation: Incarnation::FIRST,
            addresses: Addresses::default(),
            system_identifier: String::new(),
            postgres_version: 0,
        };
        state.apply(&register(1));
        state.apply(&register(2));
        assert_eq!(pending(&state, &set(&[1, 2]), &set(&[1, 2])), []);
        state.apply(&admit(3));
        assert_eq!(pending(&state, &set(&[1, 2]), &set(&[1, 2])), [Change::AddLearner(node(3))]);
        assert_eq!(pending(&state, &set(&[1, 2]), &set(&[1, 2, 3])), []);
        state.apply(&register(3));
        assert_eq!(pending(&state, &set(&[1, 2]), &set(&[1, 2, 3])), [Change::Promote(node(3))]);
        state.apply(&Command::DismissMember { node: node(1) });
        assert_eq!(pending(&state, &set(&[1, 2, 3]), &set(&[1, 2, 3])), [Change::Demote(node(1))]);
        assert_eq!(pending(&state, &set(&[2, 3]), &set(&[1, 2, 3])), []);
        state.apply(&Command::RemoveMember { node: node(1) });
        assert_eq!(pending(&state, &set(&[1, 2, 3]), &set(&[1, 2, 3])), [Change::Remove(node(1))]);
        assert_eq!(pending(&state, &set(&[2, 3]), &set(&[2, 3])), []);
    }
}
