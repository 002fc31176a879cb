//! Restores the nodes of this host without a job: in a cluster that is down or new, or from another store.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_backup::store::Store;
use synapsedb_cluster::os::files::{remove, write_atomic};
use synapsedb_cluster::raft;
use synapsedb_core::state::ClusterState;
use tokio::runtime::Runtime;

use super::local::Dispatcher;
use super::report;
use super::task::{Dispatch, Task};
use crate::client::progress::Progress;
use crate::client::{api, health};
use crate::config::AgentConfig;
use crate::layout::{self, Cluster, Node};
use crate::restore::multi_host::Restore;
use crate::restore::order::RestoreOrder;
use crate::restore::{Plan, target};
use crate::workspace::Workspace;

/// In the cluster's directory: exists while only some of its nodes have been instructed to install a restore.
pub const MARKER: &str = "restore.unfinished";

/// A restore whose backup and WAL have been checked.
pub struct CheckedRestore {
    /// The backup and the WAL.
    pub plan: Plan,
    /// Whether another host has started this restore.
    pub is_started: bool,
    pub(super) from: Option<synapsedb_backup::Config>,
    pub(super) restore: Restore,
}

/// Refuses to start agents on the data of a restore that was interrupted.
pub fn refuse_unfinished(cluster: &Cluster) -> Result<()> {
    let Ok(target) = std::fs::read_to_string(cluster.data.join(MARKER)) else { return Ok(()) };
    bail!(
        "a restore of the cluster in {} was interrupted while replacing the data of its nodes; run it again: synapsedb \
         restore {target}",
        cluster.data.display()
    )
}

/// Updates the members of a multi-host cluster, which may be down. Other hosts that have not finished joining are left
/// out, because they could not restore themselves.
pub fn learn_members(cluster: &mut Cluster) {
    let Some(state) = last_state(cluster) else { return };
    cluster.learn(&state);
    let others: Vec<_> = elsewhere(cluster).iter().map(|node| node.id).collect();
    let is_joining = |id| state.members.get(&id).is_some_and(|member| member.is_unfinished_join());
    cluster.nodes.retain(|node| !(others.contains(&node.id) && is_joining(node.id)));
}

/// The cluster state according to the first node of this host, whether or not its agent runs.
fn last_state(cluster: &Cluster) -> Option<ClusterState> {
    let node = cluster.first_here().ok()?;
    if let Ok(mut status) = api::get(node, "/raft/status", &[]) {
        return serde_json::from_value(status["state"].take()).ok();
    }
    raft::last_state(
        &AgentConfig::of_host(cluster).ok()?.raft.dir,
        &layout::identity(cluster, node.id).ok()?,
    )
}

impl CheckedRestore {
    /// Resolves a recovery target, or adopts the restore to that target which another host has started.
    pub async fn new(
        from: Option<synapsedb_backup::Config>,
        text: &str,
        cluster: Option<&Cluster>,
    ) -> Result<Self> {
        let store = match (&from, cluster) {
            (Some(from), _) => target::cluster_store(&Store::open(from)?, text).await?,
            (None, Some(cluster)) => AgentConfig::of_host(cluster)?.backup_store()?,
            (None, None) => bail!(
                "there is no cluster to restore; to create one, specify the backup store with --from"
            ),
        };
        let state = cluster.and_then(last_state).unwrap_or_default();
        let cluster = cluster.filter(|cluster| !elsewhere(cluster).is_empty());
        if let Some(node) = cluster.and_then(|cluster| cluster.here().first().map(|node| node.id))
            && let Some(restore) = Restore::begun(&store, text, node).await?
        {
            return Ok(Self { plan: restore.plan(store).await?, is_started: true, from, restore });
        }
        let plan = target::resolve(store, text).await?;
        Ok(Self { restore: Restore::new(&plan, text, &state), plan, is_started: false, from })
    }

    /// Checks that this host has the binaries and the disk space, and can replace the data of its servers.
    pub async fn check_host(&self, cluster: &Cluster) -> Result<()> {
        let here = cluster.here();
        for node in &here {
            let config = AgentConfig::of_node(&cluster.node_dir(node.id))?;
            let (bin_dir, dir) =
                (config.postgres.bin_dir.as_deref(), Workspace::of(&config).data_dir());
            (config.server_control().check_replacement().await)
                .and_then(|()| self.plan.check_host(bin_dir, &dir, here.len() as u64))
                .with_context(|| format!("cannot restore node {}; nothing was changed", node.id))?;
        }
        Ok(())
    }

    /// Gives a new cluster the configuration and the data of the backup, and describes the result.
    pub fn fill_new(&self, cluster: &Cluster, progress: &mut dyn Progress) -> Result<String> {
        let from = self.from.as_ref().context("a new cluster needs a backup store")?;
        let settings = Runtime::new()?
            .block_on(synapsedb_backup::configuration::read(&self.plan.store, &self.plan.record))?;
        let mut lines = crate::config::inherit_from_backup(cluster, &settings, from)?;
        lines.push(self.run_here(cluster, progress)?);
        Ok(lines.join("\n"))
    }

    /// Restores the nodes of this host, and describes the result. Running agents restart with the restored data.
    pub(super) fn run_here(
        &self,
        cluster: &Cluster,
        progress: &mut dyn Progress,
    ) -> Result<String> {
        let (dispatcher, others) = (Dispatcher::new(cluster)?, elsewhere(cluster));
        let serving =
            names(others.iter().copied().filter(|node| !self.is_started && health::serves(node)));
        ensure!(
            serving.is_empty(),
            "all nodes must be stopped first, but these are running: {serving}. Nothing was changed. Run `synapsedb \
             down` on their hosts"
        );
        let nodes: Vec<_> = cluster.here().iter().map(|node| node.id).collect();
        let first = cluster.first_here()?.id;
        let mut order = RestoreOrder::new(self.restore.clone(), cluster, &cluster.node_dir(first));
        (order.from, order.founder) = (self.from.clone(), Some(first));
        order.absent =
            cluster.nodes.iter().map(|node| node.id).filter(|id| !nodes.contains(id)).collect();
        let runtime = Runtime::new()?;
        let staged = dispatcher
            .run(&nodes, Task::StageRestore(Box::new(order.clone())), progress)
            .and_then(|warnings| {
                if !others.is_empty() {
                    runtime.block_on(self.restore.write(&self.plan.store))?;
                }
                Ok(warnings.concat())
            });
        let warnings = staged.map_err(|error| {
            for node in &nodes {
                let _ = dispatcher.run_on(*node, Task::CleanUp, progress);
            }
            anyhow::anyhow!("{error:#}. The cluster is unchanged")
        })?;
        let (dispatch, marker) =
            (Dispatch { nodes, ..report::installation(order) }, cluster.data.join(MARKER));
        write_atomic(&marker, self.restore.asked().as_bytes(), 0o644)?;
        dispatcher.assign(&dispatch)?;
        remove(&marker)?;
        dispatcher.collect(&dispatch, progress)?;
        let warnings: String =
            warnings.split_inclusive('\n').collect::<BTreeSet<_>>().into_iter().collect();
        let is_restored = |node: &Node| {
            runtime.block_on(self.restore.has(&self.plan.store, node.id)).unwrap_or(false)
        };
        let (left, time) =
            (names(others.into_iter().filter(|node| !is_restored(node))), self.plan.target_time());
        Ok(match left.is_empty() {
            true if cluster.nodes.iter().any(|node| cluster.is_lost(node)) => format!(
                "{warnings}The nodes that have a directory have been restored to {time}. Remove the others with \
                 `synapsedb node part`."
            ),
            true => format!("{warnings}All nodes have been restored to {time}."),
            false => format!(
                "{warnings}The node on this host has been restored to {time}.\nStart it first. These nodes then \
                 restore themselves when they start: {left}."
            ),
        })
    }
}

/// The nodes on other hosts.
pub(super) fn elsewhere(cluster: &Cluster) -> Vec<&Node> {
    let here = cluster.here();
    cluster.nodes.iter().filter(|node| node.host.is_some() && !here.contains(node)).collect()
}

fn names<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    nodes
        .map(|node| format!("node {} on {}", node.id, node.host_name()))
        .collect::<Vec<_>>()
        .join(", ")
}
