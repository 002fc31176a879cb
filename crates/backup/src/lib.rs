//! Backups of the cluster: a physical copy of one node's server in parts, and its WAL as it is written.
//!
//! **Runs on:** every node; one that has made the newest backup archives its WAL. **Invariant:** a backup counts from
//! the moment its record is written, which is the last thing written; what it names is there and is never changed.
//!
//! All nodes hold the same rows, so one is copied and all are made of it again. A backup ends with a restore point: by
//! then the copied node has applied whatever any node had committed when the point was asked for. Nobody waits for it.
//!
//! **Layers:** `census` · `config` · `cut` · `restoring` · `seal` ← `store` ← `drill` · `hold` · `record` ← `points` ←
//! `body` · `parts` ← `wal` ← `received` ← `orphan_periods` · `shared` ← `archive` · `expire` · `increment` ·
//! `mark` · `verify` ← `take` ← `api` · `task`

pub(crate) mod api;
mod archive;
pub mod body;
pub mod census;
mod config;
mod cut;
pub mod drill;
pub mod expire;
pub mod hold;
mod increment;
mod mark;
pub mod orphan_periods;
pub mod parts;
pub mod points;
pub mod received;
pub mod record;
mod restoring;
mod seal;
mod shared;
pub mod store;
mod take;
mod task;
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

use shared::Shared;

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
    let shared =
        Arc::new(Shared::new(config, node_dir, cluster, postgres, replication, &mut metrics));
    take::serve(&shared);
    let (archiving, scheduled) = (shared.clone(), shared.clone());
    let (told, warned) = (shared.clone(), shared.clone());
    Component::new(())
        .runs("archive", |stop| archive::run(archiving, stop))
        .runs("backup", |stop| task::run(scheduled, stop))
        .counts(metrics)
        .serves(Port::Backup, api::routes(shared), api::document())
        .tells("backup", move || told.status())
        .warns("backup", move || warned.warnings())
}
