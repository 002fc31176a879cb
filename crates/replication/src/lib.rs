//! Multi-master replication: decodes the local WAL once, spools it, serves it to the peers, and applies the peers'
//! transactions exactly once.
//!
//! **Runs on:** every node. **Invariant:** every transaction is applied exactly once, in its origin's commit order, and
//! only after every transaction that it had seen. Progress is committed in the same transaction as the rows.
//!
//! The path of a row: local WAL → [`publish`] → own [`spool`] → [`stream`] → (mTLS) → the peer's spool of this origin →
//! [`apply`]. Every node stores the spools of all origins, so a peer can forward the transactions of a failed origin.
//!
//! **Layers:** `spool` ← `config` ← `ddl` · `this_node` ← `global` ← `terms` ← `recent` ← `durability` ← `lifecycle` ←
//! `publish` · `stream` · `apply` ← `repair` · `replay` ← `two_phase` ← `monitoring` ← `orphans` ← `task`

mod apply;
mod config;
mod ddl;
mod durability;
mod global;
mod lifecycle;
mod monitoring;
mod orphans;
mod publish;
mod recent;
mod repair;
mod replay;
pub mod spool;
mod stream;
mod task;
mod terms;
mod this_node;
mod two_phase;

use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, LAG_WARNING, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;

use durability::Durability;
use monitoring::{Subsystems, api, lag, position};
use recent::RecentWrites;
use repair::verify::Comparisons;
use spool::Spools;
use task::Task;
use this_node::ThisNode;
use this_node::activity::ActivityTracker;
use this_node::background_ddl::BackgroundDdl;
use this_node::clock::OwnClock;
use this_node::disk_space::DiskSpace;
use this_node::metrics::Metrics;
use this_node::progress::AppliedPositions;
use two_phase::TwoPhase;

pub use config::{Config, DurabilityConfig};
pub use lifecycle::{seed, upgrade};
pub use monitoring::Handle;
pub use monitoring::orphan_periods::{OrphanPeriod, WalPoint};
pub use repair::obsolete::SchemaComparison;
pub use terms::Verdict;
pub use this_node::clock::sql_time;

/// Makes the component.
///
/// # Errors
/// The spool directory cannot be made, or this node's own spool is corrupt or of another cluster.
pub fn new(
    config: Config,
    cluster: &ClusterHandles,
    postgres: postgres::Handle,
) -> Result<Component<Handle>> {
    let ClusterHandles { identity, peers, gossip, raft, .. } = cluster.clone();
    let without_effect = config.without_effect();
    if !without_effect.is_empty() {
        tracing::warn!(
            "replication.{} can be removed from the agent's configuration: it no longer has any effect",
            without_effect.join(", replication.")
        );
    }
    let mut registry = Registry::default();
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
        clock: OwnClock::new(&mut registry),
        space: DiskSpace::new(spools.folder()),
        activity: ActivityTracker::default(),
        background_ddl: BackgroundDdl::default(),
        metrics: Metrics::register(&mut registry),
        boot: uuid::Uuid::new_v4(),
    });
    let me = node.identity.node;
    node.applied.last_ddl.committed(me, spools.tails().get(me));
    let recent = Arc::new(RecentWrites::new(node.clone(), spools.clone()));
    let parts = Arc::new(Subsystems {
        two_phase: Arc::new(TwoPhase::new(recent.clone(), &mut registry)),
        recent,
        durability: Arc::new(Durability::new(node.clone(), &mut registry)),
        comparisons: Arc::new(Comparisons::new(node, spools, &mut registry)),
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
