//! Cluster backups: a physical copy of one node's server, stored in parts, and a continuous archive of its WAL.
//!
//! **Runs on:** every node; the node that took the newest backup archives its WAL. **Invariant:** a backup is valid
//! once its record is written, which happens last; the objects that the record names exist and never change.
//!
//! All nodes hold the same rows, so one node is copied and all nodes are restored from that copy. A backup ends with a
//! restore point, at which the copied node has applied everything that any node had committed when the restore point
//! was requested. Clients do not wait for a restore point.
//!
//! **Layers:** `config` · `encryption` · `restore_command` · `table_checksums` · `tar_scanner` ← `store` ← `record` ·
//! `restore_test` · `retention_lock` ← `points` ← `body` · `parts` ← `wal` ← `spool_archive` ← `context` ·
//! `orphan_periods` ← `archive` · `create_point` · `expire` · `incremental` · `verify` ← `create` ← `api` · `scheduler`

pub(crate) mod api;
mod archive;
pub mod body;
mod config;
mod context;
mod create;
mod create_point;
mod encryption;
pub mod expire;
mod incremental;
pub mod orphan_periods;
pub mod parts;
pub mod points;
pub mod record;
mod restore_command;
pub mod restore_test;
pub mod retention_lock;
mod scheduler;
pub mod spool_archive;
pub mod store;
pub mod table_checksums;
mod tar_scanner;
pub mod verify;
pub mod wal;

use std::path::Path;
use std::sync::Arc;

use prometheus_client::registry::Registry;
use synapsedb_cluster::component::{Component, Port};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres;
use synapsedb_replication as replication;

pub use config::Config;

use context::BackupContext;

/// Where backups lie in the directory of a cluster, unless the configuration says else.
pub const FOLDER: &str = "backups";

/// Makes the component. `node_dir` is the directory of this node, which lies in that of its cluster.
pub fn new(
    config: Config,
    node_dir: &Path,
    cluster: &ClusterHandles,
    postgres: &postgres::Handle,
    replication: &replication::Handle,
) -> Component<()> {
    let mut metrics = Registry::default();
    let context = Arc::new(BackupContext::new(
        config,
        node_dir,
        cluster,
        postgres,
        replication,
        &mut metrics,
    ));
    create::serve(&context);
    let (archiving, scheduled) = (context.clone(), context.clone());
    let (reporting, warned) = (context.clone(), context.clone());
    Component::new(())
        .with_task("archive", |stop| archive::run(archiving, stop))
        .with_task("backup", |stop| scheduler::run(scheduled, stop))
        .with_metrics(metrics)
        .with_routes(Port::Backup, api::routes(context), api::document())
        .with_status("backup", move || reporting.status())
        .with_warnings("backup", move || warned.warnings())
}
