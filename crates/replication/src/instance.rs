//! Assembles the replication of one database.

use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, LAG_WARNING, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;

use crate::config::Config;
use crate::durability::Durability;
use crate::monitoring::flow_control::FlowControl;
use crate::monitoring::{Handle, Subsystems, api, lag, position};
use crate::recent::RecentWrites;
use crate::repair::verify::Comparisons;
use crate::spool::Spools;
use crate::task::Task;
use crate::this_node::ThisNode;
use crate::this_node::activity::ActivityTracker;
use crate::this_node::background_ddl::BackgroundDdl;
use crate::this_node::clock::OwnClock;
use crate::this_node::disk_space::DiskSpace;
use crate::this_node::metrics::Metrics;
use crate::this_node::progress::AppliedPositions;
use crate::this_node::scope::Scope;
use crate::this_node::user_writes::UserWrites;
use crate::two_phase::TwoPhase;
use crate::{orphans, repair};

/// Creates the replication of one database.
pub(crate) fn create(
    config: Config,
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
    let recent = open(config, cluster, postgres, scope, writes, &mut registry)?;
    let node = recent.node.clone();
    let parts = Arc::new(Subsystems {
        two_phase: Arc::new(TwoPhase::new(recent.clone(), &mut registry)),
        sequences: repair::sequences::Sequences::new(recent.clone()),
        durability: Arc::new(Durability::new(node, &mut registry)),
        comparisons: Arc::new(Comparisons::new(recent.clone(), &mut registry)),
        flow: FlowControl::new(&mut registry),
        recent,
        positions: position::PositionSession::new(),
    });
    registry.register_collector(Box::new(lag::Metrics { parts: parts.clone() }));
    let routes = orphans::api::routes(parts.recent.node.clone());
    let mut document = api::document();
    document.merge(orphans::api::document());
    let (handle, task) = (Handle::new(parts.clone()), Task::new(parts));
    let (told, needed, warned) = (handle.clone(), handle.clone(), handle.clone());
    let lagging = handle.clone();
    Ok(Component::new(handle.clone())
        .with_task("replication", |stop| task.run(stop))
        .with_metrics(registry)
        .with_routes(Port::Raft, api::routes(handle).merge(routes), document)
        .with_status("replication", move || told.status())
        .with_readiness_check("replication", move || needed.not_ready())
        .with_warnings("replication", move || warned.warnings())
        .with_warnings(LAG_WARNING, move || lagging.lag_warnings()))
}

/// Opens the spools, and creates the state that all tasks share.
pub(crate) fn open(
    config: Config,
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
        identity,
        peers,
        gossip,
        raft,
        postgres,
        applied: AppliedPositions::default(),
        gaps: Default::default(),
        taken_over: Default::default(),
        table_writes: Default::default(),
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
