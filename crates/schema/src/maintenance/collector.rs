//! Collects the commands of this agent's router, and submits them as jobs at a limited rate.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use synapsedb_cluster::maintenance_service::{MaintenanceCommand, MaintenanceService};
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::batch::{Batch, coalesce, fitting};
use super::member::{KIND, Member};

/// The shortest interval between two jobs of one agent.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// While ANALYZE commands keep arriving, the interval doubles up to this limit.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// While this many jobs are unfinished, further commands wait here, so that other kinds of job are not refused.
const UNFINISHED_MAX: usize = 4;
/// How many different commands can wait.
const WAITING_MAX: usize = 10_000;
const POSITION_TIMEOUT: Duration = Duration::from_secs(10);
const POSITION_ATTEMPTS: u32 = 5;

/// The commands that have not been submitted, by the node on which they ran.
#[derive(Default)]
pub(super) struct Collector {
    waiting: Mutex<BTreeMap<NodeId, Vec<MaintenanceCommand>>>,
    arrived: Notify,
}

impl MaintenanceService for Collector {
    fn repeat(&self, origin: NodeId, commands: Vec<MaintenanceCommand>) {
        let mut waiting = self.waiting.lock();
        let waiting = waiting.entry(origin).or_default();
        waiting.extend(commands);
        if waiting.len() > 2 * WAITING_MAX {
            coalesce(waiting);
            let excess = waiting.len().saturating_sub(WAITING_MAX);
            if excess > 0 {
                tracing::warn!(
                    "too many maintenance commands are waiting: {excess} are not repeated on the other nodes"
                );
                waiting.drain(..excess);
            }
        }
        self.arrived.notify_one();
    }
}

impl Collector {
    pub(super) async fn run(&self, member: &Member) {
        let (mut interval, mut submitted) = (INTERVAL_MIN, None::<Instant>);
        loop {
            while self.waiting.lock().is_empty() {
                self.arrived.notified().await;
            }
            has_room(member).await;
            let elapsed = submitted.map_or(Duration::MAX, |submitted| submitted.elapsed());
            if elapsed >= interval || !self.only_analyzes() {
                self.submit_next(member).await;
                let is_burst = elapsed < 2 * INTERVAL_MAX;
                interval = if is_burst { INTERVAL_MAX.min(2 * interval) } else { INTERVAL_MIN };
                submitted = Some(Instant::now());
            }
            sleep(INTERVAL_MIN).await;
        }
    }

    fn only_analyzes(&self) -> bool {
        self.waiting.lock().values().flatten().all(|command| command.tag == "ANALYZE")
    }

    /// Takes the oldest commands of one origin that fit into a job.
    fn take(&self) -> Option<(NodeId, Vec<MaintenanceCommand>)> {
        let mut waiting = self.waiting.lock();
        let (origin, mut commands) = waiting.pop_first()?;
        coalesce(&mut commands);
        let count = fitting(&commands);
        let rest = commands.split_off(count.max(1).min(commands.len()));
        if !rest.is_empty() {
            waiting.insert(origin, rest);
        }
        if count == 0 {
            tracing::warn!("a maintenance command is too long to be repeated on the other nodes");
            return None;
        }
        Some((origin, commands))
    }

    async fn submit_next(&self, member: &Member) {
        let Some((origin, commands)) = self.take() else { return };
        let state = member.cluster.raft.state();
        let nodes: Vec<_> =
            state.present().map(|(node, _)| node).filter(|node| *node != origin).collect();
        if nodes.is_empty() {
            return;
        }
        let batch = Batch { after: position(member, origin).await, commands };
        let id = synapsedb_jobs::new_id();
        while let Err(error) = member.submit(&id, &batch, &nodes).await {
            tracing::debug!("could not submit a maintenance job, retrying: {error:#}");
            sleep(5 * INTERVAL_MIN).await;
        }
    }
}

/// Waits until all agents support jobs, and until the queue has room.
async fn has_room(member: &Member) {
    let (mut state, mut jobs) = (member.cluster.raft.watch(), member.jobs.watch());
    if !member.jobs.is_enabled() {
        tracing::warn!(
            "the other nodes will repeat maintenance commands only after the cluster has reached protocol level 3"
        );
    }
    while !member.jobs.is_enabled() && state.changed().await.is_ok() {}
    let has_room = jobs.wait_for(|jobs| {
        jobs.unfinished().iter().filter(|job| job.definition.kind == KIND).count() < UNFINISHED_MAX
    });
    let _ = has_room.await.map(drop);
}

/// The transactions that are visible on `origin`; none if it has failed.
async fn position(member: &Member, origin: NodeId) -> VersionVector {
    for _ in 0..POSITION_ATTEMPTS {
        match member.replication.position_of(origin, POSITION_TIMEOUT).await {
            Ok(position) => {
                let mut visible = position.applied;
                visible.advance(origin, position.published);
                return visible;
            }
            Err(error) => tracing::debug!("could not get the position of node {origin}: {error}"),
        }
        sleep(INTERVAL_MIN).await;
    }
    VersionVector::new()
}
