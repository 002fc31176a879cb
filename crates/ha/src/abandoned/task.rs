//! Tracks the sessions that the routers have reported, and terminates the abandoned ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_cluster::gossip::MemberState;
use synapsedb_cluster::runtime::tick;
use synapsedb_cluster::{gossip, raft};
use synapsedb_core::ids::NodeId;
use synapsedb_replication as replication;

use super::report::Report;
use crate::failover;

pub(super) struct Task {
    pub(super) config: failover::Config,
    pub(super) me: NodeId,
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
    /// How long the node has been unreachable. Counted in rounds, so that a pause of this agent does not count.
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

    /// The closed sessions, and all sessions of a node that has been unreachable for longer than is tolerated of a
    /// primary.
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
            let has_left =
                view.members.get(node).is_some_and(|member| member.state == MemberState::Left);
            let is_missed = !has_left
                && !state.paused
                && !failover::is_reachable(
                    *node,
                    &state,
                    &view,
                    self.me,
                    self.config.reachable_age_ms,
                );
            router.missed_ms = if is_missed { router.missed_ms + self.config.round_ms } else { 0 };
            let is_lost = is_missed && router.missed_ms >= self.config.unready_ms;
            let sessions: Vec<_> =
                router.sessions.iter().filter(|one| is_lost || one.is_closed).copied().collect();
            (!sessions.is_empty()).then_some((*node, sessions))
        };
        self.routers.lock().iter_mut().filter_map(of_router).collect()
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
