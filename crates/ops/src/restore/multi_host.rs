//! Coordinates the restore of a multi-host cluster. Each host restores its own node, and a record in the backup store
//! ensures that all hosts use the same backup and recovery target.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_backup::record;
use synapsedb_backup::store::Store;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use time::OffsetDateTime;

use super::{Plan, Target};

/// The directory of a cluster's restores.
const FOLDER: &str = "restores";
/// The name of the record that all hosts follow, in the directory of the restore.
const NAME: &str = "restore.json";
/// The format that this version writes, and the newest that it reads.
const FORMAT: u32 = 1;

/// The description of a restore, which all hosts share.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restore {
    format: u32,
    /// The ID by which the restored nodes recognize each other.
    pub id: uuid::Uuid,
    /// The recovery target that the operator specified on the first host, and specifies again on the others.
    asked: String,
    #[serde(with = "time::serde::rfc3339")]
    begun_at: OffsetDateTime,
    pub(super) backup: String,
    target: Target,
    /// The end of the WAL that all hosts replay.
    through: Lsn,
    /// The last incarnation of each node, according to the backup and to the cluster that is replaced.
    #[serde(default)]
    incarnations: BTreeMap<NodeId, Incarnation>,
}

impl Restore {
    /// A restore that replaces the cluster with this `state`.
    pub fn new(plan: &Plan, asked: &str, state: &ClusterState) -> Self {
        let mut incarnations = plan.record.incarnations.clone();
        for (node, member) in state.present() {
            let last = incarnations.entry(node).or_insert(member.incarnation);
            *last = member.incarnation.max(*last);
        }
        Self {
            incarnations,
            format: FORMAT,
            id: uuid::Uuid::new_v4(),
            asked: asked.trim().to_owned(),
            begun_at: OffsetDateTime::now_utc(),
            backup: plan.record.id.clone(),
            target: plan.target.clone(),
            through: plan.pieces.last().map_or(plan.record.copy.point_lsn, |piece| piece.end),
        }
    }

    /// The restore that another host has started with the same target, if this node has not completed it yet.
    ///
    /// # Errors
    /// The store does not respond, or was written by a later version.
    pub async fn begun(store: &Store, asked: &str, node: NodeId) -> Result<Option<Self>> {
        // The directory names start with a timestamp.
        let Some(newest) = store.folders(FOLDER).await?.pop() else { return Ok(None) };
        let name = format!("{FOLDER}/{newest}/{NAME}");
        let Some(bytes) = store.get(&name).await? else { return Ok(None) };
        let found: Self = serde_json::from_slice(&bytes)
            .with_context(|| format!("{name} in {} is corrupt", store.name()))?;
        ensure!(
            found.format <= FORMAT,
            "another host started this restore with a later version of synapsedb; use the same version on all hosts"
        );
        let is_done = found.has(store, node).await?;
        Ok(Some(found).filter(|found| !is_done && found.asked == asked.trim()))
    }

    /// The plan that each host executes.
    ///
    /// # Errors
    /// An object that the restore needs no longer exists.
    pub async fn plan(&self, store: Store) -> Result<Plan> {
        let record = record::find(&store, &self.backup).await?;
        let record = record.with_context(|| {
            format!(
                "backup {} is not in {}. All nodes must reach the same backup store. If the backup has expired, remove \
                 this node with `synapsedb node part` and join it again",
                self.backup,
                store.name()
            )
        })?;
        let mut plan = Plan::new(store, record, self.target.clone()).await?;
        plan.pieces.retain(|piece| piece.start < self.through);
        Ok(plan)
    }

    /// Publishes the restore to the other hosts.
    ///
    /// # Errors
    /// The write to the store fails.
    pub async fn write(&self, store: &Store) -> Result<()> {
        store.put(&format!("{}/{NAME}", self.folder()), serde_json::to_vec_pretty(self)?).await
    }

    /// Records that a node has its restored data.
    ///
    /// # Errors
    /// The write to the store fails.
    pub async fn note(&self, store: &Store, node: NodeId) -> Result<()> {
        store.put(&self.done(node), Vec::new()).await
    }

    /// Whether a node has its restored data.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn has(&self, store: &Store, node: NodeId) -> Result<bool> {
        Ok(store.length(&self.done(node)).await?.is_some())
    }

    /// The incarnation that a node starts, unless its own directory requires a later one.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Incarnation {
        Incarnation(self.incarnations.get(&node).unwrap_or(&Incarnation::FIRST).0.saturating_add(1))
    }

    /// The recovery target that the operator specified.
    pub fn asked(&self) -> &str {
        &self.asked
    }

    fn folder(&self) -> String {
        format!("{FOLDER}/{:020}-{}", self.begun_at.unix_timestamp_nanos() / 1000, self.id)
    }

    fn done(&self, node: NodeId) -> String {
        format!("{}/node-{node}", self.folder())
    }
}
