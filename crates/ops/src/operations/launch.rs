//! The client of the operations. It submits a job if the cluster can run one, and otherwise runs the tasks of this
//! host's nodes.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use synapsedb_cluster::postgres::Binaries;
use synapsedb_core::state::Level;
use time::format_description::well_known::Rfc3339;

use super::api::{ReseedBody, RestoreBody, RestoreTestBody, StartedBody, UpdateBody};
use super::local::{self, Dispatcher};
use super::local_restore::{CheckedRestore, elsewhere};
use super::report::NodeReport;
use super::task::{Reseed, Scope, Task};
use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::client::{api, health};
use crate::layout::{self, Cluster, Node};
use crate::restore::Target;

/// How an operation runs.
pub enum Launched {
    /// The job with this ID runs it.
    Job(String),
    /// The operation has run on this host, with this result.
    Done(String),
}

/// Starts a rolling update. With `bin_dir`, the servers of this host get the binaries in that directory.
pub fn update(
    cluster: &Cluster,
    body: &UpdateBody,
    bin_dir: Option<&Path>,
    progress: &mut dyn Progress,
) -> Result<Launched> {
    let mut nodes = cluster.here();
    nodes.retain(|node| body.node.is_none_or(|only| only == node.id.get()));
    if let Some(agent) = coordinator(cluster).filter(|_| bin_dir.is_none()) {
        return submit(agent, "/operations/update", body);
    }
    ensure!(
        !nodes.is_empty(),
        "no such node runs on this host (synapsedb node ls); nothing was changed"
    );
    ensure!(cluster.nodes.iter().any(health::runs), api::NO_AGENT_RESPONDS);
    let scope = match bin_dir {
        Some(dir) => Scope::Binaries(Binaries::find(Some(&std::path::absolute(dir)?), None)?.dir),
        None => body.scope()?,
    };
    let (dispatcher, all, mut lines) = (Dispatcher::new(cluster)?, nodes.len(), Vec::new());
    for node in local::restart_order(cluster, nodes) {
        let task = Task::Restart {
            scope: scope.clone(),
            timeout_s: body.timeout_s(),
            is_stall_timeout: body.timeout_s.is_none(),
        };
        let restarted = dispatcher.run_on(node, task, progress);
        lines.push(
            restarted.with_context(|| {
                format!("the update stopped after {} of {all} nodes", lines.len())
            })?,
        );
    }
    if let (Scope::Binaries(dir), None) = (scope, body.node) {
        // For nodes that join later.
        let mut cluster = cluster.clone();
        cluster.bin_dir = Some(dir);
        layout::save(&cluster)?;
        let advice = "A backup can be restored only with the major version that took it. Take a new backup: synapsedb \
                      backup now";
        lines.push(advice.to_owned());
    }
    if !elsewhere(cluster).is_empty() {
        lines.push("Run the same command on the other hosts, one host at a time.".to_owned());
    }
    Ok(Launched::Done(lines.join("\n")))
}

/// Starts the reseed of a node.
pub fn reseed(
    cluster: &Cluster,
    node: &Node,
    options: Reseed,
    progress: &mut dyn Progress,
) -> Result<Launched> {
    // A job would wait for the node's agent, whereas a command on the node's host does not need the agent.
    let is_local =
        options.store.is_some() || !elsewhere(cluster).contains(&node) && !health::runs(node);
    if let Some(agent) = coordinator(cluster).filter(|_| !is_local) {
        let timeout_s =
            (!options.is_stall_timeout).then(|| options.timeout_s.try_into().unwrap_or(u32::MAX));
        return submit(
            agent,
            "/operations/reseed",
            &ReseedBody { node: node.id.get(), source: options.source, timeout_s },
        );
    }
    Dispatcher::new(cluster)?.run_on(node.id, Task::Reseed(options), progress).map(Launched::Done)
}

/// Starts a restore of the cluster.
pub fn restore(
    cluster: &Cluster,
    checked: &CheckedRestore,
    progress: &mut dyn Progress,
) -> Result<Launched> {
    if let Some(agent) =
        coordinator(cluster).filter(|_| checked.from.is_none() && !checked.is_started)
    {
        // A relative time has moved since the operator confirmed it.
        let target = match checked.plan.target {
            Target::Time(at) => at.format(&Rfc3339)?,
            _ => checked.restore.asked().to_owned(),
        };
        return submit(agent, "/operations/restore", &RestoreBody { target });
    }
    checked.run_here(cluster, progress).map(Launched::Done)
}

/// Starts the restore test of a backup.
pub fn restore_test(
    cluster: &Cluster,
    backup: String,
    database: Option<String>,
    progress: &mut dyn Progress,
) -> Result<Launched> {
    if let Some(agent) = coordinator(cluster) {
        return submit(
            agent,
            "/operations/restore-test",
            &RestoreTestBody { backup: Some(backup), database },
        );
    }
    let node = cluster.first_here()?.id;
    Dispatcher::new(cluster)?
        .run_on(node, Task::RestoreTest { backup, database }, progress)
        .map(Launched::Done)
}

/// Whether an operation would run as a job.
pub fn can_run_jobs(cluster: &Cluster) -> bool {
    coordinator(cluster).is_some()
}

/// A node that can start a job, preferably on this host.
fn coordinator(cluster: &Cluster) -> Option<&Node> {
    let can_coordinate =
        |node: &&Node| health::serves(node) && NodeReport::fetch(cluster, node).is_ok();
    Agents::new(cluster).state_now().filter(|state| state.level >= Level::TERMS)?;
    cluster.here().into_iter().chain(elsewhere(cluster)).find(can_coordinate)
}

fn submit(agent: &Node, route: &str, body: &impl Serialize) -> Result<Launched> {
    let response = api::post_within(agent, route, &serde_json::to_value(body)?, api::LONG)?;
    Ok(Launched::Job(serde_json::from_value::<StartedBody>(response)?.job))
}
