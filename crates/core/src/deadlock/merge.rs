//! Builds the wait-for graph from the reports of the nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::components::{self, Edges};
use super::graph::{Graph, Vertex, Wait, WaitKind};
use super::report::{Backend, BackendKind, BackendWait, BranchState, DdlBlocker, LockWait, Report};
use crate::ids::NodeId;
use crate::two_phase::{Gid, Participant};

/// One node's report, indexed.
struct Server<'a> {
    node: NodeId,
    report: &'a Report,
    /// The global transactions that are collecting votes, on any node.
    undecided: &'a BTreeSet<&'a Gid>,
    /// The committed global transactions that are still prepared on this node.
    committed: BTreeSet<&'a Gid>,
    backends: BTreeMap<u32, &'a Backend>,
    /// The backends that belong to a global transaction, a vote, or a transaction with lock sessions.
    owners: BTreeMap<u32, Vertex>,
    /// The lock waits between backends, which are all that PostgreSQL's own detector sees.
    locks: Edges<u32>,
}

impl Graph {
    /// Merges the reports. Whatever runs on a node without a report is assumed to be able to finish.
    pub fn merge(reports: &BTreeMap<NodeId, Report>) -> Self {
        let branches = reports.values().flat_map(|report| &report.branches);
        let undecided = branches
            .filter(|(_, state)| matches!(state, BranchState::Coordinating { .. }))
            .map(|(gid, _)| gid)
            .collect();
        let mut servers: BTreeMap<_, _> = reports
            .iter()
            .map(|(node, report)| (*node, Server::new(*node, report, &undecided)))
            .collect();
        join_lock_sessions(reports, &mut servers);
        let mut graph = Self::default();
        for server in servers.values() {
            let report = server.report;
            graph.waits.extend(server.ddl_waits(&servers));
            graph.waits.extend(server.lock_waits());
            graph.waits.extend(server.commit_waits());
            graph.waits.extend(server.branch_waits());
            graph.waits.extend(report.stream_waits.iter().map(|wait| {
                let kind = WaitKind::Stream(wait.lsn);
                single(server.apply(wait.origin), kind, server.apply(wait.cause))
            }));
            for backend in &report.backends {
                let session = Vertex::Session { node: server.node, pid: backend.pid };
                if server.vertex(backend.pid) == session {
                    graph.sessions.insert(session, backend.clone());
                }
            }
        }
        graph
    }
}

impl<'a> Server<'a> {
    fn new(node: NodeId, report: &'a Report, undecided: &'a BTreeSet<&'a Gid>) -> Self {
        let backends: BTreeMap<_, _> =
            report.backends.iter().map(|backend| (backend.pid, backend)).collect();
        let (mut owners, mut committed) = (BTreeMap::new(), BTreeSet::new());
        for (gid, state) in &report.branches {
            match state {
                // A backend with an open transaction has returned to its pool, and serves another client.
                BranchState::Coordinating { pid, .. } => {
                    if backends.get(pid).is_some_and(|idle| idle.transaction_start.is_none()) {
                        owners.insert(*pid, Vertex::Global(gid.clone()));
                    }
                }
                BranchState::Voting(pid) => {
                    owners.insert(*pid, Vertex::Vote { node, gid: gid.clone() });
                }
                BranchState::Committed => _ = committed.insert(gid),
                BranchState::CatchingUp(_) => {}
            }
        }
        let blockers = |backend: &Backend| Some((backend.pid, lock_wait(backend)?.pids.clone()));
        let locks = report.backends.iter().filter_map(blockers).collect();
        Self { node, report, undecided, committed, backends, owners, locks }
    }

    fn lock_waits(&self) -> Vec<Wait> {
        // PostgreSQL resolves these cycles itself. A second detector could choose a second victim.
        let local: BTreeSet<u32> = components::cyclic(&self.locks).into_iter().flatten().collect();
        let mut waits = Vec::new();
        for backend in &self.report.backends {
            let Some(request) = lock_wait(backend) else { continue };
            let waiter = self.vertex(backend.pid);
            let kind = WaitKind::Lock { lock: request.lock.clone(), since: request.since };
            // The holder of a tuple lock waits for the row itself, so aborting it would not end the wait.
            let ahead = request.pids.iter().filter(|_| request.is_row_queue);
            let ahead = ahead.filter_map(|pid| lock_wait(self.backends.get(pid)?));
            let requests = ahead.filter(|ahead| !ahead.is_row_queue).chain([request]);
            for blocker in requests.flat_map(|request| self.blockers(request)) {
                let is_transient =
                    local.contains(&backend.pid) || self.ends_without_victim(&waiter, &blocker);
                waits.push(Wait { is_transient, ..single(waiter.clone(), kind.clone(), blocker) });
            }
        }
        waits
    }

    fn ddl_waits(&self, servers: &BTreeMap<NodeId, Self>) -> Vec<Wait> {
        let vertex = |blocker: &DdlBlocker| match *blocker {
            DdlBlocker::Session { node, pid } => servers
                .get(&node)
                .map_or(Vertex::Session { node, pid }, |server| server.vertex(pid)),
            DdlBlocker::Apply { node, origin } => Vertex::Apply { node, origin },
        };
        let mut waits = Vec::new();
        for backend in &self.report.backends {
            let Some(BackendWait::Ddl(since, wait)) = &backend.wait else { continue };
            let lock = if wait.is_drain { "writes to drain" } else { "the global DDL lock" };
            let kind = WaitKind::Lock { lock: lock.to_owned(), since: *since };
            let edge = |blocker| single(self.vertex(backend.pid), kind.clone(), vertex(blocker));
            waits.extend(wait.blockers.iter().map(edge));
        }
        waits
    }

    /// Whether a wait ends without a deadlock victim. A vote aborts a younger conflicting transaction that is prepared
    /// (wound-wait), and is cancelled once its own transaction is decided.
    fn ends_without_victim(&self, waiter: &Vertex, blocker: &Vertex) -> bool {
        let Vertex::Vote { gid, .. } = waiter else { return false };
        let is_voting = |rival: &Gid| {
            let vote = Vertex::Vote { node: self.node, gid: rival.clone() };
            self.owners.values().any(|owner| *owner == vote)
        };
        !self.undecided.contains(gid)
            || matches!(blocker, Vertex::Global(rival) if gid.is_older_than(rival) && !is_voting(rival))
    }

    fn commit_waits(&self) -> Vec<Wait> {
        let Some(quorum) = &self.report.commit_quorum else { return Vec::new() };
        if !(1..=quorum.peers.len()).contains(&quorum.needed) {
            return Vec::new();
        }
        let backends = || self.report.backends.iter();
        let commits = || backends().filter(|backend| backend.wait == Some(BackendWait::Peers));
        // The agent releases all waiting commits when one of them blocks an apply worker.
        let mut blocking_apply = BTreeSet::new();
        for worker in backends().filter(|backend| matches!(backend.kind, BackendKind::Apply(_))) {
            components::postorder(&self.locks, worker.pid, &mut blocking_apply);
        }
        let is_transient = commits().any(|commit| blocking_apply.contains(&commit.pid));
        let worker = |peer: &NodeId| Vertex::Apply { node: *peer, origin: self.node };
        let wait = |commit: &Backend| Wait {
            waiter: self.vertex(commit.pid),
            kind: WaitKind::Peers(commit.transaction_start),
            blockers: quorum.peers.iter().map(worker).collect(),
            needed: quorum.needed,
            is_transient,
        };
        commits().map(wait).collect()
    }

    fn branch_waits(&self) -> Vec<Wait> {
        let (node, mut waits) = (self.node, Vec::new());
        for (gid, state) in &self.report.branches {
            match state {
                BranchState::Coordinating { participants, accepted, refused, .. } => {
                    let wait = |participant| vote_wait(gid, participant, accepted, refused);
                    waits.extend(participants.iter().filter_map(wait));
                }
                BranchState::CatchingUp(origin) => {
                    let vote = Vertex::Vote { node, gid: gid.clone() };
                    waits.push(single(vote, WaitKind::CatchUp, self.apply(*origin)));
                }
                BranchState::Committed if gid.origin() != node => {
                    let prepared = Vertex::Prepared { node, gid: gid.to_string() };
                    waits.push(single(prepared, WaitKind::Copy, self.apply(gid.origin())));
                }
                BranchState::Committed | BranchState::Voting(_) => {}
            }
        }
        waits
    }

    /// The vertices that must finish before a lock is granted.
    fn blockers(&self, request: &LockWait) -> Vec<Vertex> {
        let is_undecided =
            |gid: &Gid| self.undecided.contains(gid) && !self.committed.contains(gid);
        let backends = request.pids.iter().map(|pid| match self.vertex(*pid) {
            // A vote keeps its locks until the transaction is decided.
            Vertex::Vote { gid, .. } if is_undecided(&gid) => Vertex::Global(gid),
            vertex => vertex,
        });
        let prepared = request.gids.iter().map(|text| match text.parse() {
            Ok(gid) if is_undecided(&gid) => Vertex::Global(gid),
            _ => Vertex::Prepared { node: self.node, gid: text.clone() },
        });
        backends.chain(prepared).collect()
    }

    fn vertex(&self, pid: u32) -> Vertex {
        match (self.owners.get(&pid), self.backends.get(&pid).map(|backend| backend.kind)) {
            (Some(owner), _) => owner.clone(),
            (None, Some(BackendKind::Apply(origin))) => self.apply(origin),
            (None, Some(BackendKind::Client | BackendKind::Internal) | None) => {
                Vertex::Session { node: self.node, pid }
            }
        }
    }

    fn apply(&self, origin: NodeId) -> Vertex {
        Vertex::Apply { node: self.node, origin }
    }
}

/// Merges a transaction and its lock sessions into the vertex of the one backend that can wait: the running lock
/// session, or else the transaction's own backend.
fn join_lock_sessions(
    reports: &BTreeMap<NodeId, Report>,
    servers: &mut BTreeMap<NodeId, Server<'_>>,
) {
    let mut transactions: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, report) in reports {
        for session in &report.lock_sessions {
            let client = (session.client_node, session.client_pid);
            transactions.entry(client).or_default().push((*node, session));
        }
    }
    for ((node, pid), sessions) in transactions {
        let running = sessions.iter().find(|(_, session)| session.is_running);
        let mut branches = reports.get(&node).into_iter().flat_map(|report| &report.branches);
        let committing = branches.find(|(_, state)| {
            matches!(state, BranchState::Coordinating { pid: prepared, .. } if *prepared == pid)
        });
        let vertex = match (running, committing) {
            (Some((node, session)), _) => Vertex::Session { node: *node, pid: session.pid },
            (None, Some((gid, _))) => Vertex::Global(gid.clone()),
            (None, None) => Vertex::Session { node, pid },
        };
        let backends = sessions.iter().map(|(node, session)| (*node, session.pid));
        for (node, pid) in backends.chain(running.map(|_| (node, pid))) {
            if let Some(server) = servers.get_mut(&node) {
                server.owners.insert(pid, vertex.clone());
            }
        }
    }
}

/// The wait for one participant's votes. There is none if the participant has its quorum, or can no longer reach it.
fn vote_wait(
    gid: &Gid,
    participant: &Participant,
    accepted: &[NodeId],
    refused: &[NodeId],
) -> Option<Wait> {
    let is_pending = |voter: &NodeId| !accepted.contains(voter) && !refused.contains(voter);
    let pending: Vec<_> = participant.voters.iter().copied().filter(is_pending).collect();
    let needed = (0..=pending.len()).find(|count| {
        participant
            .has_quorum(|voter| accepted.contains(&voter) || pending[..*count].contains(&voter))
    })?;
    (needed > 0).then(|| Wait {
        waiter: Vertex::Global(gid.clone()),
        kind: WaitKind::Votes,
        blockers: pending.iter().map(|&node| Vertex::Vote { node, gid: gid.clone() }).collect(),
        needed,
        is_transient: false,
    })
}

fn single(waiter: Vertex, kind: WaitKind, blocker: Vertex) -> Wait {
    Wait { waiter, kind, blockers: [blocker].into(), needed: 1, is_transient: false }
}

fn lock_wait(backend: &Backend) -> Option<&LockWait> {
    match backend.wait.as_ref()? {
        BackendWait::Lock(request) => Some(request),
        BackendWait::Peers | BackendWait::Ddl(..) => None,
    }
}
