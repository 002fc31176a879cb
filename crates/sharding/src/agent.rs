//! The state that the loops and services of one database share.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::gossip::{Facts, MemberState};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::placement::{Members, Placements};
use synapsedb_core::shard::{Change, ShardSet};
use synapsedb_core::state::{ClusterState, Command, Level, Outcome};
use synapsedb_core::version::VersionVector;
use synapsedb_replication as replication;
use tokio::sync::{Mutex, watch};

use crate::gathering::Gathering;
use crate::routing::Routing;

/// The timeout of one call to a peer, and the interval of the loops.
pub(crate) const ATTEMPT: Duration = Duration::from_secs(1);
/// The longest pause after failed attempts, each of which has paused the clients.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Agent {
    pub(crate) node: NodeId,
    pub(crate) database: DatabaseId,
    pub(crate) cluster: ClusterHandles,
    pub(crate) server: synapsedb_pg::Config,
    pub(crate) replication: replication::Handle,
    pub(crate) routing: Arc<Routing>,
    /// The version of the shard map that the local server follows.
    pub(crate) gate_version: watch::Sender<u64>,
    /// The local catalog, and the DDL that it includes.
    pub(crate) catalog: Mutex<Option<(VersionVector, Arc<CatalogText>)>>,
    /// When the other owners were last queried for their positions, and the result.
    pub(crate) positions: Mutex<Option<(Instant, VersionVector)>>,
    pub(crate) gathering: Gathering,
    pub(crate) metrics: Metrics,
}

/// The result of `catalog.sql`.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(crate) struct CatalogText {
    pub(crate) digest: u64,
    /// Absent if no table is distributed.
    pub(crate) json: Option<String>,
}

#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) owned: Gauge,
    pub(crate) rows: Gauge,
    pub(crate) write_rate: Gauge<f64, AtomicU64>,
    pub(crate) moved: Counter,
    pub(crate) rounds: Counter,
    pub(crate) holds: Counter,
}

impl Agent {
    pub(crate) fn new(
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        replication: &replication::Handle,
        routing: Arc<Routing>,
        registry: &mut Registry,
    ) -> Self {
        let (metrics, registry) =
            (Metrics::default(), registry.sub_registry_with_prefix("synapsedb_shards"));
        registry.register("owned", "Shards that this node owns", metrics.owned.clone());
        registry.register(
            "rows",
            "Estimated rows in the shards that this node owns",
            metrics.rows.clone(),
        );
        registry.register(
            "writes_per_second",
            "Recent rate of this node's commits",
            metrics.write_rate.clone(),
        );
        registry.register(
            "moved",
            "Shards that this node has moved as the primary",
            metrics.moved.clone(),
        );
        registry.register(
            "position_rounds",
            "Rounds in which this node queried the other owners",
            metrics.rounds.clone(),
        );
        registry.register(
            "commit_holds",
            "Cross-shard reads for which this node held its commits",
            metrics.holds.clone(),
        );
        Self {
            node: cluster.identity.node,
            database: cluster.raft.database(),
            cluster: cluster.clone(),
            server: postgres.local(),
            replication: replication.clone(),
            routing,
            gate_version: watch::Sender::new(0),
            catalog: Mutex::default(),
            positions: Mutex::default(),
            gathering: Gathering::default(),
            metrics,
        }
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.cluster.raft.state()
    }

    pub(crate) fn is_sharded(&self) -> bool {
        self.routing.is_sharded.load(Ordering::Acquire)
    }

    pub(crate) fn has_partial_tables(&self) -> bool {
        self.routing.catalog().is_some_and(|catalog| catalog.partial.is_some())
    }

    /// Whether the agents of all members support a protocol level.
    pub(crate) fn all_support(&self, state: &ClusterState, level: Level) -> bool {
        let supports = |node| node == self.node || self.cluster.peers.level_of(node) >= Some(level);
        state.level >= level || state.present().all(|(node, _)| supports(node))
    }

    pub(crate) fn is_running(&self, node: NodeId) -> bool {
        is_running(&self.cluster, node)
    }

    pub(crate) fn members(&self) -> Members {
        members(&self.state())
    }

    /// Changes the shard map, unless it has changed since `state`.
    pub(crate) async fn propose(&self, state: &ClusterState, change: Change) -> Result<()> {
        let outcome = self
            .cluster
            .raft
            .propose(Command::Shards { expected: state.shards.version, change })
            .await?;
        ensure!(outcome == Outcome::Applied, "a failover or another move is in progress");
        Ok(())
    }
}

/// Whether gossip reports that a node's agent is alive and that its server accepts writes.
fn is_running(cluster: &ClusterHandles, node: NodeId) -> bool {
    cluster.gossip.view().members.get(&node).is_some_and(|member| {
        member.state == MemberState::Alive && member.facts.as_ref().is_some_and(Facts::takes_writes)
    })
}

fn members(state: &ClusterState) -> Members {
    state.active_nodes().filter_map(|node| Some((node, state.active(node)?.incarnation))).collect()
}

/// The running nodes and their usable shards, in random order. Owners come last, because they never lag far behind.
pub(crate) fn replicas(
    cluster: &ClusterHandles,
    placements: &Placements,
) -> Vec<(NodeId, ShardSet)> {
    let state = cluster.raft.state();
    let running = members(&state)
        .into_iter()
        .filter(|(node, _)| is_running(cluster, *node) && !state.is_fenced(*node));
    let mut replicas: Vec<_> =
        running.map(|(node, incarnation)| (node, placements.usable(node, incarnation))).collect();
    let order = RandomState::new();
    replicas.sort_by_cached_key(|(node, _)| (state.is_any_writer(*node), order.hash_one(node)));
    replicas
}
