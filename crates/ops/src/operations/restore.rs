//! The tasks of a restore: staging the restored data while the node runs, and installing it.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::write_json;
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_cluster::raft;
use synapsedb_core::ids::Incarnation;

use super::context::{Journal, LocalNode};
use super::stopped_node::StoppedNode;
use super::task::read_json;
use crate::client::progress::Progress as _;
use crate::layout;
use crate::restore::node;
use crate::restore::order::{self, RestoreOrder};
use crate::server_control::replace_dir;
use crate::workspace::Workspace;

/// In the workspace: exists once the staged data is complete.
const STAGED_FILE: &str = "staged.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
struct Staged {
    identity: Identity,
    warnings: String,
}

/// Stages the restored data in the workspace. Returns the warnings for the operator.
pub(super) fn stage(
    local: &LocalNode,
    journal: &mut Journal,
    order: &RestoreOrder,
) -> Result<String> {
    Ok(local.runtime.block_on(staged(local, journal, order))?.warnings)
}

/// Installs the restored data. Retries until it succeeds, because other nodes may already have discarded their data.
pub(super) fn install(local: &LocalNode, journal: &mut Journal, order: &RestoreOrder) -> String {
    let mut stopped = None;
    loop {
        let mut attempt = || {
            // From here on, this node notifies the other nodes of the restore.
            write_json(&local.dir.join(order::FILE), order, 0o600)?;
            if stopped.is_none() {
                stopped = Some(StoppedNode::new(local, journal)?);
            }
            // The operator may have corrected the configuration since the last attempt.
            replace_data(&LocalNode::open(&local.dir)?, journal, order)
        };
        match attempt() {
            Ok(()) => return format!("Node {} has been restored.", local.node.id),
            Err(error) => {
                journal.report(&format!("Retrying the restore after an error: {error:#}"))
            }
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Stages the data, unless an earlier task has done so.
async fn staged(local: &LocalNode, journal: &mut Journal, order: &RestoreOrder) -> Result<Staged> {
    let (config, workspace) = (&local.config, Workspace::of(&local.config));
    let earlier: Option<Staged> = read_json(&workspace.path(STAGED_FILE))?;
    if let Some(staged) =
        earlier.filter(|staged| staged.identity.restored == Some(order.restore.id))
    {
        return Ok(staged);
    }
    config.server_control().check_replacement().await?;
    let plan = order.restore.plan(order.store(config).await?).await?;
    if let (Mode::Attached, Some(dir)) = (config.postgres.mode, &config.operations.data_dir) {
        let (server, backup) = (postgres::major_of(dir)?, plan.record.postgres_version / 10_000);
        ensure!(
            server == backup,
            "the backup needs PostgreSQL {backup}, but the server has version {server}"
        );
    }
    let current = layout::identity(&local.cluster, local.node.id).unwrap_or_else(|_| Identity {
        incarnation: Incarnation(0),
        ..local.node.first_identity(&local.cluster)
    });
    let mut identity = node::next_incarnation(&plan.record, &current, order.restore.id)?;
    identity.incarnation = identity.incarnation.max(order.restore.incarnation_of(identity.node));
    journal.report("Fetching the backup");
    let members =
        order.nodes.iter().map(|node| (node.id, order.restore.incarnation_of(node.id))).collect();
    let short = node::prepare(&plan, config, &workspace, &identity, &members, journal).await?;
    let warning = |sequence| {
        format!(
            "Sequence {sequence} has too few values to assign a range to each node; nextval() might return \
             duplicates.\n"
        )
    };
    let staged = Staged { identity, warnings: short.iter().map(warning).collect() };
    staged.warnings.lines().for_each(|warning| tracing::warn!("{warning}"));
    write_json(&workspace.path(STAGED_FILE), &staged, 0o600)?;
    Ok(staged)
}

fn replace_data(local: &LocalNode, journal: &mut Journal, order: &RestoreOrder) -> Result<()> {
    let (config, id, server) = (&local.config, local.node.id, local.config.server_control());
    if journal.record.saved.installed.is_none() {
        local.runtime.block_on(server.check_replacement())?;
        server.stop(|text| journal.report(text))?;
        let Staged { identity, warnings } =
            local.runtime.block_on(staged(local, journal, order))?;
        journal.report("Replacing the data");
        let workspace = Workspace::of(config);
        raft::reset(&config.raft.dir, order.founder == Some(id))?;
        server.replace_data(&workspace.data_dir())?;
        replace_dir(&workspace.spools, &config.replication.spool_dir)?;
        write_layout(local, order, &identity)?;
        journal.update(|record| record.saved.installed = Some(warnings))?;
    }
    if order.job.is_none() && local.cluster.is_spread() && order.nodes.len() > 1 {
        local
            .runtime
            .block_on(async { order.restore.note(&order.store(config).await?, id).await })?;
    }
    server.start()
}

/// Writes the node's member list, its identity and `cluster.json`. Nodes may have joined or left since these files were
/// written, and the new Raft log starts with the members that they list.
fn write_layout(local: &LocalNode, order: &RestoreOrder, identity: &Identity) -> Result<()> {
    let _lock = layout::lock_directory(&local.cluster.data)?;
    let mut cluster = local.cluster.clone();
    let known = |node: &layout::Node| local.cluster.node(node.id.get()).unwrap_or(node).clone();
    cluster.nodes = order.nodes.iter().map(known).collect();
    cluster.restored = identity.restored;
    layout::write_members(&cluster, identity.node)?;
    layout::write_identity(&cluster, identity)?;
    layout::save(&cluster)
}
