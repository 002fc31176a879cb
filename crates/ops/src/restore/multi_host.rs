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

/// The folder of the restores of a cluster.
const FOLDER: &str = "restores";
/// The name of what all machines do, in the folder of the restore.
const NAME: &str = "restore.json";
/// The form that this version writes, and the newest that it reads.
const FORMAT: u32 = 1;

/// What all machines do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restore {
    format: u32,
    /// By it, the nodes know each other afterwards.
    pub id: uuid::Uuid,
    /// What the operator has asked for on the first machine, and asks for on the others.
    asked: String,
    #[serde(with = "time::serde::rfc3339")]
    begun_at: OffsetDateTime,
    pub(super) backup: String,
    target: Target,
    /// Where the WAL ends that all replay.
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

    /// The one that another machine has begun by asking for the same, if this node is still to follow.
    ///
    /// # Errors
    /// The store does not answer, or has been written by a later version.
    pub async fn begun(store: &Store, asked: &str, node: NodeId) -> Result<Option<Self>> {
        // Their names begin with the time.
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

    /// What it does on each machine.
    ///
    /// # Errors
    /// Something of it is not there any more.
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

    /// Lets the other machines know of it.
    ///
    /// # Errors
    /// The store does not take it.
    pub async fn write(&self, store: &Store) -> Result<()> {
        store.put(&format!("{}/{NAME}", self.folder()), serde_json::to_vec_pretty(self)?).await
    }

    /// A node has its new data.
    ///
    /// # Errors
    /// The store does not take it.
    pub async fn note(&self, store: &Store, node: NodeId) -> Result<()> {
        store.put(&self.done(node), Vec::new()).await
    }

    /// Which nodes have.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn has(&self, store: &Store, node: NodeId) -> Result<bool> {
        Ok(store.length(&self.done(node)).await?.is_some())
    }

    /// The incarnation that a node starts, unless its own directory requires a later one.
    pub(crate) fn incarnation_of(&self, node: NodeId) -> Incarnation {
        Incarnation(self.incarnations.get(&node).unwrap_or(&Incarnation::FIRST).0.saturating_add(1))
    }

    /// What the operator has asked for.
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
