//! Collects the inputs of the failover decision from the gossip view and the cluster state.

use std::collections::{BTreeMap, BTreeSet};

use synapsedb_cluster::gossip::{Facts, Fault, MemberState, MemberView, View};
use synapsedb_core::database::lag::{LagTracker, NodeLags};
use synapsedb_core::failover::{Agent, NodeFacts};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::state::ClusterState;

/// Tracks how long each node has been in its current condition.
#[derive(Debug, Default)]
pub(super) struct Observer {
    since: BTreeMap<NodeId, (NodeCondition, u64)>,
    /// The nodes that have been seen to accept writes or to report a fault.
    started: BTreeSet<NodeId>,
    epoch: Option<Epoch>,
    changed_ms: Option<u64>,
    lag: LagTracker,
    /// The changes since they were last retrieved, one sentence each.
    news: Vec<String>,
}

/// The properties of a node for which the time since the last change matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodeCondition {
    reachable: bool,
    agent: Agent,
    takes_writes: bool,
    fault: Option<Fault>,
}

impl Observer {
    /// Returns the facts at `now_ms` about each active member that is known to gossip.
    pub(super) fn look(
        &mut self,
        state: &ClusterState,
        view: &View,
        own: NodeId,
        reachable_age_ms: u64,
        now_ms: u64,
    ) -> BTreeMap<NodeId, NodeFacts> {
        if self.epoch.replace(state.epoch).is_some_and(|epoch| epoch != state.epoch) {
            self.changed_ms = Some(now_ms);
        }
        let lags = self.lags(state, view, now_ms);
        let mut facts = BTreeMap::new();
        for node in state.active_nodes() {
            let Some(member) = view.members.get(&node) else {
                self.since.remove(&node);
                continue;
            };
            let reachable = is_reachable(node, state, view, own, reachable_age_ms);
            let seen = NodeCondition {
                reachable,
                agent: agent(node, member, own, reachable),
                takes_writes: member.facts.as_ref().is_some_and(Facts::takes_writes),
                fault: member.facts.as_ref().and_then(|facts| facts.fault),
            };
            let since = self.since.entry(node).or_insert((seen, now_ms));
            if since.0 != seen {
                self.news.extend(seen.since(since.0, node));
                *since = (seen, now_ms);
            }
            let NodeCondition { reachable, agent, takes_writes, fault } = seen;
            self.started.extend((takes_writes && reachable || fault.is_some()).then_some(node));
            let short_of_space = member.facts.as_ref().is_some_and(|facts| facts.short_of_space);
            let applied =
                member.facts.as_ref().map(|facts| facts.applied.clone()).unwrap_or_default();
            let since_ms = since.1;
            let known = NodeFacts {
                reachable,
                agent,
                takes_writes,
                has_failed: fault.is_some(),
                short_of_space,
                lag_ms: lags.get(&node).copied().unwrap_or(0),
                disk: member.facts.as_ref().and_then(|facts| facts.disk),
                since_ms,
                applied,
            };
            facts.insert(node, known);
        }
        facts
    }

    /// Returns the changes since the last call, one sentence each.
    pub(super) fn take_news(&mut self) -> Vec<String> {
        std::mem::take(&mut self.news)
    }

    /// Whether a node may still be starting together with this one.
    pub(super) fn may_be_starting(&self, node: NodeId) -> bool {
        !self.started.contains(&node)
    }

    /// The time of the last primary change that this agent has observed, if any.
    pub(super) fn changed_ms(&self) -> Option<u64> {
        self.changed_ms
    }

    /// The replication lag of each member in the main database.
    fn lags(&mut self, state: &ClusterState, view: &View, now_ms: u64) -> NodeLags {
        let members: Vec<_> = state.active_nodes().collect();
        let reports = members.iter().filter_map(|node| {
            let member =
                view.members.get(node).filter(|member| member.state == MemberState::Alive)?;
            let facts = member.facts.as_ref()?;
            let mut positions = facts.applied.clone();
            positions.advance(*node, facts.published_lsn);
            Some((*node, positions))
        });
        self.lag.update(now_ms, &members, reports.collect())
    }
}

impl NodeCondition {
    /// Describes the changes of a node since `before`.
    fn since(self, before: Self, node: NodeId) -> Vec<String> {
        let mut news = Vec::new();
        if self.agent != before.agent {
            news.push(match self.agent {
                Agent::Alive => format!("the agent of node {node} responds again"),
                Agent::Suspect => format!("the agent of node {node} does not respond"),
                Agent::Down => format!("the agent of node {node} is down"),
            });
        }
        if self.reachable != before.reachable {
            news.push(match self.reachable {
                true => format!("node {node} is connected to a majority again"),
                false => format!("node {node} has lost contact with the majority"),
            });
        }
        if let Some(fault) = self.fault.filter(|_| self.fault != before.fault) {
            news.push(format!("node {node} reports: {}", fault.description()));
        } else if self.takes_writes != before.takes_writes {
            news.push(match self.takes_writes {
                true => format!("the server of node {node} accepts connections"),
                false => format!(
                    "the server of node {node} does not accept connections, or its clock was set back"
                ),
            });
        }
        news
    }
}

fn agent(node: NodeId, member: &MemberView, own: NodeId, reachable: bool) -> Agent {
    if node == own {
        // The local agent is always alive.
        return Agent::Alive;
    }
    match member.state {
        MemberState::Alive => Agent::Alive,
        MemberState::Suspect => Agent::Suspect,
        // Other nodes must confirm the failure, because this node may be the isolated one.
        MemberState::Down if reachable => Agent::Suspect,
        MemberState::Down | MemberState::Left => Agent::Down,
    }
}

/// Whether the node has recently exchanged heartbeats with a majority of the active members, counting itself.
pub(super) fn is_reachable(
    node: NodeId,
    state: &ClusterState,
    view: &View,
    own: NodeId,
    reachable_age_ms: u64,
) -> bool {
    // Evaluate the node's report as of the time it was sent. Its silence since then is checked separately.
    let reported_ms = |witness| view.members.get(&node)?.reported_age_ms(witness);
    let is_deaf_to = |witness| reported_ms(witness).is_some_and(|age| age > reachable_age_ms);
    let hears = |witness: NodeId| {
        witness == node
            || heard_age_ms(witness, node, view, own).is_some_and(|age| age <= reachable_age_ms)
                && !is_deaf_to(witness)
    };
    let members = state.active_nodes().count();
    let witnesses = state.active_nodes().filter(|&witness| hears(witness)).count();
    witnesses > members / 2
}

/// The age of the last heartbeat that `witness` received from `node`, as far as this node knows.
fn heard_age_ms(witness: NodeId, node: NodeId, view: &View, own: NodeId) -> Option<u64> {
    if witness == own {
        return view.members.get(&node)?.heartbeat_age_ms;
    }
    // A witness's reported ages keep increasing while it is silent, so a failed witness confirms no node.
    view.members.get(&witness)?.hears.get(&node).copied()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::state::Command;

    use super::super::tests::{cluster, heard, node};
    use super::*;

    #[test]
    fn a_node_is_reachable_if_it_recently_exchanged_heartbeats_with_a_majority() {
        let state = cluster(3);
        // Heartbeat ages in milliseconds. Rows are receivers (node 1 is the local node), and columns are senders.
        for (ages, expected) in [
            ([[0, 90, 90], [90, 0, 90], [90, 90, 0]], [true, true, true]),
            // Node 2 receives node 3's heartbeats, but node 1 does not.
            ([[0, 90, 9_000], [90, 0, 90], [90, 90, 0]], [true, true, true]),
            // No node receives node 3's heartbeats, and its last report is old.
            ([[0, 90, 9_000], [90, 0, 9_000], [90, 90, 0]], [true, true, false]),
            // All nodes receive node 3's heartbeats, but it receives none.
            ([[0, 90, 90], [90, 0, 90], [9_000, 9_000, 0]], [true, true, false]),
            // Node 1 receives no heartbeats, and the other nodes' reports are old.
            ([[0, 9_000, 9_000], [9_090, 0, 9_090], [9_090, 9_090, 0]], [false, false, false]),
        ] {
            let facts = Observer::default().look(&state, &heard(&ages), node(1), 500, 0);
            let reachable: Vec<_> = facts.values().map(|facts| facts.reachable).collect();
            assert_eq!(reachable, expected, "{ages:?}");
        }
    }

    #[test]
    fn since_ms_is_the_time_of_the_last_state_change() {
        let state = cluster(3);
        let mut view = heard(&[[0, 90, 90], [90, 0, 90], [90, 90, 0]]);
        let mut observer = Observer::default();
        let since = |observer: &mut Observer, view: &View, now_ms| {
            observer.look(&state, view, node(1), 500, now_ms)[&node(2)].since_ms
        };
        assert_eq!(since(&mut observer, &view, 100), 100);
        assert_eq!(since(&mut observer, &view, 300), 100);
        view.members.get_mut(&node(2)).unwrap().state = MemberState::Suspect;
        assert_eq!(since(&mut observer, &view, 500), 500);
        assert_eq!(since(&mut observer, &view, 700), 500);
    }

    #[test]
    fn a_primary_change_is_recorded_but_the_first_observation_is_not() {
        let mut state = cluster(3);
        let view = View::default();
        let mut observer = Observer::default();
        observer.look(&state, &view, node(1), 500, 100);
        assert_eq!(observer.changed_ms(), None);
        state.apply(&Command::SetPrimary { node: node(2), expected: state.epoch });
        observer.look(&state, &view, node(1), 500, 300);
        observer.look(&state, &view, node(1), 500, 500);
        assert_eq!(observer.changed_ms(), Some(300));
    }

    #[test]
    fn a_node_is_not_down_while_a_majority_receives_its_heartbeats() {
        for (heard_by_second, expected) in [(90, Agent::Suspect), (9_000, Agent::Down)] {
            let mut view = heard(&[[0, 90, 9_000], [90, 0, heard_by_second], [9_090, 9_090, 0]]);
            view.members.get_mut(&node(3)).unwrap().state = MemberState::Down;
            let facts = Observer::default().look(&cluster(3), &view, node(1), 500, 0);
            assert_eq!(facts[&node(3)].agent, expected);
        }
    }

    #[test]
    fn the_local_agent_is_always_alive_and_a_member_that_left_is_down() {
        let state = cluster(3);
        let mut view = heard(&[[0, 90, 90], [90, 0, 90], [90, 90, 0]]);
        view.members.get_mut(&node(1)).unwrap().state = MemberState::Down;
        view.members.get_mut(&node(2)).unwrap().state = MemberState::Left;
        view.members.remove(&node(3));
        let facts = Observer::default().look(&state, &view, node(1), 500, 0);
        assert_eq!(facts[&node(1)].agent, Agent::Alive);
        assert_eq!(facts[&node(2)].agent, Agent::Down);
        assert!(!facts.contains_key(&node(3)));
    }
}
