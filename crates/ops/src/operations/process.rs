//! Starts the worker process of a task, and stops or restarts the agent on its behalf.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::os::pid_file::{self, PidFile};
use synapsedb_cluster::os::process::Process;
use synapsedb_cluster::runtime::wait::Wait;
use synapsedb_cluster::runtime::watchdog::EXCHANGED;

use super::task::{Dispatch, Record};
use crate::layout::{Cluster, Node};
use crate::supervisor::{self, AGENT_STOP, WORKER_PID_FILE};

/// In a node's directory: the output of the node's tasks and of their private servers.
pub(super) const LOG_FILE: &str = "task.log";
/// In a node's directory: the PID of an agent that must start itself again when it has stopped.
const RESTART_FILE: &str = "agent.restart";

/// Whether this agent, which is stopping, must start itself again.
pub fn is_restart_requested(node_dir: &Path) -> bool {
    std::fs::read_to_string(node_dir.join(RESTART_FILE))
        .is_ok_and(|pid| pid.parse() == Ok(std::process::id()))
}

pub(super) fn clear_restart_request(node_dir: &Path) -> Result<()> {
    remove(&node_dir.join(RESTART_FILE))
}

/// Records a task unless the node has it already, and returns whether it is new.
pub(super) fn accept(node_dir: &Path, dispatch: Dispatch) -> Result<bool> {
    if let Some(Record { dispatch: previous, .. }) = Record::read(node_dir)? {
        if previous.id == dispatch.id {
            return Ok(false);
        }
        if previous.task.is_abandonable() {
            supervisor::stop_worker(node_dir);
        }
    }
    Record::create(node_dir, dispatch).map(|()| true)
}

/// Returns the node's task, and starts a worker if the task is unfinished and has none.
pub(super) fn resume(node_dir: &Path) -> Result<Option<Record>> {
    let record = Record::read(node_dir)?;
    let is_unfinished = record.as_ref().is_some_and(|record| record.outcome.is_none());
    if is_unfinished && pid_file::holder(&node_dir.join(WORKER_PID_FILE)).is_none() {
        spawn_worker(node_dir).context("could not start the worker process")?;
    }
    Ok(record)
}

/// Stops the agent, and returns the lock that keeps the next agent from running.
pub(super) fn hold_agent(
    cluster: &Cluster,
    node: &Node,
    report: impl FnMut(&str),
) -> Result<PidFile> {
    let marker = supervisor::running(cluster).is_none().then_some(RESTART_FILE);
    lock_out(cluster, node, marker, report)
}

/// Stops the agent and its server, and returns the lock that keeps the supervisor from restarting them.
pub fn stop_agent(cluster: &Cluster, node: &Node) -> Result<PidFile> {
    let lock = lock_out(cluster, node, None, |_| {})?;
    synapsedb_cluster::postgres::stop_leftover(
        &cluster.node_dir(node.id).join("pgdata"),
        supervisor::SERVER_STOP,
    )?;
    Ok(lock)
}

/// Replaces the agent with the installed binary. Under a supervisor, the next agent takes over the clients.
pub(crate) fn replace_agent(cluster: &Cluster, node: &Node) -> Result<()> {
    let Some(agent) = supervisor::running_agent(cluster, node) else { return Ok(()) };
    let marker = if supervisor::running(cluster).is_some() { EXCHANGED } else { RESTART_FILE };
    terminate(cluster, node, agent, Some(marker), |_| {})
}

fn lock_out(
    cluster: &Cluster,
    node: &Node,
    marker: Option<&str>,
    mut report: impl FnMut(&str),
) -> Result<PidFile> {
    loop {
        if let Some(agent) = supervisor::running_agent(cluster, node) {
            terminate(cluster, node, agent, marker, &mut report)?;
        }
        match PidFile::acquire(&cluster.node_dir(node.id).join("agent.pid")) {
            // The supervisor has restarted the agent in the meantime.
            Err(_) if supervisor::running_agent(cluster, node).is_some() => {}
            lock => return lock,
        }
    }
}

fn terminate(
    cluster: &Cluster,
    node: &Node,
    agent: Process,
    marker: Option<&str>,
    report: impl FnMut(&str),
) -> Result<()> {
    let path = marker.map(|name| cluster.node_dir(node.id).join(name));
    if let Some(path) = &path {
        std::fs::write(path, agent.pid().to_string())
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    agent.signal(Signal::TERM);
    let is_running = || match marker {
        // The process keeps its PID, and removes the marker when it starts again.
        Some(RESTART_FILE) => agent.is_alive() && path.as_deref().is_some_and(Path::exists),
        // The process can remain as a relay for its clients.
        Some(_) => supervisor::running_agent(cluster, node) == Some(agent),
        None => agent.is_alive(),
    };
    let mut monitor = supervisor::server_monitor(&cluster.node_dir(node.id));
    Wait::unless_stalled(AGENT_STOP)
        .until(|| !is_running(), || monitor.observe(), report)
        .with_context(|| {
            format!("the agent of node {} (PID {}) did not stop", node.id, agent.pid())
        })?;
    path.as_deref().map_or(Ok(()), remove)
}

fn spawn_worker(node_dir: &Path) -> Result<()> {
    let path = node_dir.join(LOG_FILE);
    let log = OpenOptions::new().create(true).append(true).open(path)?;
    // The installed binary may be a new version that does not work.
    let mut worker = Command::new("/proc/self/exe")
        .arg0("synapsedb")
        .arg("run-task")
        .arg(node_dir)
        .env_remove("POSTGRES_PASSWORD")
        .env_remove("POSTGRES_PASSWORD_FILE")
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    std::thread::spawn(move || worker.wait());
    Ok(())
}
