//! Finds the deadlocks of a graph by reduction, and chooses their victims.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::components::{self, Edges};
use super::graph::{Graph, Vertex, Wait};
use super::report::{BackendKind, BackendWait};
use crate::ids::NodeId;
use crate::time::Timestamp;
use crate::two_phase::Gid;

/// Vertices that wait for each other, and for no other deadlock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deadlock {
    /// The waits that cannot end, in the order of the cycle, starting with the victim's.
    pub waits: Vec<Wait>,
    /// The transaction to abort. There is none if the deadlock involves only agents and committed transactions.
    pub victim: Option<Victim>,
}

/// A transaction that can be aborted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Victim {
    /// A client's statement that waits for a lock.
    Session {
        /// The backend's node.
        node: NodeId,
        /// The process ID.
        pid: u32,
        /// The role that logged in.
        role: String,
        /// When the transaction started.
        transaction_start: Timestamp,
        /// When the lock wait started.
        wait_start: Timestamp,
    },
    /// An undecided global transaction.
    Global(Gid),
}

impl Victim {
    /// The victim's vertex.
    pub fn vertex(&self) -> Vertex {
        match self {
            Self::Session { node, pid, .. } => Vertex::Session { node: *node, pid: *pid },
            Self::Global(gid) => Vertex::Global(gid.clone()),
        }
    }

    /// The victim's start time. For a global transaction, this is the time of the commit request, as in wound-wait.
    fn start(&self) -> Timestamp {
        match self {
            Self::Session { transaction_start, .. } => *transaction_start,
            Self::Global(gid) => gid.time(),
        }
    }
}

impl Graph {
    /// The vertices that can never finish: the members of deadlocks, and everything that depends on them.
    pub fn stuck(&self) -> BTreeSet<&Vertex> {
        reduce(self.waits.iter(), None)
    }

    /// The deadlocks. A cycle that also waits for another deadlock is omitted, because the other deadlock's victim
    /// may resolve both.
    pub fn deadlocks(&self) -> Vec<Deadlock> {
        let stuck = self.stuck();
        let mut waits: BTreeMap<&Vertex, Vec<&Wait>> = BTreeMap::new();
        let mut edges: Edges<&Vertex> = Edges::new();
        for wait in self.waits.iter().filter(|wait| !wait.is_transient) {
            let blockers: Vec<_> = wait.blockers.iter().filter(|to| stuck.contains(to)).collect();
            if wait.blockers.len() - blockers.len() < wait.needed {
                waits.entry(&wait.waiter).or_default().push(wait);
                edges.entry(&wait.waiter).or_default().extend(blockers);
            }
        }
        let mut deadlocks = Vec::new();
        for members in components::cyclic(&edges) {
            let mut blockers = members.iter().flat_map(|from| components::successors(&edges, from));
            if !blockers.all(|to| members.contains(to)) {
                continue;
            }
            let own: Vec<&Wait> =
                members.iter().flat_map(|member| &waits[member]).copied().collect();
            let victim = self.choose_victim(&members, &own);
            let vertex = victim.as_ref().map(Victim::vertex);
            let Some(first) = vertex.as_ref().and_then(|v| members.get(v)).or(members.first())
            else {
                continue;
            };
            let order = components::postorder(&edges, *first, &mut BTreeSet::new());
            let in_order = order.iter().rev().flat_map(|member| &waits[member]);
            deadlocks.push(Deadlock { waits: in_order.copied().cloned().collect(), victim });
        }
        deadlocks
    }

    /// The youngest transaction whose abort resolves the deadlock. If no single abort does, the youngest of all.
    fn choose_victim(&self, members: &BTreeSet<&Vertex>, waits: &[&Wait]) -> Option<Victim> {
        let mut candidates: Vec<_> =
            members.iter().filter_map(|member| self.candidate(member)).collect();
        candidates.sort_by_key(|candidate| Reverse(candidate.start()));
        let resolves =
            |victim: &&Victim| reduce(waits.iter().copied(), Some(&victim.vertex())).is_empty();
        candidates.iter().find(resolves).or(candidates.first()).cloned()
    }

    fn candidate(&self, vertex: &Vertex) -> Option<Victim> {
        match vertex {
            Vertex::Global(gid) => Some(Victim::Global(gid.clone())),
            Vertex::Session { node, pid } => {
                let backend = self.sessions.get(vertex)?;
                let wait_start = match (backend.kind, backend.wait.as_ref()?) {
                    (BackendKind::Client, BackendWait::Lock(request)) => request.since,
                    (BackendKind::Client, BackendWait::Ddl(since, _)) => *since,
                    // A commit that waits for other nodes can no longer be rolled back.
                    _ => return None,
                };
                Some(Victim::Session {
                    node: *node,
                    pid: *pid,
                    role: backend.role.clone(),
                    transaction_start: backend.transaction_start?,
                    wait_start,
                })
            }
            Vertex::Vote { .. } | Vertex::Prepared { .. } | Vertex::Apply { .. } => None,
        }
    }
}

/// Removes every vertex that can finish, including `aborted`, and returns the remaining vertices.
fn reduce<'a>(
    waits: impl Iterator<Item = &'a Wait>,
    aborted: Option<&Vertex>,
) -> BTreeSet<&'a Vertex> {
    let waits: Vec<_> =
        waits.filter(|wait| !wait.is_transient && Some(&wait.waiter) != aborted).collect();
    let mut needed: Vec<_> = waits.iter().map(|wait| wait.needed).collect();
    let mut open_waits: BTreeMap<&Vertex, usize> = BTreeMap::new();
    let mut blocked_waits: BTreeMap<&Vertex, Vec<usize>> = BTreeMap::new();
    for (index, wait) in waits.iter().enumerate() {
        *open_waits.entry(&wait.waiter).or_default() += 1;
        for blocker in &wait.blockers {
            blocked_waits.entry(blocker).or_default().push(index);
        }
    }
    let mut finished: Vec<_> =
        blocked_waits.keys().copied().filter(|vertex| !open_waits.contains_key(vertex)).collect();
    while let Some(vertex) = finished.pop() {
        for index in blocked_waits.remove(vertex).unwrap_or_default() {
            let has_ended = needed[index] == 1;
            needed[index] = needed[index].saturating_sub(1);
            let waiter = &waits[index].waiter;
            if has_ended && let Some(open) = open_waits.get_mut(waiter) {
                *open -= 1;
                if *open == 0 {
                    finished.push(waiter);
                }
            }
        }
    }
    open_waits.into_iter().filter(|(_, open)| *open > 0).map(|(vertex, _)| vertex).collect()
}
