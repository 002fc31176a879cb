//! Seeds a node from the backup store instead of from a running server.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use synapsedb_backup::Config;
use synapsedb_backup::record::{self, Record};
use synapsedb_backup::store::Store;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_ops::layout::Cluster;
use synapsedb_ops::restore::{Plan, Target};

use super::agents::Agents;
use crate::cli::{api, runtime};

/// The pause before the archive is asked again.
const PAUSE: Duration = Duration::from_millis(500);

/// The location of the backup store.
#[derive(clap::Args)]
pub(super) struct StoreArguments {
    /// Copy the newest backup in this store instead of a running server: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "STORE", conflicts_with = "source")]
    from: Option<String>,
    /// With --from: the key file for encrypted backups
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
}

/// A backup whose node goes on archiving its WAL.
pub(super) struct Backup {
    store: Store,
    pub(super) record: Record,
}

impl StoreArguments {
    /// The newest backup, if the rows are to come from one.
    ///
    /// # Errors
    /// There is none of a node that still lives as it did then.
    pub(super) fn find(&self, cluster: &Cluster, state: &ClusterState) -> Result<Option<Backup>> {
        let Some(from) = &self.from else { return Ok(None) };
        let config = Config::at(from, self.key_file.as_deref());
        let store = Store::open(&config)?.below(&cluster.cluster_id.to_string());
        let newest = runtime()?.block_on(record::all(&store))?.into_iter().next();
        let newest = newest.with_context(|| {
            format!(
                "there is no backup of this cluster in {from}; nothing was changed. `synapsedb backup now` takes one"
            )
        })?;
        let lives =
            state.active(newest.node).is_some_and(|node| node.incarnation == newest.incarnation);
        ensure!(
            lives,
            "cannot use the newest backup: node {} is no longer active with the data that was backed up; nothing was \
             changed. `synapsedb backup now` takes a new backup",
            newest.node
        );
        Ok(Some(Backup { store, record: newest }))
    }
}

impl Backup {
    /// The backup with the WAL until now.
    ///
    /// # Errors
    /// The WAL is not archived, or not within `patience`.
    pub(super) fn until_now(
        &self,
        cluster: &Cluster,
        agents: &Agents<'_>,
        timeout: Duration,
    ) -> Result<Plan> {
        let node = cluster.node(self.record.node.get())?;
        let now = agents.published(node.id).unwrap_or(Lsn::ZERO);
        let deadline = Instant::now() + timeout;
        loop {
            let archive = api::post(node, "/backup/archive", &json!({}))?;
            let archived = archive.get("archived_lsn").and_then(Value::as_str);
            let archived = archived.and_then(|lsn| lsn.parse::<Lsn>().ok());
            if archived.is_some_and(|archived| archived >= now) {
                break;
            }
            if Instant::now() > deadline {
                bail!("node {} is not archiving its WAL; `synapsedb status` shows why", node.id);
            }
            std::thread::sleep(PAUSE);
        }
        runtime()?.block_on(Plan::new(self.store.clone(), self.record.clone(), Target::Latest))
    }
}
