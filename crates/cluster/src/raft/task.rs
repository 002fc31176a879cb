//! Monitors the leader, starts snapshots and updates the Raft metrics.
//!
//! In openraft 0.9, a leader that has lost its majority continues to send heartbeats. Each one renews the leader lease
//! on the followers that it still reaches, so they never start an election (openraft issue 2080). A leader with a
//! stalled disk also remains leader although nothing can be committed. In both cases this task suspends the heartbeats,
//! so that the leases expire and the nodes that can form a majority elect a new leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use openraft::{LogId, ServerState};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::{RaftNode, Shared};
use crate::runtime::tasks::Shutdown;
use crate::runtime::tick;

/// Monitors this node's Raft role.
pub struct Task {
    shared: Arc<Shared>,
    /// The interval between a leader's heartbeats.
    heartbeat: Duration,
    term: Gauge<u64, AtomicU64>,
    leads: Gauge<u64, AtomicU64>,
    last_index: Gauge<u64, AtomicU64>,
    applied_index: Gauge<u64, AtomicU64>,
    silenced: Counter,
    stop: StopOnDrop,
}

impl Task {
    pub(super) fn new(shared: Arc<Shared>, registry: &mut Registry) -> Self {
        let stop = StopOnDrop(Some(shared.raft.clone()));
        let heartbeat = Duration::from_millis(shared.config.heartbeat_ms);
        let task = Self {
            shared,
            heartbeat,
            term: Gauge::default(),
            leads: Gauge::default(),
            last_index: Gauge::default(),
            applied_index: Gauge::default(),
            silenced: Counter::default(),
            stop,
        };
        for (name, help, gauge) in [
            ("synapsedb_raft_term", "The current term", &task.term),
            ("synapsedb_raft_leader", "1 when this node leads with a majority", &task.leads),
            ("synapsedb_raft_last_index", "The index of the last log entry", &task.last_index),
            ("synapsedb_raft_applied_index", "The last applied index", &task.applied_index),
        ] {
            registry.register(name, help, gauge.clone());
        }
        registry.register(
            "synapsedb_raft_silenced",
            "How often this node, leading without a majority or with a stalled disk, was silenced",
            task.silenced.clone(),
        );
        task
    }

    /// Monitors Raft until `stop`, then shuts it down.
    ///
    /// # Errors
    /// Raft has stopped because its file cannot be read or written.
    pub async fn run(mut self, stop: Shutdown) -> Result<()> {
        let period = (self.heartbeat / 2).max(Duration::from_millis(1));
        let (mut leading_since, mut leads_others) = (None, false);
        let mut heard = Instant::now();
        let until = stop.child_token();
        let _until = until.clone().drop_guard();
        let decisions = super::decision_queue::run(self.shared.clone());
        tokio::spawn(until.clone().run_until_cancelled_owned(decisions));
        let elections = super::election::run(self.shared.clone());
        tokio::spawn(until.clone().run_until_cancelled_owned(elections));
        tokio::spawn(super::voters::follow(self.shared.clone(), until));
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = tick::rest(if leads_others { period } else { period * 4 }) => {}
            }
            if let Err(fatal) = self.shared.raft.metrics().borrow().running_state.clone() {
                return Err(anyhow!("Raft has stopped: {fatal}"));
            }
            leads_others = self.guard(&mut leading_since);
            self.be_heard(&mut heard).await;
            self.compact().await;
            self.shared.observe_leader();
            self.measure();
        }
        // This panics only if Raft's own task has panicked, in which case nothing is left to stop.
        if let Some(raft) = self.stop.0.take() {
            let _ = raft.shutdown().await;
        }
        Ok(())
    }

    /// Suspends or resumes the heartbeats of a leader. Returns whether this node leads other members.
    fn guard(&self, leading_since: &mut Option<Instant>) -> bool {
        let (leads, alone, ack_age) = {
            let metrics = self.shared.raft.metrics();
            let metrics = metrics.borrow();
            let alone = metrics.membership_config.voter_ids().count() == 1;
            (metrics.state == ServerState::Leader, alone, metrics.millis_since_quorum_ack)
        };
        if !leads {
            *leading_since = None;
            self.set_silenced(None);
            return false;
        }
        let since = leading_since.get_or_insert_with(Instant::now);
        let timing = self.shared.timing();
        let patience = Duration::from_millis(2 * timing.confirmation_ms());
        let stall_ms = self.shared.config.disk_stall_ms.max(6 * timing.write_delay_ms);
        // Before the first acknowledgment in a term, measure from the start of the term.
        let unconfirmed = ack_age.map_or_else(|| since.elapsed(), Duration::from_millis);
        let stalled = self.shared.store.writing_for().unwrap_or_default();
        if !alone && unconfirmed > patience {
            self.set_silenced(Some("no majority has confirmed it"));
        } else if stalled > Duration::from_millis(stall_ms) {
            self.set_silenced(Some("its disk is stalled"));
        } else if !alone && self.shared.election.declines.load(Ordering::Relaxed) {
            self.set_silenced(Some("its disk is slower than those of a majority"));
        } else if unconfirmed < patience / 2 {
            // The majority or the disk has recovered before another leader was elected, so continue as leader.
            self.set_silenced(None);
        }
        !alone
    }

    /// Sends a heartbeat if one is due.
    async fn be_heard(&self, heard: &mut Instant) {
        let leads = self.shared.raft.metrics().borrow().state == ServerState::Leader;
        // The loop runs twice per heartbeat interval, with some jitter.
        let due = heard.elapsed() > self.heartbeat * 3 / 4;
        if due && leads && !self.shared.silenced.load(Ordering::Relaxed) {
            *heard = Instant::now();
            // An error means that Raft has stopped, which the next iteration detects.
            let _ = self.shared.raft.trigger().heartbeat().await;
        }
    }

    /// Starts a snapshot when one is due. A snapshot contains the whole decision log, so the interval grows with the
    /// log, and the cost per entry stays constant.
    async fn compact(&self) {
        let retained = self.shared.decisions.borrow().retained() as u64;
        let entries = {
            let metrics = self.shared.raft.metrics();
            let metrics = metrics.borrow();
            let count = |last: Option<LogId<u64>>| last.map_or(0, |last| last.index + 1);
            count(metrics.last_applied).saturating_sub(count(metrics.snapshot))
        };
        if entries >= self.shared.config.snapshot_entries.max(retained / 2).max(1) {
            // Raft ignores this while it builds a snapshot. An error means that Raft has stopped.
            let _ = self.shared.raft.trigger().snapshot().await;
        }
    }

    fn set_silenced(&self, reason: Option<&str>) {
        let was = self.shared.silenced.swap(reason.is_some(), Ordering::Relaxed);
        if was == reason.is_some() {
            return;
        }
        self.shared.raft.runtime_config().heartbeat(reason.is_none());
        match reason {
            Some(reason) => {
                self.silenced.inc();
                tracing::warn!(
                    "this leader suspended its heartbeats so that the other nodes can elect a new leader: {reason}"
                );
            }
            None => tracing::info!("this node no longer suspends its heartbeats"),
        }
    }

    fn measure(&self) {
        let metrics = self.shared.raft.metrics();
        let metrics = metrics.borrow();
        self.term.set(metrics.current_term);
        self.last_index.set(metrics.last_log_index.unwrap_or(0));
        self.applied_index.set(metrics.last_applied.map_or(0, |applied| applied.index));
        drop(metrics);
        self.leads.set(u64::from(self.shared.leads()));
    }
}

/// Stops Raft when the task ends, even if the task is dropped.
struct StopOnDrop(Option<RaftNode>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        if let Some(raft) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move { raft.shutdown().await });
        }
    }
}
