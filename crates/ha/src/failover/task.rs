//! The two loops: registering this node, and, on the leader, appointing the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, anyhow, bail};
use synapsedb_cluster::gossip::View;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::backoff::Backoff;
use synapsedb_core::failover::{
    Agent, Decision, Facts, NodeFacts, decide, has_slow_disk, is_candidate, rank,
};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, Command, Outcome, Refusal};
use synapsedb_core::switchover::Planner;
use synapsedb_core::time::Timestamp;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::facts::{Observer, is_reachable};
use super::metrics::Metrics;
use super::{Config, Environment, Successors, api, registration};

/// A committed registration is checked again if it has not become visible here within this time.
const VISIBLE_WITHIN: Duration = Duration::from_secs(1);

/// For how many periods of `settle_ms` a leader that has just started waits for a primary that is starting too.
const STARTUP_PERIODS: u64 = 8;

/// The running component.
pub struct Task {
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) environment: Environment,
    pub(super) metrics: Metrics,
    pub(super) status: watch::Sender<api::Status>,
    pub(super) successors: watch::Sender<Successors>,
}

impl Task {
    /// Registers this node and monitors the primary, until `stop`.
    ///
    /// # Errors
    /// The cluster refuses this node: its data was wiped, is an old copy or belongs to another node, or it was removed.
    /// Nothing has changed, and the error includes a hint.
    pub async fn run(self, stop: Shutdown) -> Result<()> {
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            refused = self.register() => refused,
            () = self.watch_over() => Ok(()),
        }
    }

    /// Keeps this node's registration up to date. Returns only if the registration is refused.
    async fn register(&self) -> Result<()> {
        let mut state = self.environment.state.clone();
        let mut registration = self.environment.registration.clone();
        let mut backoff = Backoff::new(self.config.backoff());
        loop {
            let state_now = state.borrow_and_update().clone();
            let due =
                registration::due(&state_now, &self.identity, &registration.borrow_and_update());
            self.told(|status| status.registered = due.is_none());
            let Some(command) = due else {
                tokio::select! {
                    () = changed(&mut state) => {}
                    () = changed(&mut registration) => {}
                }
                continue;
            };
            match self.propose(command).await {
                Ok(Outcome::Applied | Outcome::Unchanged) => {
                    backoff.succeeded();
                    self.told(|status| status.registration_error = None);
                    // The response may arrive before this node has applied the command.
                    let _ = timeout(VISIBLE_WITHIN, changed(&mut state)).await;
                }
                Ok(Outcome::Refused(refusal)) => return self.refused(&refusal),
                Err(error) => {
                    self.metrics.registration_failures.inc();
                    let wait_ms = backoff.failed(rand::random());
                    if backoff.failures().is_power_of_two() {
                        tracing::warn!("failover: this node is not registered yet: {error}");
                    }
                    self.told(|status| status.registration_error = Some(format!("{error:#}")));
                    sleep(Duration::from_millis(wait_ms)).await;
                }
            }
        }
    }

    fn refused(&self, refusal: &Refusal) -> Result<()> {
        let text = refusal.to_string();
        self.told(|status| status.registration_error = Some(text.clone()));
        bail!("failover: the cluster refuses to register node {}: {text}", self.identity.node)
    }

    /// Evaluates the cluster periodically, and acts on the result while this node is the leader.
    async fn watch_over(&self) {
        let started = Instant::now();
        let (mut observer, mut planner) = (Observer::default(), Planner::default());
        let pause = Duration::from_millis(self.config.round_ms.max(1));
        loop {
            let now_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.round(&mut observer, &mut planner, now_ms).await;
            tick::rest(pause).await;
        }
    }

    async fn round(&self, observer: &mut Observer, planner: &mut Planner, now_ms: u64) {
        let state = self.environment.state.borrow().clone();
        let view = self.environment.view.borrow().clone();
        // Followers observe too, so that the next leader knows how long each condition has lasted.
        let age = self.config.reachable_age_ms;
        let mut nodes = observer.look(&state, &view, self.identity.node, age, now_ms);
        observer.take_news().into_iter().for_each(|news| self.environment.history.note(news));
        self.show(state.primary, state.epoch.0);
        for (node, facts) in &mut nodes {
            facts.lag_ms = facts.lag_ms.max((self.environment.lag_ms)(*node));
        }
        let facts =
            Facts { state: &state, nodes: &nodes, changed_ms: observer.changed_ms(), now_ms };
        self.evaluate_disk(&facts);
        self.evaluate_successors(&facts, planner);
        if !(self.environment.is_leader)() {
            // One node starts an election: if the lost primary was also the leader, failover needs a new leader.
            let first = nodes.iter().find(|(_, facts)| facts.reachable).map(|(node, _)| *node);
            let primary = state.primary.and_then(|primary| nodes.get(&primary));
            if first == Some(self.identity.node)
                && primary.is_some_and(|primary| !primary.reachable)
            {
                (self.environment.stand)();
            }
            return self.decided(false, false);
        }
        if self.awaits_startup(&state, &view, &nodes, observer, now_ms) {
            return self.decided(true, false);
        }
        // An isolated leader loses its peers one by one, perhaps the primary first. A proposal made then would stay in
        // its log and might take effect when it reconnects. The wait is bounded, because heartbeats may be rare.
        let is_just_missed = state
            .primary
            .and_then(|primary| nodes.get(&primary))
            .is_some_and(|facts| !facts.reachable && now_ms - facts.since_ms < age);
        let me = self.identity.node;
        if is_just_missed && !is_reachable(me, &state, &view, me, age / 2) {
            return self.decided(true, false);
        }
        match decide(&facts, &self.config.core()) {
            Decision::Keep => {
                self.decided(true, false);
                let failed = synapsedb_core::failover::failed_owner(&facts, &self.config.core());
                if let Some(owner) = failed.filter(|_| is_reachable(me, &state, &view, me, age / 2))
                {
                    self.evict(owner, state.shards.version).await;
                }
            }
            Decision::NobodyEligible => self.decided(true, true),
            Decision::Appoint(node) => {
                self.decided(true, false);
                let before = state.primary;
                self.environment.history.note(why(
                    node,
                    before,
                    before.and_then(|node| nodes.get(&node)),
                ));
                self.appoint(node, before, Command::SetPrimary { node, expected: state.epoch })
                    .await;
            }
        }
    }

    fn evaluate_disk(&self, facts: &Facts<'_>) {
        let me = self.identity.node;
        let is_slow = has_slow_disk(facts, &self.config.core(), me);
        let sync_ms = self.environment.disk.borrow().median_ms;
        // Every Raft commit waits for the leader's disk, including those of a switchover.
        (self.environment.decline_leadership)(is_slow);
        if is_slow != self.status.borrow().slow_disk {
            let message = match is_slow {
                true => format!("node {me} has a slow disk: a sync takes {sync_ms} ms"),
                false => {
                    format!("the disk of node {me} is no longer slower than those of a majority")
                }
            };
            tracing::info!("failover: {message}");
            self.environment.history.note(message);
        }
        self.metrics.slow_disk.set(i64::from(is_slow));
        self.metrics.disk_sync_seconds.set(Duration::from_millis(sync_ms).as_secs_f64());
        self.told(|status| (status.slow_disk, status.disk_sync_ms) = (is_slow, sync_ms));
    }

    fn evaluate_successors(&self, facts: &Facts<'_>, planner: &mut Planner) {
        let (config, now) = (self.config.switchover(), wall_clock());
        let ranks =
            facts.state.active_nodes().map(|node| (node, rank(facts, &config.failover, node)));
        let plan = planner.step(facts, now, &config).filter(|_| (self.environment.is_leader)());
        let includes_this_node = is_candidate(facts, self.identity.node);
        let latest = Successors { ranks: ranks.collect(), includes_this_node, plan };
        self.successors.send_if_modified(|known| std::mem::replace(known, latest) != *known);
        let cooldown = facts.state.switchover_cooldown;
        let remaining_ms =
            cooldown.map_or(0, |cooldown| cooldown.remaining_ms(now, config.cooldown_ms));
        self.told(|status| status.switchover_cooldown_ms = remaining_ms);
    }

    /// Whether this agent has started too recently to replace the primary.
    fn awaits_startup(
        &self,
        state: &ClusterState,
        view: &View,
        nodes: &BTreeMap<NodeId, NodeFacts>,
        observer: &Observer,
        now_ms: u64,
    ) -> bool {
        let is_heard = |node: NodeId| {
            let member = view.members.get(&node);
            node == self.identity.node || member.is_some_and(|member| member.facts.is_some())
        };
        let knows_all = state.active_nodes().all(is_heard);
        // A restart of the whole cluster keeps its primary, and with it the unlogged rows and the sequence positions.
        let is_starting = |primary| {
            observer.may_be_starting(primary)
                && nodes.get(&primary).is_some_and(|facts| facts.agent == Agent::Alive)
                && now_ms / STARTUP_PERIODS < self.config.settle_ms
        };
        let is_early = now_ms < self.config.settle_ms && !knows_all;
        state.primary.is_some_and(|primary| is_early || is_heard(primary) && is_starting(primary))
    }

    async fn evict(&self, owner: NodeId, expected: u64) {
        let change = synapsedb_core::shard::Change::Evict(owner);
        if let Ok(Outcome::Applied) = self.propose(Command::Shards { expected, change }).await {
            let news = format!("node {owner} has failed, and the primary takes over its shards");
            tracing::info!("failover: {news}");
            self.environment.history.note(news);
        }
    }

    async fn appoint(&self, node: NodeId, before: Option<NodeId>, command: Command) {
        let failure = match self.propose(command).await {
            Ok(Outcome::Applied) => {
                tracing::info!(
                    primary = node.get(),
                    before = before.map(NodeId::get),
                    "failover: the primary changed"
                );
                self.metrics.appointments.inc();
                self.told(|status| {
                    status.appointments += 1;
                    status.appointment_error = None;
                });
                return;
            }
            Ok(Outcome::Unchanged) => return,
            Ok(Outcome::Refused(refusal)) => refusal.to_string(),
            Err(error) => format!("{error:#}"),
        };
        self.metrics.appointment_failures.inc();
        tracing::warn!(primary = node.get(), "failover: could not change the primary: {failure}");
        self.told(|status| status.appointment_error = Some(failure));
    }

    async fn propose(&self, command: Command) -> Result<Outcome> {
        let patience = Duration::from_millis(self.config.propose_timeout_ms);
        match timeout(patience, (self.environment.propose)(command)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(anyhow!("not committed within {patience:?}")),
        }
    }

    fn show(&self, primary: Option<NodeId>, epoch: u64) {
        self.metrics.primary.set(primary.map_or(0, |node| i64::from(node.get())));
        self.metrics.epoch.set(i64::try_from(epoch).unwrap_or(i64::MAX));
        if let Some(node) = primary
            && self.status.borrow().epoch != epoch
        {
            self.environment.history.note(format!("node {node} is the primary (epoch {epoch})"));
        }
        self.told(|status| {
            status.primary = primary.map(NodeId::get);
            status.epoch = epoch;
        });
    }

    fn decided(&self, deciding: bool, nobody_eligible: bool) {
        if nobody_eligible && !self.status.borrow().nobody_eligible {
            tracing::warn!("failover: a primary is needed, but no node is eligible");
        }
        self.metrics.nobody_eligible.set(i64::from(nobody_eligible));
        self.told(|status| {
            status.deciding = deciding;
            status.nobody_eligible = nobody_eligible;
        });
    }

    fn told(&self, change: impl FnOnce(&mut api::Status)) {
        self.status.send_modify(change);
    }
}

/// The clock of the switchover cooldown.
pub(crate) fn wall_clock() -> Timestamp {
    let unix_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    Timestamp::from_unix_us(i64::try_from(unix_us).unwrap_or(i64::MAX))
}

/// The reason for proposing another primary.
fn why(node: NodeId, before: Option<NodeId>, facts: Option<&NodeFacts>) -> String {
    let Some(before) = before else {
        return format!("node {node} is proposed as the primary: the cluster has no primary");
    };
    let reason = match facts {
        None => "its state is unknown",
        Some(facts) if facts.agent == Agent::Down => "its agent is down",
        Some(facts) if !facts.reachable => "it has lost contact with the majority",
        Some(facts) if facts.has_failed => "it has reported a fault",
        Some(facts) if !facts.takes_writes => {
            "its server does not accept connections, or its clock was set back"
        }
        Some(_) => "it is incomplete, corrupt or drained, or its disk is nearly full",
    };
    format!("node {node} is proposed as the primary to replace node {before}: {reason}")
}

/// Waits for a change, or forever if the sender has been dropped.
pub(super) async fn changed<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
