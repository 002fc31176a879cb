//! Assembles the replication of one database.

use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, KEPT_ROWS_WARNING, LAG_WARNING, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_publisher::durability::Durability;
use synapsedb_replica::config::Config;
use synapsedb_replica::installation::InternalSchema;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::activity::ActivityTracker;
use synapsedb_replica::this_node::background_ddl::BackgroundDdl;
use synapsedb_replica::this_node::clock::OwnClock;
use synapsedb_replica::this_node::disk_space::DiskSpace;
use synapsedb_replica::this_node::metrics::Metrics;
use synapsedb_replica::this_node::progress::AppliedPositions;
use synapsedb_replica::this_node::scope::Scope;
use synapsedb_replica::this_node::user_writes::UserWrites;
use synapsedb_spool::Spools;
use synapsedb_transactions::two_phase::TwoPhase;
use synapsedb_verification::verify::Comparisons;

use crate::monitoring::flow_control::FlowControl;
use crate::monitoring::{Handle, Subsystems, api, lag, polled_changes, position};
use crate::orphans;
use crate::task::Task;

/// Creates the replication of one database.
pub(crate) fn create(
    config: Config,
    schema: &'static InternalSchema,
    cluster: &ClusterHandles,
    postgres: postgres::Handle,
    scope: Scope,
    writes: UserWrites,
) -> Result<Component<Handle>> {
    let without_effect = config.without_effect();
    if !without_effect.is_empty() && scope.database.is_main() {
        tracing::warn!(
            "replication.{} can be removed from the agent's configuration: it no longer has any effect",
            without_effect.join(", replication.")
        );
    }
    let mut registry = Registry::default();
    let recent = open(config, schema, cluster, postgres, scope, writes, &mut registry)?;
    let node = recent.node.clone();
    let parts = Arc::new(Subsystems {
        two_phase: Arc::new(TwoPhase::new(recent.clone(), &mut registry)),
        sequences: synapsedb_sequences::Sequences::new(recent.clone()),
        durability: Arc::new(Durability::new(node, &mut registry)),
        comparisons: Arc::new(Comparisons::new(recent.clone(), &mut registry)),
        flow: FlowControl::new(&mut registry),
        recent,
        positions: position::PositionSession::new(),
        server_start: crate::monitoring::server_start::ServerStart::new(),
        publication: polled_changes::Publication::new(),
    });
    registry.register_collector(Box::new(lag::Metrics { parts: parts.clone() }));
    let routes = orphans::api::routes(parts.recent.node.clone());
    let mut document = api::document();
    document.merge(orphans::api::document());
    let (handle, task) = (Handle::new(parts.clone()), Task::new(parts));
    let (told, needed, warned) = (handle.clone(), handle.clone(), handle.clone());
    let (lagging, keeping) = (handle.clone(), handle.clone());
    Ok(Component::new(handle.clone())
        .with_task("replication", |stop| task.run(stop))
        .with_metrics(registry)
        .with_routes(Port::Raft, api::routes(handle).merge(routes), document)
        .with_status("replication", move || told.status())
        .with_readiness_check("replication", move || needed.not_ready())
        .with_warnings("replication", move || warned.warnings())
        .with_warnings(KEPT_ROWS_WARNING, move || Vec::from_iter(keeping.kept_rows_warning()))
        .with_warnings(LAG_WARNING, move || lagging.lag_warnings()))
}

/// Opens the spools, and creates the state that all tasks share.
pub(crate) fn open(
    config: Config,
    schema: &'static InternalSchema,
    cluster: &ClusterHandles,
    postgres: postgres::Handle,
    scope: Scope,
    writes: UserWrites,
    registry: &mut Registry,
) -> Result<Arc<RecentWrites>> {
    let ClusterHandles { identity, peers, gossip, raft, .. } = cluster.clone();
    let spools = Arc::new(Spools::new(&config.spool_dir, config.spool, &identity)?);
    let node = Arc::new(ThisNode {
        shared_session: tokio::sync::Mutex::default(),
        stragglers: tokio::sync::watch::Sender::default(),
        late_rows: tokio::sync::watch::Sender::default(),
        config,
        schema,
        identity,
        peers,
        gossip,
        raft,
        postgres,
        applied: AppliedPositions::default(),
        gaps: Default::default(),
        taken_over: Default::default(),
        writes,
        clock: OwnClock::new(registry),
        space: DiskSpace::new(spools.folder()),
        activity: ActivityTracker::default(),
        background_ddl: BackgroundDdl::default(),
        metrics: Metrics::register(registry),
        boot: uuid::Uuid::new_v4(),
        scope,
    });
    let me = node.identity.node;
    node.applied.last_ddl.committed(me, spools.tails().get(me));
    Ok(Arc::new(RecentWrites::new(node, spools)))
}
