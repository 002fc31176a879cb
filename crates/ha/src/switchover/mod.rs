//! Switchover: a planned primary change, during which writes pause briefly and no client receives an error.
//!
//! **Runs on:** every node; the node that receives the request coordinates. **Invariant:** before the new primary
//! accepts a write, everything written to the old primary through the endpoints is visible on it, and those writes have
//! stopped.
//!
//! The routers hold new writes ([`HoldRequest`]), writes in progress and prepared transactions finish, the new
//! primary catches up, and the cluster commits the change. An attempt that takes too long is canceled, and writes
//! resume on the old primary.

mod api;
mod automatic;
mod catch_up;
mod idle;
mod links;
mod maintenance;
mod patroni;
mod pause;
mod prepared;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::gossip::{MemberState, View};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::{gossip, peers, raft};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::state::{Command, Outcome};
use synapsedb_core::switchover::Reason;
use synapsedb_replication as replication;
use synapsedb_router as router;
use utoipa::OpenApi as _;

use crate::dependencies::Dependencies;
use crate::failover;
pub use pause::Handle;
use prepared::PreparedTransactions;

/// The service that makes an agent hold its clients' writes.
const HOLD: &str = "switchover.hold";
/// The maximum time for which writes are held.
const HELD_FOR: Duration = Duration::from_millis(500);
/// How much of that time transactions have to finish, and how often they are counted.
const ENDED_WITHIN: Duration = Duration::from_millis(200);
const LOOKED_EVERY: Duration = Duration::from_millis(3);
/// The timeout for committing the change. Writes that resumed before the outcome is known would go to the old primary.
const AGREED_WITHIN: Duration = Duration::from_secs(10);
/// The timeout for another agent's response.
const ANSWERED_WITHIN: Duration = Duration::from_millis(150);
/// The delay between attempts, during which writes continue.
const PAUSE: Duration = Duration::from_millis(500);
/// The waits above double after every second attempt, up to this factor: commits that wait for a quorum one after the
/// other need longer than the first attempts allow.
const PATIENCE_MAX: u32 = 4;
/// How long a switchover waits for the new primary to accept writes.
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The total time for all attempts.
const TRIED_FOR: Duration = Duration::from_secs(15);
/// How many syncs of the primary's disk, each with a round trip, extend [`ENDED_WITHIN`] and [`HELD_FOR`].
const STEPS_TO_END: u32 = 8;
const STEPS_TO_HOLD: u32 = 14;
/// Longer sync times do not extend the pause further.
const SYNC_TIME_MAX: Duration = Duration::from_secs(3);

/// Asks an agent to hold new writes for some time, or to release them. The agent responds with the number of
/// transactions that its clients have open on the primary.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct HoldRequest {
    /// Unique to each attempt, so that a delayed request of an earlier attempt has no effect.
    holder: u64,
    primary: NodeId,
    /// 0 releases the writes.
    for_ms: u64,
    /// Only counts the open transactions.
    looks: bool,
    /// The agent must know the primary of this epoch before it releases the writes.
    #[serde(default)]
    epoch: u64,
    /// The same for the version of the shard map.
    #[serde(default)]
    shard_version: u64,
    /// The database of that map.
    #[serde(default)]
    database: DatabaseId,
    /// Also holds open transactions before they depend on the shard map, and counts only those that already do.
    #[serde(default)]
    moves_shards: bool,
}

/// The parameters of a switchover.
#[derive(Clone, Copy, Debug, Default)]
struct SwitchoverRequest {
    /// The primary to replace; by default, the current primary.
    from: Option<NodeId>,
    /// The new primary; by default, the node with the best rank.
    to: Option<NodeId>,
    /// Proceeds even if transactions do not finish in time; they are rolled back.
    force: bool,
    /// The reason for an automatic switchover, which respects a pause of failover and starts a cooldown.
    reason: Option<Reason>,
}

impl SwitchoverRequest {
    fn command(&self, node: NodeId, expected: Epoch) -> Command {
        match self.reason.is_some() {
            true => Command::SwitchPrimary { node, expected, at: failover::wall_clock() },
            false => Command::SetPrimary { node, expected },
        }
    }
}

/// The result of a completed switchover.
#[derive(Clone, Copy, Debug)]
struct SwitchoverSummary {
    from: Option<NodeId>,
    to: NodeId,
    /// How long writes have waited.
    waited: Duration,
    /// False if they are still waiting.
    accepts_writes: bool,
}

/// Why a switchover did not take place.
#[derive(Debug, thiserror::Error)]
enum SwitchoverError {
    /// The request is invalid as specified.
    #[error("{0}. Nothing was changed")]
    Refused(String),
    /// The switchover failed, but a later attempt may succeed.
    #[error("{0}. The primary is unchanged")]
    Failed(String),
}

/// Queries and changes the primary.
#[derive(Clone)]
struct Switchover {
    me: NodeId,
    http_scheme: &'static str,
    peers: peers::Handle,
    gossip: gossip::Handle,
    raft: raft::Handle,
    replication: replication::Handle,
    databases: replication::databases::Handle,
    failover: failover::Handle,
    router: router::Handle,
}

/// Creates the component.
pub fn new(dependencies: Dependencies<'_>) -> Component<Handle> {
    let Dependencies { cluster, replication, failover, router, databases } = dependencies;
    let ClusterHandles { identity, peers, gossip, raft, .. } = cluster;
    let me = identity.node;
    let switchover = Switchover {
        me,
        http_scheme: synapsedb_cluster::tls::http_scheme(cluster.tls.is_required()),
        peers: peers.clone(),
        gossip: gossip.clone(),
        raft: raft.clone(),
        replication: replication.clone(),
        databases: databases.clone(),
        failover: failover.clone(),
        router: router.clone(),
    };
    let shared = Arc::new(switchover.clone());
    peers.serve_json(HOLD, &shared, async |this, _, hold| Ok(this.hold_here(&hold).await));
    peers.serve_json(maintenance::WORKING, &shared, async |this, _, node| {
        Ok(this.router.working_at(node).await)
    });
    peers.serve_json(prepared::SERVICE, &shared, async |this, _, ()| {
        this.prepared_here().await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(links::SERVICE, &shared, async |this, _, limit| {
        this.drain_links_here(limit).await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(catch_up::SERVICE, &shared, async |this, _, limit| {
        this.replication.visible_positions(limit).await.map_err(|error| format!("{error:#}"))
    });
    idle::serve(&shared);
    let routes = api::routes(switchover.clone())
        .merge(maintenance::routes(switchover.clone()))
        .merge(patroni::routes(switchover));
    let document = api::Document::openapi()
        .merge_from(maintenance::Document::openapi())
        .merge_from(patroni::Document::openapi());
    Component::new(Handle::new(shared.clone()))
        .with_loop("automatic switchover", automatic::run(shared.clone()))
        .with_routes(Port::Raft, routes, document)
        .with_warnings("maintenance", move || shared.warnings())
}

impl Switchover {
    async fn hold_here(&self, hold: &HoldRequest) -> u64 {
        let mut state = self.raft.watch();
        let knows = state.wait_for(|state| {
            state.epoch.0 >= hold.epoch
                && state
                    .shards_in(hold.database)
                    .is_none_or(|map| map.version >= hold.shard_version)
        });
        // An agent that does not learn of the change releases the writes when the hold expires.
        if !matches!(tokio::time::timeout(AGREED_WITHIN, knows).await, Ok(Ok(_))) {
            return 0;
        }
        match (hold.looks, hold.for_ms) {
            (true, _) => {}
            (false, 0) => {
                // The workers look up the current target of writes.
                let open = self.router.writing_at(hold.primary).await;
                self.router.let_writes_go(hold.holder);
                return open;
            }
            (false, ms) if hold.moves_shards => {
                self.router.hold_shard_users(hold.holder, Duration::from_millis(ms))
            }
            (false, ms) => self.router.hold_writes(hold.holder, Duration::from_millis(ms)),
        }
        if hold.moves_shards {
            return self.router.shard_users(hold.database).await;
        }
        let (state, mut open) = (self.raft.state(), 0);
        for node in state.all_owners().into_iter().chain([hold.primary]) {
            open += self.router.writing_at(node).await;
        }
        open
    }

    /// Sends the request to all live agents. Returns the number of open transactions; fails if an agent does not
    /// respond.
    async fn hold(&self, hold: HoldRequest) -> Result<u64> {
        let lets_go = hold.for_ms == 0 && !hold.looks;
        let patience = Duration::from_millis(hold.for_ms).div_duration_f64(HELD_FOR);
        let within = match lets_go {
            true => AGREED_WITHIN,
            false => ANSWERED_WITHIN.mul_f64(patience.clamp(1.0, f64::from(PATIENCE_MAX))),
        };
        let (own, others) =
            tokio::join!(self.hold_here(&hold), self.count_at_others(HOLD, &hold, within));
        Ok(own + others?)
    }

    /// The sum of the counts that the other live agents return.
    async fn count_at_others(
        &self,
        service: &'static str,
        question: &(impl Serialize + Sync),
        within: Duration,
    ) -> Result<u64> {
        let view = self.gossip.view();
        // A node that is only suspected might still serve clients.
        let others = self.peers.others().into_iter().filter(|node| view.may_be_running(*node));
        let asked = others.map(|node| self.peers.call_json::<u64>(node, service, question, within));
        join_all(asked).await.into_iter().sum()
    }

    /// Releases the writes in the background. Each agent does so as soon as it knows the epoch.
    fn let_go(&self, hold: HoldRequest, epoch: u64) {
        let this = self.clone();
        tokio::spawn(async move {
            // An agent that misses the request releases the writes automatically.
            let _ = this.hold(HoldRequest { for_ms: 0, looks: false, epoch, ..hold }).await;
        });
    }

    /// Makes another node the primary.
    async fn switch(
        &self,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverSummary, SwitchoverError> {
        let (begun, mut attempts) = (Instant::now(), 0);
        loop {
            let patience = 2_u32.saturating_pow(attempts / 2).min(PATIENCE_MAX);
            attempts += 1;
            let state = self.raft.state();
            let (from, to) = self.chosen(&request)?;
            let is_running =
                |from| !state.paused || lag_ms(&self.gossip.view(), from, self.me).is_some();
            let tried = match from {
                Some(from) if is_running(from) => {
                    self.try_once(from, to, &request, patience).await.map(Some)
                }
                // A failed node stays the primary while failover is paused. It may only appear to have failed.
                Some(node) if !request.force => match self.prepared_at(node).await {
                    Ok(count @ 1..) => Err(PreparedTransactions { node, count }.into()),
                    Ok(0) | Err(_) => Ok(None),
                },
                Some(_) | None => Ok(None),
            };
            let held = match tried {
                Ok(held) => held,
                Err(error) if begun.elapsed() > TRIED_FOR => {
                    return Err(SwitchoverError::Failed(format!("{error:#}")));
                }
                Err(error) => {
                    tracing::debug!("could not switch over yet: {error:#}");
                    tokio::time::sleep(PAUSE * patience).await;
                    continue;
                }
            };
            let done = self.raft.propose(request.command(to, state.epoch)).await;
            if let (Some((hold, _)), Ok(outcome)) = (held, &done) {
                let changed = u64::from(*outcome == Outcome::Applied);
                self.let_go(hold, state.epoch.0 + changed);
            }
            return match done {
                Ok(Outcome::Applied | Outcome::Unchanged) => {
                    let accepts_writes = self.await_takeover(Epoch(state.epoch.0 + 1)).await;
                    let waited = held.map_or(Duration::ZERO, |(_, since)| since.elapsed());
                    tracing::info!(primary = %to, ms = waited.as_millis(), "switchover completed");
                    self.failover
                        .note(format!("node {to} became the primary through a switchover"));
                    Ok(SwitchoverSummary { from, to, waited, accepts_writes })
                }
                Ok(Outcome::Refused(refusal)) => Err(SwitchoverError::Failed(refusal.to_string())),
                Err(error) => Err(SwitchoverError::Failed(error.to_string())),
            };
        }
    }

    /// Waits until the new primary accepts writes, which ends the pause. Returns false after a timeout.
    async fn await_takeover(&self, epoch: Epoch) -> bool {
        let taken_over = async {
            while !self.replication.is_taken_over(epoch) {
                tokio::time::sleep(LOOKED_EVERY).await;
            }
        };
        tokio::time::timeout(TAKEOVER_WAIT_MAX, taken_over).await.is_ok()
    }

    /// Holds writes until the new primary may accept them. Returns the hold and its start time; releases it on failure.
    async fn try_once(
        &self,
        from: NodeId,
        to: NodeId,
        request: &SwitchoverRequest,
        patience: u32,
    ) -> Result<(HoldRequest, Instant)> {
        let (ended_within, held_for) = self.time_limits(from, patience);
        self.prepare_catch_up(from, held_for).await?;
        let (begun, force) = (Instant::now(), request.force);
        let for_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (holder, primary) = (rand::random(), from);
        let hold = HoldRequest {
            holder,
            primary,
            for_ms: for_ms(held_for),
            looks: false,
            epoch: 0,
            shard_version: 0,
            database: DatabaseId::MAIN,
            moves_shards: false,
        };
        let settled = async {
            tokio::select! {
                ended = self.await_transactions(hold, force, begun + ended_within) => ended?,
                never = self.roll_back_idle(from), if request.reason == Some(Reason::SlowDisk) => never?,
            }
            let left = || held_for.saturating_sub(begun.elapsed());
            if !force {
                self.drain_links(from, to, left()).await?;
            }
            self.catch_up(from, to, begun + held_for).await?;
            if let Some(reason) = self.data_defect(to, force) {
                bail!(reason);
            }
            self.hold(HoldRequest { for_ms: for_ms(AGREED_WITHIN), ..hold }).await?;
            // If the first hold expired on any agent before the second began, a write may have occurred.
            match left().is_zero() {
                true => Err(anyhow!("node {to} did not catch up in time")),
                false => Ok(()),
            }
        };
        match settled.await {
            Ok(()) => Ok((hold, begun)),
            Err(error) => {
                self.let_go(hold, 0);
                Err(error)
            }
        }
    }

    /// Holds new transactions, and waits for the open and the prepared ones.
    async fn await_transactions(
        &self,
        hold: HoldRequest,
        force: bool,
        deadline: Instant,
    ) -> Result<()> {
        let from = hold.primary;
        let mut open = self.hold(hold).await?;
        while open > 0 && Instant::now() < deadline {
            tokio::time::sleep(LOOKED_EVERY).await;
            open = self.hold(HoldRequest { looks: true, ..hold }).await?;
        }
        if open > 0 && !force {
            bail!(
                "{open} transactions on node {from} did not finish (see `show clients` in database \
                 synapsedb_admin); --force rolls them back"
            );
        }
        while !force && let count @ 1.. = self.prepared_at(from).await? {
            if Instant::now() >= deadline {
                bail!(PreparedTransactions { node: from, count });
            }
            tokio::time::sleep(LOOKED_EVERY).await;
        }
        Ok(())
    }

    /// The median sync time of a node's disks; zero if it reports none.
    fn sync_time(&self, node: NodeId) -> Duration {
        let view = self.gossip.view();
        let disk = view.members.get(&node).and_then(|member| member.facts.as_ref()?.disk);
        Duration::from_millis(disk.map_or(0, |disk| disk.median_ms)).min(SYNC_TIME_MAX)
    }

    /// How long an attempt waits for open transactions, and how long it holds new ones.
    fn time_limits(&self, primary: NodeId, factor: u32) -> (Duration, Duration) {
        let step = self.sync_time(primary) + self.peers.network_delay();
        (ENDED_WITHIN * factor + step * STEPS_TO_END, HELD_FOR * factor + step * STEPS_TO_HOLD)
    }

    /// Why a node's data is unfit for a primary. `force` overrides a gap only if no complete node is running.
    fn data_defect(&self, node: NodeId, force: bool) -> Option<String> {
        let (state, view) = (self.raft.state(), self.gossip.view());
        let Some((_, gap)) = state.gaps.of(node).next() else {
            let (_, suspicion) = state.suspects.of(node).next().filter(|_| !force)?;
            let cause = &suspicion.cause;
            return Some(format!("node {node} is suspect: {cause} (see synapsedb status)"));
        };
        let is_better =
            |other| state.gaps.is_complete(other) && lag_ms(&view, other, self.me).is_some();
        (!force || state.active_nodes().any(is_better))
            .then(|| format!("node {node} is incomplete: {} (see synapsedb status)", gap.cause))
    }

    /// The current primary and its successor.
    fn chosen(
        &self,
        request: &SwitchoverRequest,
    ) -> Result<(Option<NodeId>, NodeId), SwitchoverError> {
        let (state, view) = (self.raft.state(), self.gossip.view());
        let refused = |text: String| Err(SwitchoverError::Refused(text));
        if request.reason.is_some() && state.paused {
            return refused("failover is paused".to_owned());
        }
        if let Some(from) = request.from
            && state.primary != Some(from)
        {
            return refused(match state.primary {
                Some(primary) => {
                    format!("node {from} is not the primary; the primary is node {primary}")
                }
                None => format!("node {from} is not the primary; the cluster has no primary"),
            });
        }
        let fit: BTreeMap<u64, NodeId> = state
            .active_nodes()
            .filter(|node| state.primary != Some(*node) && !state.maintenance.contains_key(node))
            .filter_map(|node| {
                Some((lag_ms(&view, node, self.me)? << 16 | u64::from(node.get()), node))
            })
            .collect();
        match request.to {
            Some(to) if state.primary == Some(to) => {
                refused(format!("node {to} is already the primary"))
            }
            Some(to) if state.active(to).is_none() => {
                refused(format!("the cluster has no active node {to}"))
            }
            Some(to) if !fit.values().any(|node| *node == to) => {
                refused(format!("node {to} is not ready to accept writes (see synapsedb status)"))
            }
            wanted => {
                let rank = |node: &NodeId| (state.soundness(*node), self.failover.rank(*node));
                let best = || fit.into_values().min_by_key(rank);
                let Some(to) = wanted.or_else(best) else {
                    return refused("no other node is ready to accept writes".to_owned());
                };
                self.data_defect(to, request.force).map_or(Ok((state.primary, to)), refused)
            }
        }
    }
}

/// The replication lag of a node that can accept writes.
fn lag_ms(view: &View, node: NodeId, me: NodeId) -> Option<u64> {
    let member = view.members.get(&node)?;
    let facts = member.facts.as_ref()?;
    let lives = node == me || member.state == MemberState::Alive;
    (lives && facts.takes_writes()).then_some(facts.lag_ms)
}
