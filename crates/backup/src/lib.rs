//! Cluster backups: a physical copy of one node's server, stored in parts, and a continuous archive of its WAL.
//!
//! **Runs on:** every node; the node that took the newest backup archives its WAL. **Invariant:** a backup is valid
//! once its record is written, which happens last; the objects that the record names exist and never change.
//!
//! One node is copied, with the shards that it lacks, and all nodes are restored from that copy. A backup ends with a
//! restore point, at which the copied node has applied everything that any node had committed when the restore point
//! was requested. Clients do not wait for a restore point.
//!
//! **Layers:** `timestamps` ← `config` ← `encryption` · `s3` · `table_checksums` · `tar_scanner` ←
//! `store` ← `record` · `restore_test` · `retention_lock` · `upload` ← `points` ← `body` · `parts` ← `wal` ←
//! `configuration` · `shard_rows` · `spool_archive` · `status` ← `context` · `orphan_periods` ← `create_point` ·
//! `expire` · `incremental` · `peer_calls` · `ranges` · `slot` · `verify` ← `archive` · `catalog` ← `create` ← `api` ·
//! `scheduler`

pub(crate) mod api;
mod archive;
pub mod body;
mod catalog;
mod config;
pub mod configuration;
mod context;
mod create;
mod create_point;
mod encryption;
pub mod expire;
mod incremental;
pub mod orphan_periods;
pub mod parts;
mod peer_calls;
pub mod points;
pub mod ranges;
pub mod record;
pub mod restore_test;
pub mod retention_lock;
mod s3;
mod scheduler;
pub mod shard_rows;
mod slot;
pub mod spool_archive;
mod status;
pub mod store;
pub mod table_checksums;
mod tar_scanner;
pub mod timestamps;
mod upload;
pub mod verify;
pub mod wal;

use std::sync::Arc;

use anyhow::Result;
use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_replication as replication;
use utoipa::OpenApi as _;

pub use config::Config;
pub use configuration::NodeSettings;
pub use encryption::age_identities;

use context::BackupContext;

/// The default directory for backups within the cluster directory.
pub const FOLDER: &str = "backups";

/// Creates the component. `sources` provide what a backup contains besides the local server.
pub fn new(
    config: Config,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
    databases: &replication::databases::Handle,
    sources: (Arc<dyn NodeSettings>, shard_rows::Export),
) -> Component<()> {
    let mut metrics = Registry::default();
    let context = Arc::new(BackupContext::new(
        config,
        cluster,
        postgres,
        replication,
        databases,
        sources,
        &mut metrics,
    ));
    create::serve(&context);
    peer_calls::serve(&context);
    let (listing, limiting) = (context.clone(), context.clone());
    let (archiving, scheduled) = (context.clone(), context.clone());
    let (reporting, warned) = (context.clone(), context.clone());
    Component::new(())
        .with_task("archive", |stop| archive::run(archiving, stop))
        .with_task("backup", |stop| until(stop, scheduler::run(scheduled)))
        .with_task("backup catalog", |stop| until(stop, catalog::run(listing)))
        .with_task("archive slot", |stop| until(stop, slot::run(limiting)))
        .with_metrics(metrics)
        .with_routes(Port::Backup, api::routes(context), api::Document::openapi())
        .with_status("backup", move || reporting.status())
        .with_warnings("backup", move || warned.warnings())
}

async fn until(stop: Shutdown, task: impl Future<Output = Result<()>>) -> Result<()> {
    stop.run_until_cancelled(task).await.unwrap_or(Ok(()))
}
