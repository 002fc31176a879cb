//! Tracks the sessions that the routers have reported, and terminates the abandoned ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use parking_lot::Mutex;
use synapsedb_cluster::gossip::{MemberState, MemberView};
use synapsedb_cluster::runtime::tick;
use synapsedb_cluster::{gossip, peers, raft};
use synapsedb_core::ids::NodeId;
use synapsedb_replication as replication;

use super::report::Report;
use crate::failover;

/// How long a router may miss heartbeats at least. A shorter stall of its agent or of the link ends no session.
const MISSED_MS_MIN: u64 = 2500;

pub(super) struct Task {
    pub(super) config: failover::Config,
    pub(super) me: NodeId,
    pub(super) peers: peers::Handle,
    pub(super) gossip: gossip::Handle,
    pub(super) raft: raft::Handle,
    pub(super) replication: replication::Handle,
    pub(super) failover: failover::Handle,
    pub(super) routers: Mutex<BTreeMap<NodeId, Router>>,
}

/// The tracked state of another node's router.
#[derive(Default)]
pub(super) struct Router {
    sessions: BTreeSet<Session>,
    /// How long this node has had no contact with it. Counted in rounds, to exclude pauses of this agent.
    missed_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Session {
    pid: u32,
    age_ms: u64,
    reported: Instant,
    is_closed: bool,
}

impl Task {
    pub(super) fn hear(&self, node: NodeId, report: Report) {
        let (mut routers, reported) = (self.routers.lock(), Instant::now());
        let sessions = &mut routers.entry(node).or_default().sessions;
        sessions.retain(|session| session.is_closed);
        for (named, is_closed) in [(report.open, false), (report.closed, true)] {
            sessions.extend(named.into_iter().map(|(pid, age_ms)| Session {
                pid,
                age_ms,
                reported,
                is_closed,
            }));
        }
    }

    /// Terminates the abandoned sessions periodically. Never returns.
    pub(super) async fn run(&self) {
        loop {
            for (node, sessions) in self.abandoned() {
                if let Err(error) = self.end(node, &sessions).await {
                    tracing::debug!(%node, "could not check for abandoned sessions: {error:#}");
                }
            }
            tick::rest(Duration::from_millis(self.config.round_ms.max(1))).await;
        }
    }

    /// Calls the routers that miss heartbeats, because TCP may work although datagrams are lost. Never returns.
    pub(super) async fn probe(&self) {
        let probe = async |node: NodeId| {
            if self.peers.responds(node).await {
                self.routers.lock().entry(node).or_default().missed_ms = 0;
            }
        };
        loop {
            join_all(self.silent().into_iter().map(&probe)).await;
            tick::rest(Duration::from_millis(self.config.round_ms.max(1))).await;
        }
    }

    /// The nodes that have sessions here and miss heartbeats.
    fn silent(&self) -> Vec<NodeId> {
        let is_silent = |router: &Router| router.missed_ms > 0 && !router.sessions.is_empty();
        self.routers.lock().iter().filter(|(_, it)| is_silent(it)).map(|(node, _)| *node).collect()
    }

    /// The closed sessions, and all sessions of a node with which this node has lost contact. Whether other nodes
    /// reach it is irrelevant, because its clients cannot end their transactions through them.
    fn abandoned(&self) -> Vec<(NodeId, Vec<Session>)> {
        if self
            .routers
            .lock()
            .values()
            .all(|router| router.sessions.is_empty() && router.missed_ms == 0)
        {
            return Vec::new();
        }
        let (state, view) = (self.raft.state(), self.gossip.view());
        let of_router = |(node, router): (&NodeId, &mut Router)| {
            // An agent that shuts down announces that first, and then lets its transactions finish.
            let member = view.members.get(node);
            let is_missed = !state.paused
                && member.is_none_or(|it| it.state != MemberState::Left && !self.is_in_contact(it));
            router.missed_ms = if is_missed { router.missed_ms + self.config.round_ms } else { 0 };
            let is_lost = router.missed_ms >= self.config.unready_ms.max(MISSED_MS_MIN);
            let sessions: Vec<_> =
                router.sessions.iter().filter(|one| is_lost || one.is_closed).copied().collect();
            (!sessions.is_empty()).then_some((*node, sessions))
        };
        self.routers.lock().iter_mut().filter_map(of_router).collect()
    }

    /// Whether heartbeats have recently passed in both directions between this node and the member.
    fn is_in_contact(&self, member: &MemberView) -> bool {
        let is_recent = |age_ms| age_ms <= self.config.reachable_age_ms;
        member.heartbeat_age_ms.is_some_and(is_recent)
            && member.reported_age_ms(self.me).is_none_or(is_recent)
    }

    /// Terminates the sessions that can be terminated now, and stops tracking those that no longer exist.
    async fn end(&self, node: NodeId, sessions: &[Session]) -> Result<()> {
        let client = self.replication.shared_sql().await?;
        let age_s =
            |one: &Session| one.age_ms as f64 / 1000.0 + one.reported.elapsed().as_secs_f64();
        let (pids, ages, closed): (Vec<_>, Vec<_>, Vec<_>) =
            sessions.iter().map(|one| (i64::from(one.pid), age_s(one), one.is_closed)).collect();
        let rows =
            client.query_again(include_str!("terminate.sql"), &[&pids, &ages, &closed]).await?;
        let mut ended = 0;
        for (session, row) in sessions.iter().zip(rows) {
            let (is_there, is_ended): (bool, bool) = (row.get(0), row.get(1));
            ended += usize::from(is_ended);
            if is_ended || !is_there {
                self.routers.lock().entry(node).or_default().sessions.remove(session);
            }
        }
        if ended > 0 {
            let me = self.me;
            self.failover.note(format!(
                "terminated sessions that node {node} had abandoned on node {me}: {ended}"
            ));
        }
        Ok(())
    }
}
