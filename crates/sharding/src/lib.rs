//! The sharding manager: keeps the server's view of shard ownership current, moves shards, and lets the owners catch up
//! with each other. The rules are in [`synapsedb_core::shard`], and the server's side is in [`installed`].
//!
//! **Runs on:** every node; only the primary starts moves. **Invariant:** a node commits to a shard without a vote only
//! after it has applied every earlier write to that shard.
//!
//! **Layers:** `gathering` · `installed` · `owner` ←
//! `routing` ← `agent` ← `catalog` · `catch_up` · `lock_requests` · `notifications` · `report` · `suggest` ·
//! `move_job` · `redundancy` ← `gate` · `lease` · `remote` · `replica` ← `service` · `balancer` · `placer` ← `api`

mod agent;
pub mod api;
mod balancer;
mod catalog;
mod catch_up;
mod gate;
mod gathering;
pub mod installed;
mod lease;
mod lock_requests;
mod move_job;
mod notifications;
mod owner;
mod placer;
mod redundancy;
mod remote;
mod replica;
mod report;
mod routing;
mod service;
mod suggest;

use std::path::PathBuf;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_ha::switchover;
use utoipa::OpenApi as _;

use agent::Agent;
use balancer::Balancer;
pub use service::Handle;

/// The sharding manager of one database.
pub struct Database(Arc<replica::Replica>);

/// Creates the part that the router uses. `data_dir` is that of an attached server.
pub fn new(cluster: &ClusterHandles, data_dir: Option<PathBuf>) -> Component<Handle> {
    let handle = Handle::new(cluster, data_dir);
    let (reporting, warning) = (handle.clone(), handle.clone());
    Component::new(handle.clone())
        .with_status("shards", move || reporting.redundancy())
        .with_warnings("shards", move || warning.redundancy().warnings())
        .with_loop("shard routing", async move { handle.follow_state().await })
}

/// Creates the part that every shard owner needs for one database.
pub fn database(
    handle: &Handle,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &synapsedb_replication::Handle,
) -> Component<Database> {
    let (mut metrics, routing) = (Registry::default(), handle.routing(cluster.raft.database()));
    let agent = Arc::new(Agent::new(cluster, postgres, replication, routing, &mut metrics));
    let ((relay, tickets, grantor), replica) =
        (handle.serve(&agent), replica::Replica::serve(&agent));
    report::serve(&agent);
    Component::new(Database(replica.clone())).with_metrics(metrics).with_loop(
        "shard ownership",
        async move {
            // Replication installs the functions that these loops call.
            drop(agent.replication.may_publish().wait_for(|installed| *installed).await);
            tokio::join!(
                gate::run(&agent),
                relay.run(),
                tickets.follow_ddl(),
                grantor.run(),
                replica.run(),
                report::run(&agent),
                lock_requests::sweep(&agent),
                catalog::run(&agent)
            );
        },
    )
}

/// Creates the part that moves the shards of a database and serves the API.
pub fn balancer(
    Database(replica): Database,
    pause: switchover::Handle,
    jobs: &synapsedb_jobs::Handle,
) -> Component<()> {
    let (agent, jobs) = (replica.agent.clone(), jobs.clone());
    let balancer = Balancer::serve(agent.clone(), pause.clone());
    if agent.database.is_main() {
        let main = agent.clone();
        jobs.register(move_job::KIND, move |step| move_job::run(main.clone(), step));
        jobs.register(suggest::JOB_KIND, move |step| suggest::apply(agent.clone(), step));
    }
    Component::new(())
        .with_routes(
            Port::Raft,
            api::routes(balancer.clone(), jobs.clone()),
            api::Document::openapi(),
        )
        .with_loop("shard balancer", async move {
            tokio::join!(balancer.run(), placer::run(&replica, &pause, &jobs));
        })
}
