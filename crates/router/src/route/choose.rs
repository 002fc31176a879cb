//! Selects the nodes for a new session, as a pure function of the cluster state and the gossip view.

use std::fmt;

use synapsedb_cluster::gossip::{MemberState, View};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, Member, MemberStatus};

use super::visibility::PollError;
use crate::config::Endpoint;

/// A node that may serve the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The node.
    pub node: NodeId,
    /// `host:port` of its PostgreSQL server.
    pub address: String,
}

/// The nodes to which a session may go, best first; never empty.
pub type Choice = Result<Vec<Target>, RouteError>;

/// Why no node can serve a session now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// The cluster has agreed on no primary yet.
    NoPrimary,
    /// The primary has left the cluster, or has not reported its server address.
    PrimaryUnusable(NodeId),
    /// No member is usable for reads; each is listed with the reason.
    NoneReady(Vec<(NodeId, ExclusionReason)>),
    /// The session requires this specific node, which is not usable for reads.
    NotReadable(NodeId),
    /// The node that holds the replication slots is not usable for reads.
    SlotNodeUnavailable(NodeId),
    /// No ready node has reached the session's token; each node is listed with the changes that it lacks.
    Stale(String, Vec<(NodeId, String)>),
    /// These members did not report their acknowledged positions; each is listed with the reason.
    PositionsUnknown(Vec<(NodeId, PollError)>),
    /// This agent reaches fewer than half of the nodes, so the others may have another primary.
    NoMajority,
    /// The primary has not begun to take writes, or has not renewed its lease.
    NoLease(NodeId),
    /// The only nodes that could serve the database lack part of a transaction.
    Incomplete {
        /// One of those nodes, the primary if possible.
        node: NodeId,
        /// The name of the database.
        database: String,
        /// What the node lacks.
        cause: String,
    },
    /// The only nodes that could serve the read are suspect in the database: one of them, and the cause.
    Suspect(NodeId, String),
    /// Another node is about to be the primary.
    Switchover,
    /// The agent is stopping.
    Draining,
}

/// Why a member is excluded from reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExclusionReason {
    /// Gossip has not seen the member yet.
    Unseen,
    /// The member does not respond to heartbeats.
    Suspect,
    /// The member is down.
    Down,
    /// The member has left.
    Left,
    /// The member's agent is running, but its PostgreSQL server does not accept sessions.
    ServerNotReady,
    /// The member has not reported its server address.
    NoAddress,
    /// An operator has fenced the member.
    Fenced,
}

impl fmt::Display for ExclusionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unseen => "has not been seen yet",
            Self::Suspect => "does not respond to heartbeats",
            Self::Down => "is down",
            Self::Left => "has left",
            Self::Fenced => "is fenced",
            Self::ServerNotReady => "does not accept PostgreSQL connections",
            Self::NoAddress => "has no known PostgreSQL address",
        })
    }
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoPrimary => f.write_str("the cluster has no primary yet"),
            Self::PrimaryUnusable(node) => {
                write!(f, "the primary, node {node}, has left or its address is unknown")
            }
            Self::Stale(token, lacking) => {
                write!(
                    f,
                    "no ready node has applied the changes that this session must see: {token}"
                )?;
                lacking.iter().try_for_each(|(node, why)| write!(f, "; node {node}: {why}"))
            }
            Self::PositionsUnknown(silent) => {
                f.write_str("could not determine the latest acknowledged commits")?;
                each(f, silent)
            }
            Self::NotReadable(node) => {
                write!(f, "node {node}, requested by synapsedb.route, is not a member or is not ready")
            }
            Self::SlotNodeUnavailable(node) => {
                write!(f, "node {node}, which holds the replication slots, is down or out of service")
            }
            Self::NoMajority => f.write_str(
                "this agent cannot reach a majority of nodes, which may have chosen another primary \
                 (router.without_majority)",
            ),
            Self::NoLease(node) => write!(
                f,
                "this agent has no lease for the primary, node {node}: the primary is still catching up, or cannot \
                 reach this agent or a majority of nodes"
            ),
            Self::Incomplete { node, database, cause } => {
                write!(f, "database \"{database}\" is incomplete on node {node}: {cause}")
            }
            Self::Suspect(node, cause) => write!(f, "node {node} is suspect: {cause}"),
            Self::Switchover => f.write_str("a switchover is in progress"),
            Self::Draining => f.write_str("this agent is stopping"),
            Self::NoneReady(members) if members.is_empty() => {
                f.write_str("the cluster has no members yet")
            }
            Self::NoneReady(members) => {
                f.write_str("no node is ready")?;
                each(f, members)
            }
        }
    }
}

impl std::error::Error for RouteError {}

/// Formats the nodes, each with its reason.
fn each(f: &mut fmt::Formatter<'_>, nodes: &[(NodeId, impl fmt::Display)]) -> fmt::Result {
    let mut between = ": ";
    for (node, what) in nodes {
        write!(f, "{between}node {node} {what}")?;
        between = ", ";
    }
    Ok(())
}

/// The nodes that may serve a transaction on `endpoint`, the nearest first.
///
/// Writes go only to the primary in the cluster state, regardless of its gossip state. Reads go to any ready node:
/// `own` first, then the lowest ID.
pub fn choose(endpoint: Endpoint, state: &ClusterState, view: &View, own: NodeId) -> Choice {
    match endpoint {
        Endpoint::Write | Endpoint::Split => choose_primary(state),
        Endpoint::Read => choose_ready(state, view, own),
    }
}

/// The nodes of `targets` whose lag exceeds `lag_max_ms`, each with its lag. They are excluded from reads. The result
/// is empty if all nodes exceed the limit; 0 means no limit.
pub fn behind(targets: &[Target], view: &View, lag_max_ms: u64) -> Vec<(NodeId, u64)> {
    lagging(targets, lag_max_ms, |node| {
        let facts = view.members.get(&node).and_then(|member| member.facts.as_ref());
        facts.map_or(0, |facts| facts.lag_ms)
    })
}

/// Like [`behind`], for the lags of any database.
pub fn lagging(
    targets: &[Target],
    lag_max_ms: u64,
    lag_ms: impl Fn(NodeId) -> u64,
) -> Vec<(NodeId, u64)> {
    let lags = targets.iter().map(|target| (target.node, lag_ms(target.node)));
    let behind: Vec<_> = lags.filter(|(_, lag_ms)| *lag_ms > lag_max_ms).collect();
    let any_is_nearer = behind.len() < targets.len();
    if lag_max_ms > 0 && any_is_nearer { behind } else { Vec::new() }
}

/// Why a member cannot be read from now; `None` if it can.
pub fn unfit(
    node: NodeId,
    state: &ClusterState,
    view: &View,
    own: NodeId,
) -> Option<ExclusionReason> {
    let member = state.members.get(&node).filter(|member| is_active(member));
    member
        .map_or(Some(ExclusionReason::Left), |member| fitness(node, member, state, view, own).err())
}

/// Whether `own` has received heartbeats from a majority of the members within `age_max_ms`. This does not apply to
/// two-node clusters, where neither node alone is a majority.
pub fn hears_majority(state: &ClusterState, view: &View, own: NodeId, age_max_ms: u64) -> bool {
    let hears = |node: &NodeId| {
        let member = view.members.get(node);
        *node == own
            || member.is_some_and(|member| match member.heartbeat_age_ms {
                Some(age_ms) => age_ms <= age_max_ms,
                None => member.state == MemberState::Alive,
            })
    };
    let members = state.active_nodes().count();
    members < 3 || state.active_nodes().filter(hears).count() > members / 2
}

fn choose_primary(state: &ClusterState) -> Choice {
    let node = state.primary.ok_or(RouteError::NoPrimary)?;
    match state.members.get(&node) {
        Some(member) if is_active(member) && !member.addresses.postgres.is_empty() => {
            Ok(vec![Target { node, address: member.addresses.postgres.clone() }])
        }
        Some(_) | None => Err(RouteError::PrimaryUnusable(node)),
    }
}

fn choose_ready(state: &ClusterState, view: &View, own: NodeId) -> Choice {
    let mut fit = Vec::new();
    let mut unfit = Vec::new();
    for (&node, member) in state.members.iter().filter(|(_, member)| is_active(member)) {
        match fitness(node, member, state, view, own) {
            Ok(()) => fit.push(Target { node, address: member.addresses.postgres.clone() }),
            Err(why) => unfit.push((node, why)),
        }
    }
    if fit.is_empty() {
        return Err(RouteError::NoneReady(unfit));
    }
    // A node that is drained or has a fault is still better than none.
    let is_wanted = |Target { node, .. }: &Target| {
        let fault = view.members.get(node).and_then(|member| member.facts.as_ref()?.fault);
        fault.is_none() && !state.maintenance.contains_key(node)
    };
    if fit.iter().any(is_wanted) {
        fit.retain(is_wanted);
    }
    fit.sort_by_key(|target| (target.node != own, target.node));
    Ok(fit)
}

fn fitness(
    node: NodeId,
    member: &Member,
    state: &ClusterState,
    view: &View,
    own: NodeId,
) -> Result<(), ExclusionReason> {
    if state.is_fenced(node) {
        return Err(ExclusionReason::Fenced);
    }
    if member.addresses.postgres.is_empty() {
        return Err(ExclusionReason::NoAddress);
    }
    let seen = view.members.get(&node).ok_or(ExclusionReason::Unseen)?;
    if node != own {
        // The gossip state of the local agent is irrelevant: it is evidently running.
        match seen.state {
            MemberState::Alive => {}
            MemberState::Suspect => return Err(ExclusionReason::Suspect),
            MemberState::Down => return Err(ExclusionReason::Down),
            MemberState::Left => return Err(ExclusionReason::Left),
        }
    }
    let ready = seen.facts.as_ref().is_some_and(|facts| facts.postgres_ready);
    if ready { Ok(()) } else { Err(ExclusionReason::ServerNotReady) }
}

fn is_active(member: &Member) -> bool {
    match member.status {
        MemberStatus::Active => true,
        MemberStatus::Joining | MemberStatus::Leaving | MemberStatus::Removed => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{GossipStatus, node, state, view};

    fn order(choice: Choice) -> Vec<u16> {
        match choice {
            Ok(targets) => targets.iter().map(|target| target.node.get()).collect(),
            Err(_) => Vec::new(),
        }
    }

    /// Nodes 1 to 3 as gossip sees them, own node → the order in which they are tried.
    type Case = ([GossipStatus; 3], u16, &'static [u16]);

    #[test]
    fn reads_go_to_ready_nodes_and_prefer_the_local_node() {
        use GossipStatus::{Down, Missing, NotReady, Ready, Suspect};
        let table: &[Case] = &[
            ([Ready, Ready, Ready], 1, &[1, 2, 3]),
            ([Ready, Ready, Ready], 3, &[3, 1, 2]),
            ([Ready, Suspect, Ready], 3, &[3, 1]),
            ([Ready, Down, NotReady], 3, &[1]),
            ([Missing, Ready, Missing], 1, &[2]),
            // Gossip may suspect the local agent, which is running nevertheless.
            ([Suspect, Ready, Ready], 1, &[1, 2, 3]),
            ([NotReady, NotReady, Down], 1, &[]),
            ([Missing, Missing, Missing], 1, &[]),
        ];
        for (seen, own, expected) in table {
            let choice = choose(Endpoint::Read, &state(3, Some(2)), &view(seen), node(*own));
            assert_eq!(order(choice), *expected, "{seen:?} own {own}");
        }
    }

    #[test]
    fn writes_go_to_the_primary_and_nowhere_else() {
        let unseen = view(&[GossipStatus::Down, GossipStatus::Down, GossipStatus::Down]);
        let primary = choose(Endpoint::Write, &state(3, Some(2)), &unseen, node(1));
        assert_eq!(order(primary), [2], "gossip does not decide who the primary is");
        let nobody = choose(Endpoint::Write, &state(3, None), &unseen, node(1));
        assert_eq!(nobody, Err(RouteError::NoPrimary));
        let mut removed = state(3, Some(2));
        removed.members.get_mut(&node(2)).unwrap().status = MemberStatus::Removed;
        let nobody = choose(Endpoint::Write, &removed, &unseen, node(1));
        assert_eq!(nobody, Err(RouteError::PrimaryUnusable(node(2))));
        let stranger = choose(Endpoint::Write, &state(3, Some(9)), &unseen, node(1));
        assert_eq!(stranger, Err(RouteError::PrimaryUnusable(node(9))));
    }

    #[test]
    fn removed_members_and_members_without_address_are_not_read_from() {
        let mut state = state(3, None);
        state.members.get_mut(&node(1)).unwrap().status = MemberStatus::Removed;
        state.members.get_mut(&node(2)).unwrap().addresses.postgres.clear();
        let all = view(&[GossipStatus::Ready, GossipStatus::Ready, GossipStatus::Ready]);
        let choice = choose(Endpoint::Read, &state, &all, node(1));
        assert_eq!(order(choice), [3]);
    }

    #[test]
    fn lagging_nodes_are_excluded_unless_all_nodes_lag() {
        // The lags of nodes 1 to 3 → those that are not read from, with a bound of 100 ms.
        for (lags, expected) in [
            ([0, 0, 0], &[] as &[u16]),
            ([100, 99, 0], &[]),
            ([101, 99, 0], &[1]),
            ([500, 600, 100], &[1, 2]),
            ([500, 600, 101], &[]),
        ] {
            let mut view = view(&[GossipStatus::Ready, GossipStatus::Ready, GossipStatus::Ready]);
            for (member, lag_ms) in view.members.values_mut().zip(lags) {
                member.facts.as_mut().unwrap().lag_ms = lag_ms;
            }
            let Ok(targets) = choose(Endpoint::Read, &state(3, None), &view, node(1)) else {
                panic!()
            };
            let found = behind(&targets, &view, 100);
            let nodes: Vec<u16> = found.iter().map(|(node, _)| node.get()).collect();
            assert_eq!(nodes, expected, "{lags:?}");
            assert!(behind(&targets, &view, 0).is_empty());
            // An unready node does not cause the remaining nodes to be excluded.
            assert!(behind(&targets[..1], &view, 100).is_empty());
        }
    }

    #[test]
    fn the_routing_error_gives_a_reason_for_every_node() {
        let seen = view(&[GossipStatus::NotReady, GossipStatus::Suspect]);
        let choice = choose(Endpoint::Read, &state(2, None), &seen, node(1));
        let Err(why) = choice else { panic!("{choice:?}") };
        assert_eq!(
            why.to_string(),
            "no node is ready: node 1 does not accept PostgreSQL connections, node 2 does not respond to heartbeats"
        );
    }
}
