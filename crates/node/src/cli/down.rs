//! `synapsedb down`: stops the cluster on this host, and with `--destroy` removes it.

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use synapsedb_cluster::os::log_file::FILES_KEPT_MAX;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::layout::{self, CLUSTER_FILE, Cluster};
use synapsedb_ops::operations::{self, local_restore};
use synapsedb_ops::supervisor::{self, AGENT_STOP, SERVER_STOP};

use super::progress::Progress;
use super::{DataDir, api, output, sample};

/// The arguments of `down`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Permanently delete the cluster's directory and the data in it
    #[arg(long)]
    destroy: bool,
    /// Do not prompt for confirmation
    #[arg(long, requires = "destroy")]
    yes: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let data = arguments.data.path()?;
    let Some(cluster) = layout::find(&data)? else {
        super::print_line(format_args!("There is no cluster in {}.", data.display()));
        return Ok(ExitCode::SUCCESS);
    };
    if arguments.destroy && !arguments.yes {
        confirm(&data)?;
    }
    // The running agents know which nodes exist on other hosts.
    hand_over(&arguments.data.cluster().unwrap_or_else(|_| cluster.clone()));
    let stopped = stop(&cluster)?;
    super::print_line(format_args!(
        "{}",
        if stopped { "The cluster is stopped." } else { "The cluster was not running." }
    ));
    if arguments.destroy {
        destroy(&cluster)?;
        let backups = data.join(synapsedb_backup::FOLDER);
        // Only an empty directory is removed.
        let _ = std::fs::remove_dir(&backups);
        let _ = std::fs::remove_dir(&data);
        super::print_line(match backups.exists() {
            true => format!(
                "Removed {}, except for its backups in {}.",
                data.display(),
                backups.display()
            ),
            false => format!("Removed {}.", data.display()),
        });
    }
    Ok(ExitCode::SUCCESS)
}

/// If other hosts keep running, switches over to one of them first, so that no client gets an error.
fn hand_over(cluster: &Cluster) {
    let here = cluster.here();
    let Some(node) = here.first().filter(|_| here.len() < cluster.nodes.len()) else { return };
    let body = serde_json::json!({ "leader": node.id });
    if let Ok(done) = api::post_within(node, "/switchover", &body, api::LONG) {
        super::print_line(format_args!("Node {} is the primary now.", done["primary"]));
    }
}

fn confirm(data: &Path) -> Result<()> {
    if !std::io::stdin().is_terminal() {
        bail!(
            "--destroy removes all data in {}; nothing was changed. Specify --yes to confirm",
            data.display()
        );
    }
    output::prompt(&format!("Remove the cluster in {} with all its data?", data.display()))
}

/// Stops the supervisor, agents and servers, including those left by a killed parent; returns whether any ran.
pub(super) fn stop(cluster: &Cluster) -> Result<bool> {
    let mut stopped = false;
    let mut progress = Progress::start("Stopping the cluster");
    if let Some(process) = supervisor::running(cluster) {
        stopped = true;
        process.signal(Signal::TERM);
        let report = |text: &str| progress.set_message(&format!("Stopping {text}"));
        if !supervisor::await_exit(cluster, process, AGENT_STOP + SERVER_STOP, report) {
            bail!("the supervisor (pid {}) did not stop; nothing else was changed", process.pid());
        }
    }
    let left: Vec<_> = cluster
        .nodes
        .iter()
        .filter_map(|node| Some((node.id, supervisor::running_agent(cluster, node)?)))
        .collect();
    for (_, process) in &left {
        process.signal(Signal::TERM);
    }
    for (id, process) in &left {
        stopped = true;
        progress.set_message(&format!("Stopping node {id}"));
        let report = |text: &str| progress.set_message(&format!("Stopping {text}"));
        if !supervisor::await_exit(cluster, *process, AGENT_STOP, report) {
            process.signal(Signal::KILL);
            process.wait_gone(AGENT_STOP);
        }
    }
    for node in &cluster.nodes {
        supervisor::stop_worker(&cluster.node_dir(node.id));
        let pgdata = cluster.node_dir(node.id).join("pgdata");
        let report =
            |text: &str| progress.set_message(&format!("Stopping node {}: {text}", node.id));
        stopped |=
            synapsedb_cluster::postgres::stop_reporting(&pgdata, SERVER_STOP, report)?.is_some();
    }
    progress.clear();
    Ok(stopped)
}

/// Removes only what `init` created. `cluster.json` is removed last, so that an interrupted run can be resumed.
pub(super) fn destroy(cluster: &Cluster) -> Result<()> {
    let mut names = vec!["ca".to_owned(), "ca.partial".to_owned()];
    // This includes the nodes that have left.
    for number in 1..=NodeId::MAX {
        names.push(format!("node-{number}"));
        names.push(format!("node-{number}.partial"));
    }
    for node in &cluster.nodes {
        if !node.socket_dir.starts_with(&cluster.data) {
            remove(&node.socket_dir)?;
        }
    }
    for log in ["supervisor.log", layout::AUDIT_FILE] {
        names.extend((0..=FILES_KEPT_MAX).map(|number| format!("{log}.{number}")));
        names.push(log.to_owned());
    }
    names.extend(
        [
            "supervisor.pid",
            local_restore::MARKER,
            operations::LOCK_FILE,
            "cluster.partial",
            sample::MARKER,
            CLUSTER_FILE,
        ]
        .map(str::to_owned),
    );
    for name in names {
        remove(&cluster.data.join(name))?;
    }
    // The directory remains if it contains foreign files.
    let _ = std::fs::remove_dir(&cluster.data);
    Ok(())
}

fn remove(path: &Path) -> Result<()> {
    synapsedb_cluster::os::files::remove(path).context("run `synapsedb down --destroy` again")
}
