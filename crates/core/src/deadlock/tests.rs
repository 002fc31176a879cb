//! Compares the reduction with a brute-force search, and checks each rule of the merge.
#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::outcome::Id;
use crate::time::Timestamp;
use crate::two_phase::{Gid, Participant, Scope};

/// The number of vertices of a random graph.
const VERTICES: u32 = 7;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn gid(time: i64, origin: u16) -> Gid {
    Gid::new(Timestamp(time), node(origin), Id::new(node(origin), 0, 0), "db").unwrap()
}

fn session(number: u16, pid: u32) -> Vertex {
    Vertex::Session { node: node(number), pid }
}

/// A client that waits for nothing. Its process ID is also the start of its transaction.
fn client(pid: u32) -> Backend {
    Backend {
        pid,
        kind: BackendKind::Client,
        role: format!("role{pid}"),
        statement: format!("statement {pid}"),
        transaction_start: Some(Timestamp(pid.into())),
        wait: None,
    }
}

fn request(pids: &[u32], gids: &[&Gid]) -> LockWait {
    LockWait {
        since: Timestamp(1),
        lock: "a lock".to_owned(),
        is_row_queue: false,
        pids: pids.to_vec(),
        gids: gids.iter().map(ToString::to_string).collect(),
    }
}

fn blocked(pid: u32, pids: &[u32], gids: &[&Gid]) -> Backend {
    Backend { wait: Some(BackendWait::Lock(request(pids, gids))), ..client(pid) }
}

fn worker(origin: u16, backend: Backend) -> Backend {
    Backend { kind: BackendKind::Apply(node(origin)), ..backend }
}

#[derive(Clone, Default)]
struct Cluster(BTreeMap<NodeId, Report>);

impl Cluster {
    fn on(&mut self, number: u16) -> &mut Report {
        self.0.entry(node(number)).or_default()
    }

    /// The origin's backend has process ID 99.
    fn coordinate(&mut self, gid: &Gid, scope: Scope, refused: &[u16]) {
        let state = BranchState::Coordinating {
            pid: 99,
            participants: vec![Participant { voters: (1..=3).map(node).collect(), scope }],
            accepted: vec![gid.origin()],
            refused: refused.iter().copied().map(node).collect(),
        };
        self.on(gid.origin().get()).branches.push((gid.clone(), state));
    }

    fn vote(&mut self, number: u16, gid: &Gid, backend: Backend) {
        self.on(number).branches.push((gid.clone(), BranchState::Voting(backend.pid)));
        self.on(number).backends.push(Backend { kind: BackendKind::Internal, ..backend });
    }

    fn graph(&self) -> Graph {
        Graph::merge(&self.0)
    }

    fn victims(&self) -> Vec<Option<Vertex>> {
        let deadlocks = self.graph().deadlocks();
        deadlocks.iter().map(|deadlock| deadlock.victim.as_ref().map(Victim::vertex)).collect()
    }
}

/// The vote on each of two transactions waits for a session, which waits for the other transaction.
fn ring(scope: Scope, refused: &[u16]) -> Cluster {
    let mut cluster = Cluster::default();
    for (own, rival, pid) in [(gid(20, 1), gid(30, 2), 11), (gid(30, 2), gid(20, 1), 12)] {
        let other = rival.origin().get();
        cluster.coordinate(&own, scope, refused);
        cluster.vote(other, &own, blocked(90, &[pid], &[]));
        cluster.on(other).backends.push(blocked(pid, &[], &[&rival]));
    }
    cluster
}

/// On node 2, a committed transaction waits for its copy, and session 11 waits for the transaction.
fn behind_copy() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.on(2).branches.push((gid(20, 1), BranchState::Committed));
    cluster.on(2).backends.push(blocked(11, &[], &[&gid(20, 1)]));
    cluster
}

fn random_graph() -> impl Strategy<Value = Graph> {
    let blockers = prop::collection::btree_set(0..VERTICES, 1..4);
    let wait = (0..VERTICES, blockers, 0..3_usize, prop::bool::weighted(0.1));
    let is_client = prop::collection::vec(prop::bool::weighted(0.7), VERTICES as usize);
    (prop::collection::vec(wait, 0..12), is_client).prop_map(|(waits, is_client)| {
        let waits = waits.into_iter().map(|(waiter, blockers, needed, is_transient)| Wait {
            waiter: session(1, waiter),
            kind: WaitKind::Votes,
            needed: needed % blockers.len() + 1,
            blockers: blockers.into_iter().map(|pid| session(1, pid)).collect(),
            is_transient,
        });
        let sessions = (0..VERTICES).zip(is_client).map(|(pid, is_client)| {
            let kind = if is_client { BackendKind::Client } else { BackendKind::Internal };
            (session(1, pid), Backend { kind, ..blocked(pid, &[], &[]) })
        });
        Graph { waits: waits.collect(), sessions: sessions.collect() }
    })
}

/// The union of all sets in which every member has a wait that the vertices outside the set cannot end.
fn oracle(waits: &[Wait], aborted: Option<&Vertex>) -> BTreeSet<Vertex> {
    let sets = (0..1_u32 << VERTICES).map(|bits| {
        let pids = (0..VERTICES).filter(|pid| bits >> pid & 1 == 1);
        pids.map(|pid| session(1, pid)).collect::<BTreeSet<_>>()
    });
    let is_closed = |set: &BTreeSet<Vertex>| {
        let cannot_end =
            |wait: &Wait| !wait.is_transient && wait.blockers.difference(set).count() < wait.needed;
        set.iter().all(|member| {
            Some(member) != aborted
                && waits.iter().any(|wait| wait.waiter == *member && cannot_end(wait))
        })
    };
    sets.filter(is_closed).flatten().collect()
}

#[test]
fn reduction_and_victims_match_a_brute_force_search() {
    let config = Config { cases: 2000, failure_persistence: None, ..Config::default() };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let found = Cell::new(0);
    let check = |graph: Graph| {
        let stuck = oracle(&Vec::from_iter(graph.waits.iter().cloned()), None);
        prop_assert_eq!(&graph.stuck().into_iter().cloned().collect::<BTreeSet<_>>(), &stuck);
        let deadlocks = graph.deadlocks();
        prop_assert_eq!(deadlocks.is_empty(), stuck.is_empty());
        let mut earlier = BTreeSet::new();
        for Deadlock { waits, victim } in deadlocks {
            found.set(found.get() + 1);
            let members: BTreeSet<_> = waits.iter().map(|wait| wait.waiter.clone()).collect();
            // The members are deadlocked even if everything else finishes, and no deadlock is reported twice.
            prop_assert_eq!(&oracle(&waits, None), &members);
            prop_assert!(members.iter().all(|member| earlier.insert(member.clone())));
            // Every member is waited for: a bystander is never a victim.
            let is_blocker = |member| waits.iter().any(|wait| wait.blockers.contains(member));
            prop_assert!(members.iter().all(is_blocker));
            let clients =
                || members.iter().filter(|one| graph.sessions[*one].kind == BackendKind::Client);
            let sufficient = clients().filter(|one| oracle(&waits, Some(one)).is_empty()).max();
            let expected = sufficient.or(clients().max()).cloned();
            prop_assert_eq!(victim.as_ref().map(Victim::vertex), expected);
        }
        Ok(())
    };
    TestRunner::new_with_rng(config, rng).run(&random_graph(), check).unwrap();
    assert!(found.get() > 300, "only {} random graphs had a deadlock", found.get());
}

#[test]
fn a_transaction_and_its_lock_sessions_are_one_vertex() {
    // Session 10 on node 1 has its locks on node 2 in backend 20, and waits in backend 30 on node 3 for session 11.
    let holder = |pid, client: (u16, u32), is_running| LockSession {
        pid,
        client_node: node(client.0),
        client_pid: client.1,
        is_running,
    };
    let mut cluster = Cluster::default();
    cluster.on(2).lock_sessions.extend([holder(20, (1, 10), false), holder(21, (3, 11), true)]);
    cluster.on(3).lock_sessions.push(holder(30, (1, 10), true));
    cluster.on(3).backends.extend([blocked(30, &[11], &[]), client(11)]);
    assert_eq!(cluster.victims(), []);
    cluster.on(2).backends.extend([blocked(21, &[20], &[]), client(20)]);
    assert_eq!(cluster.victims(), [Some(session(3, 30))]);
}

#[test]
fn the_youngest_transaction_of_a_cycle_is_the_victim() {
    let mut cluster = ring(Scope::All, &[]);
    assert_eq!(cluster.victims(), [Some(Vertex::Global(gid(30, 2)))]);
    cluster.on(2).backends[1].transaction_start = Some(Timestamp(40));
    assert_eq!(cluster.victims(), [Some(session(2, 11))]);
    cluster.on(2).backends[1].kind = BackendKind::Internal;
    assert_eq!(cluster.victims(), [Some(Vertex::Global(gid(30, 2)))]);
}

#[test]
fn a_majority_is_deadlocked_only_if_too_few_voters_can_finish() {
    assert_eq!(ring(Scope::Majority, &[]).victims(), []);
    assert_eq!(ring(Scope::Majority, &[3]).victims(), [Some(Vertex::Global(gid(30, 2)))]);
    // The coordinator aborts a transaction that cannot reach its quorum.
    assert_eq!(ring(Scope::All, &[3]).victims(), []);
}

#[test]
fn a_wait_that_restarted_is_not_confirmed() {
    let first = ring(Scope::All, &[]);
    let mut second = first.clone();
    second.on(1).backends.push(blocked(50, &[12], &[]));
    assert_eq!(first.graph().confirmed_by(second.graph()).deadlocks().len(), 1);
    let restarted = LockWait { since: Timestamp(2), ..request(&[], &[&gid(30, 2)]) };
    second.on(2).backends[1].wait = Some(BackendWait::Lock(restarted));
    assert_eq!(second.graph().deadlocks().len(), 1);
    assert_eq!(first.graph().confirmed_by(second.graph()).deadlocks(), []);
}

#[test]
fn the_preparing_backend_belongs_to_the_transaction_while_it_is_idle() {
    let mut cluster = ring(Scope::All, &[]);
    cluster.on(2).backends[1] = blocked(11, &[99], &[]);
    cluster.on(2).backends.push(client(99));
    assert_eq!(cluster.victims(), []);
    cluster.on(2).backends[2].transaction_start = None;
    assert_eq!(cluster.victims(), [Some(Vertex::Global(gid(30, 2)))]);
}

#[test]
fn a_cycle_of_conflicting_votes_is_left_to_wound_wait() {
    let (older, younger, mut cluster) = (gid(20, 1), gid(30, 2), Cluster::default());
    for (own, rival) in [(&older, &younger), (&younger, &older)] {
        cluster.coordinate(own, Scope::All, &[]);
        cluster.vote(rival.origin().get(), own, blocked(90, &[], &[rival]));
    }
    assert_eq!(cluster.victims(), []);
}

#[test]
fn a_cycle_of_backends_is_left_to_postgresql() {
    let mut cluster = Cluster::default();
    cluster.coordinate(&gid(20, 1), Scope::All, &[]);
    cluster.vote(2, &gid(20, 1), blocked(90, &[11], &[]));
    cluster.on(2).backends.push(blocked(11, &[90], &[]));
    cluster.on(3).backends.extend([blocked(1, &[2], &[]), blocked(2, &[1], &[])]);
    assert_eq!(cluster.victims(), []);
}

#[test]
fn a_cycle_through_a_copy_and_two_streams_is_found_on_one_server() {
    let mut cluster = behind_copy();
    cluster.on(2).backends.push(worker(3, blocked(80, &[11], &[])));
    assert_eq!(cluster.victims(), []);
    cluster.on(2).stream_waits.push(StreamWait { origin: node(1), cause: node(3), lsn: Lsn(1) });
    assert_eq!(cluster.victims(), [Some(session(2, 11))]);
    // A transaction that is not known to have committed will be rolled back or reported later.
    cluster.on(2).branches.clear();
    assert_eq!(cluster.victims(), []);
}

#[test]
fn a_session_that_only_queues_for_a_row_is_not_the_victim() {
    let mut cluster = behind_copy();
    let queued = LockWait { is_row_queue: true, ..request(&[50], &[]) };
    let queued = Backend { wait: Some(BackendWait::Lock(queued)), ..client(80) };
    cluster.on(2).backends.extend([blocked(50, &[11], &[]), worker(1, queued)]);
    assert_eq!(cluster.victims(), [Some(session(2, 11))]);
}

#[test]
fn a_vote_that_catches_up_waits_for_the_apply_worker() {
    let mut cluster = ring(Scope::All, &[]);
    cluster.on(2).branches[0].1 = BranchState::CatchingUp(node(3));
    assert_eq!(cluster.victims(), []);
    cluster.on(2).backends[0].kind = BackendKind::Apply(node(3));
    assert_eq!(cluster.victims(), [Some(Vertex::Global(gid(30, 2)))]);
}

#[test]
fn a_waiting_commit_is_never_the_victim() {
    let (global, mut cluster) = (gid(20, 1), Cluster::default());
    cluster.coordinate(&global, Scope::All, &[]);
    cluster.vote(2, &global, blocked(90, &[50], &[]));
    cluster.on(2).backends.push(Backend { wait: Some(BackendWait::Peers), ..client(50) });
    cluster.on(2).commit_quorum = Some(CommitQuorum { peers: vec![node(1), node(3)], needed: 1 });
    cluster.on(1).backends.push(worker(2, blocked(80, &[], &[&global])));
    assert_eq!(cluster.victims(), []);
    cluster.on(3).backends.push(worker(2, blocked(80, &[], &[&global])));
    assert_eq!(cluster.victims(), [Some(Vertex::Global(global))]);
    // The agent releases a commit that blocks one of its apply workers.
    cluster.on(2).backends.push(worker(1, blocked(80, &[50], &[])));
    assert_eq!(cluster.victims(), []);
}

#[test]
fn the_detail_follows_the_cycle_and_hides_statements() {
    let graph = ring(Scope::All, &[]).graph();
    let detail = Description::new(&graph, &graph.deadlocks()[0]).detail(|role| role == "role11");
    let detail = detail.replace(&gid(20, 1).to_string(), "a").replace(&gid(30, 2).to_string(), "b");
    let expected = [
        "Global transaction \"b\" of node 2 waits for votes; blocked by the vote of node 1 on \"b\" and the vote of \
         node 3 on \"b\".",
        "The vote of node 1 on \"b\" waits for a lock; blocked by process 12 on node 1.",
        "Process 12 on node 1 waits for a lock; blocked by global transaction \"a\" of node 1.",
        "Global transaction \"a\" of node 1 waits for votes; blocked by the vote of node 2 on \"a\" and the vote of \
         node 3 on \"a\".",
        "The vote of node 2 on \"a\" waits for a lock; blocked by process 11 on node 2.",
        "Process 11 on node 2 waits for a lock; blocked by global transaction \"b\" of node 2.",
        "Process 12 on node 1: <insufficient privilege>",
        "Process 11 on node 2: statement 11",
    ];
    assert_eq!(detail, expected.join("\n"));
}
