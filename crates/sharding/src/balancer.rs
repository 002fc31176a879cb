//! On the primary, moves shards on request, and spreads them whenever the set of suitable nodes changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::placement::{Assignment, Phase};
use synapsedb_core::shard::{Change, ShardSet, Transfer, balance};
use synapsedb_core::state::ClusterState;
use synapsedb_ha::switchover;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::agent::{ATTEMPT, Agent, BACKOFF_MAX};
use crate::{catalog, report};

/// Takes a [`Request`], and returns a [`Summary`].
const MOVE: &str = "shards.move";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// An operation for the balancer to perform.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Request {
    Move(ShardSet, NodeId),
    Rebalance,
    /// Rebalance if the suitable nodes have changed.
    Maintain {
        /// Lengthens the wait for open transactions after failed attempts.
        factor: u32,
    },
}

/// The result of a balancer operation.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) moved: usize,
    pub(crate) longest_pause: Duration,
}

pub(crate) struct Balancer {
    pub(crate) agent: Arc<Agent>,
    pause: switchover::Handle,
    /// The time since which all routers have known that tables are distributed. The mutex is held during a request.
    known_since: Mutex<Option<Instant>>,
}

impl Balancer {
    pub(crate) fn serve(agent: Arc<Agent>, pause: switchover::Handle) -> Arc<Self> {
        let balancer = Arc::new(Self { agent, pause, known_since: Mutex::default() });
        balancer.agent.cluster.peers.serve_json(MOVE, &balancer, async |balancer, _, request| {
            balancer.execute(request).await.map_err(|error| format!("{error:#}"))
        });
        balancer
    }

    /// Has the primary execute a request.
    pub(crate) async fn submit(&self, request: Request) -> Result<Summary> {
        match self.agent.state().primary.context("the cluster has no primary")? {
            primary if primary == self.agent.node => self.execute(request).await,
            primary => {
                self.agent.cluster.peers.call_json(primary, MOVE, &request, REQUEST_TIMEOUT).await
            }
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let mut pause = ATTEMPT;
        loop {
            tick::rest(pause).await;
            let state = self.agent.state();
            let is_due = state.primary == Some(self.agent.node)
                && self.agent.is_sharded()
                && self.agent.replication.is_taken_over(state.epoch);
            if is_due
                && let Err(error) =
                    self.execute(Request::Maintain { factor: pause.as_secs() as u32 }).await
            {
                tracing::info!("could not rebalance the shards yet: {error:#}");
                pause = BACKOFF_MAX.min(2 * pause);
            } else {
                pause = ATTEMPT;
            }
        }
    }

    async fn execute(&self, request: Request) -> Result<Summary> {
        let (agent, mut summary, mut known_since) =
            (&self.agent, Summary::default(), self.known_since.lock().await);
        loop {
            let state = agent.state();
            ensure!(state.primary == Some(agent.node), "the primary has changed");
            let nodes = self.suitable_nodes(&state, &mut known_since).await?;
            let transfer = self.next_transfer(&state, &nodes, request).await?;
            let Some(transfer) = transfer else {
                if nodes != state.shards.balanced_for && !state.shards.is_unused() {
                    agent.propose(&state, Change::Balanced(nodes)).await?;
                }
                return Ok(summary);
            };
            let factor = if let Request::Maintain { factor } = request { factor } else { u32::MAX };
            let result = self
                .pause
                .while_paused(agent.database, factor, self.transfer(&state, transfer))
                .await;
            let pause =
                result.with_context(|| format!("stopped after moving {} shards", summary.moved))?;
            let Transfer { shards, from, to } = transfer;
            tracing::info!(shards = shards.len(), %from, %to, pause_ms = pause.as_millis(), "moved shards");
            agent.metrics.moved.inc_by(shards.len() as u64);
            summary = Summary {
                moved: summary.moved + shards.len(),
                longest_pause: pause.max(summary.longest_pause),
            };
        }
    }

    async fn next_transfer(
        &self,
        state: &ClusterState,
        nodes: &BTreeSet<NodeId>,
        request: Request,
    ) -> Result<Option<Transfer>> {
        let (agent, placements) = (&self.agent, catalog::placements(&self.agent).await?);
        let suitable = agent.members().into_iter().filter(|(node, _)| nodes.contains(node));
        let replicas: Assignment = suitable
            .map(|(node, incarnation)| (node, placements.usable(node, incarnation)))
            .collect();
        let must_balance = match request {
            Request::Move(shards, to) => {
                let stored = replicas.get(&to).with_context(|| format!(
                    "node {to} cannot own shards now: it must be in service and have caught up, in a cluster of at \
                     least three nodes, and database \"{}\" must have a distributed table",
                    agent.server.database
                ))?;
                ensure!(
                    shards.without(*stored).is_empty(),
                    "node {to} does not store all of these shards"
                );
                let part =
                    |from| Transfer { shards: shards.within(state.shards_of(from)), from, to };
                return Ok(state
                    .active_nodes()
                    .map(part)
                    .find(|part| part.from != to && !part.shards.is_empty()));
            }
            Request::Maintain { .. } => {
                *nodes != state.shards.balanced_for
                    || state.shards.owners().any(|node| !nodes.contains(&node))
                    || placements.phase() == Phase::Switching
            }
            Request::Rebalance => true,
        };
        Ok(match placements.0.is_empty() {
            true => balance::next_transfer(state, nodes).filter(|_| must_balance),
            // Shards whose owner does not store them take no writes, so they move first.
            false => [false, must_balance]
                .into_iter()
                .find_map(|all| balance::next_transfer_among(state, &replicas, all)),
        })
    }

    /// The nodes that should own shards.
    async fn suitable_nodes(
        &self,
        state: &ClusterState,
        known_since: &mut Option<Instant>,
    ) -> Result<BTreeSet<NodeId>> {
        let (agent, mut nodes) = (&self.agent, BTreeSet::from([self.agent.node]));
        if catalog::load(agent).await?.json.is_none()
            || !state.terms.has_open()
            || agent.replication.needs_all_shards()
        {
            *known_since = None;
            return Ok(nodes);
        }
        let reports = report::of_members(agent).await;
        if !state.shards.has_owners() {
            // A router does not track the row locks of a transaction that began before it knew of distributed tables.
            if reports.iter().any(|(node, report)| !report.is_sharded && agent.is_running(*node)) {
                return Ok(nodes);
            }
            let (client, age) = (
                agent.replication.shared_sql().await?,
                known_since.get_or_insert_with(Instant::now).elapsed().as_secs_f64(),
            );
            if !client
                .query_again(include_str!("sql/earlier_writers.sql"), &[&age])
                .await?
                .is_empty()
            {
                return Ok(nodes);
            }
        }
        // Failover decides whether an owner has failed.
        let can_own = |node: &NodeId| {
            state.shards.is_owner(*node)
                || agent.is_running(*node) && reports.get(node).is_some_and(|report| report.can_own)
        };
        nodes.extend(
            state
                .active_nodes()
                .filter(|node| !state.maintenance.contains_key(node))
                .filter(can_own),
        );
        // A new node becomes suitable, and causes a rebalancing, once it has received its shards.
        let placements = catalog::placements(agent).await?;
        for (node, incarnation) in agent.members() {
            if node != agent.node && placements.usable(node, incarnation).is_empty() {
                nodes.remove(&node);
            }
        }
        Ok(nodes)
    }

    async fn transfer(&self, state: &ClusterState, transfer: Transfer) -> Result<()> {
        self.agent.propose(state, Change::Begin(transfer)).await?;
        let mut states = self.agent.cluster.raft.watch();
        let ended = states.wait_for(|new| new.shards.version > state.shards.version + 1);
        let state =
            timeout(5 * ATTEMPT, ended).await.context("the owner does not respond")??.clone();
        ensure!(
            transfer.shards.without(state.shards_of(transfer.to)).is_empty(),
            "a transaction that has written to the shards on node {} is still open, or node {} is lagging",
            transfer.from,
            transfer.to
        );
        Ok(())
    }
}
