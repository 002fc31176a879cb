//! Supervises the agents of one host: runs one child process per node, and restarts it when it exits.
//!
//! **Runs on:** each host of `synapsedb up`, as one process in addition to the agents. **Invariant:** the supervisor
//! holds no state that an agent needs; a new supervisor adopts the agents of one that was killed.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process_group};
use synapsedb_cluster::os::pid_file::{self, PidFile};
use synapsedb_cluster::os::process::Process;
use synapsedb_cluster::postgres::progress::ServerMonitor;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::wait::Wait;
use synapsedb_cluster::runtime::watchdog::{AgentEvent, Watchdog};
use synapsedb_core::ids::NodeId;
use synapsedb_core::stall::Work;
use tokio::process::Child;

use crate::config::AgentConfig;
use crate::layout::ports::{self, PortConflict};
use crate::layout::{Cluster, Node};
use crate::workspace::Workspace;

/// In a node's directory: the program that runs instead of the installed one, after an update was rolled back.
pub const FALLBACK: &str = "synapsedb.fallback";
/// In a node's directory: locked by the process that runs the node's task.
pub const WORKER_PID_FILE: &str = "task.pid";
/// How long an agent may take to stop before it is killed. Progress of its server's shutdown restarts this time.
pub const AGENT_STOP: Duration = Duration::from_secs(60);
/// How long the shutdown of a server that a killed agent has left may stall.
pub const SERVER_STOP: Duration = Duration::from_secs(30);
/// The initial delay before restarting an agent that has failed to start; it doubles with each attempt.
const RETRY_MIN: Duration = Duration::from_millis(250);
/// The maximum restart delay.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// An agent that ran for this long has not failed to start.
const STABLE: Duration = Duration::from_secs(5);
/// The interval for checking whether an adopted agent still holds its PID file.
const HELD_POLL: Duration = Duration::from_millis(500);
/// The interval for checking whether nodes have joined or left.
const NODES_POLL: Duration = Duration::from_secs(1);

/// In a node's directory: a value that changes whenever the agent exits or cannot be launched.
const EXIT_FILE: &str = "agent.exited";
/// After this many exits, an agent is not expected to start.
const EXITS_MAX: u32 = 3;

/// Detects from another process that an agent keeps exiting, even if it exits before it writes its PID file.
pub struct ExitWatch {
    file: PathBuf,
    started: Instant,
    last: Vec<u8>,
    exits: u32,
}

impl ExitWatch {
    /// Starts watching a node's agent. Earlier exits do not count.
    pub fn new(cluster: &Cluster, node: &Node) -> Self {
        let file = cluster.node_dir(node.id).join(EXIT_FILE);
        Self {
            last: std::fs::read(&file).unwrap_or_default(),
            file,
            started: Instant::now(),
            exits: 0,
        }
    }

    /// Polls for another exit. Exits during the first seconds alone are tolerated, because their cause can be brief.
    pub fn keeps_exiting(&mut self) -> bool {
        let current = std::fs::read(&self.file).unwrap_or_default();
        if current.is_empty() || current == self.last {
            return false;
        }
        (self.last, self.exits) = (current, self.exits + 1);
        self.exits >= EXITS_MAX && self.started.elapsed() > STABLE
    }
}

/// The supervisor of a cluster, if one runs.
pub fn running(cluster: &Cluster) -> Option<Process> {
    pid_file::holder(&cluster.supervisor_pid_file())
}

/// The agent of a node, if one runs.
pub fn running_agent(cluster: &Cluster, node: &Node) -> Option<Process> {
    pid_file::holder(&cluster.node_dir(node.id).join("agent.pid"))
}

/// The ports that `nodes` need on this host and that are in use, except by those nodes. `split` is the port of the
/// split endpoint.
pub fn port_conflicts(cluster: &Cluster, nodes: &[&Node], split: Option<u16>) -> Vec<PortConflict> {
    let is_running = |node: &&&Node| {
        running_agent(cluster, node).is_some()
            || synapsedb_cluster::postgres::is_running(&cluster.node_dir(node.id).join("pgdata"))
    };
    let running: Vec<_> = nodes.iter().filter(is_running).map(|node| node.id).collect();
    let plan = ports::Plan {
        read: cluster.read_port,
        write: cluster.write_port,
        split,
        stats: ports::stats(cluster.port_base),
        nodes: nodes.iter().map(|node| (node.id, node.ports)).collect(),
    };
    plan.taken(&running)
}

/// Blocks until a supervisor or an agent has exited, unless the shutdown of this host's servers stalls for `limit`.
/// Returns whether the process has exited.
pub fn await_exit(
    cluster: &Cluster,
    process: Process,
    limit: Duration,
    report: impl FnMut(&str),
) -> bool {
    let monitor = |node: &Node| (node.id, server_monitor(&cluster.node_dir(node.id)));
    let mut monitors: Vec<_> = cluster.nodes.iter().map(monitor).collect();
    let observe = || {
        let mut work = Work::default();
        for (id, monitor) in &mut monitors {
            work.include(&format!("node {id}"), monitor.observe());
        }
        work
    };
    Wait::unless_stalled(limit).until(|| !process.is_alive(), observe, report).is_ok()
}

/// Observes a node's server, even if its configuration has become invalid.
pub(crate) fn server_monitor(node_dir: &Path) -> ServerMonitor {
    match AgentConfig::of_node(node_dir) {
        Ok(config) => config.server_control().monitor(),
        Err(_) => ServerMonitor::new(&node_dir.join("pgdata")),
    }
}

/// Interrupts a node's task, which its agent resumes, and stops the task's private servers.
pub fn stop_worker(node_dir: &Path) {
    if let Some(worker) = pid_file::holder(&node_dir.join(WORKER_PID_FILE)) {
        // The group includes programs such as pg_basebackup.
        if let Some(group) = i32::try_from(worker.pid()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        worker.wait_gone(SERVER_STOP);
    }
    if let Ok(config) = AgentConfig::of_node(node_dir)
        && let Err(error) = Workspace::of(&config).stop_servers()
    {
        tracing::warn!("{error:#}");
    }
}

/// Runs the agents until `stop` is cancelled, then stops them and their servers. `program` is the agent's binary.
///
/// # Errors
/// Another supervisor is running. Nothing is started in that case.
pub async fn run(cluster: &Cluster, program: &Path, stop: Shutdown) -> Result<()> {
    let _lock = PidFile::acquire(&cluster.supervisor_pid_file())?;
    let mut watches = tokio::task::JoinSet::new();
    let mut watched: BTreeMap<NodeId, Shutdown> = BTreeMap::new();
    let mut nodes = here(cluster, &watched);
    loop {
        let there = |id: &NodeId| nodes.iter().any(|node| node.id == *id);
        watched.retain(|id, until| {
            if !there(id) {
                until.cancel();
            }
            there(id)
        });
        for node in &nodes {
            watched.entry(node.id).or_insert_with(|| {
                let watch = AgentMonitor {
                    name: format!("node {}", node.id),
                    dir: cluster.node_dir(node.id),
                    program: program.to_owned(),
                };
                let until = stop.child_token();
                watches.spawn(watch.run(until.clone()));
                until
            });
        }
        tokio::select! {
            () = stop.cancelled() => break,
            () = tokio::time::sleep(NODES_POLL) => {}
        }
        // Nodes can join and leave. A file that cannot be read at the moment is ignored.
        if let Ok(Some(now)) = crate::layout::find(&cluster.data) {
            nodes = here(&now, &watched);
        }
    }
    while let Some(ended) = watches.join_next().await {
        ended.context("the task that monitors an agent panicked")?;
    }
    Ok(())
}

/// The nodes that run on this host. A node that is already known stays included while its name cannot be resolved.
fn here(cluster: &Cluster, known: &BTreeMap<NodeId, Shutdown>) -> Vec<Node> {
    let is_here = |node: &&Node| {
        known.contains_key(&node.id)
            || node.host.is_none()
            || cluster.node_dir(node.id).is_dir() && node.is_here()
    };
    cluster.nodes.iter().filter(is_here).cloned().collect()
}

/// Monitors and restarts the agent of one node.
struct AgentMonitor {
    name: String,
    dir: PathBuf,
    program: PathBuf,
}

/// A running agent.
struct Agent {
    process: Process,
    /// The child process; `None` if the agent was adopted.
    child: Option<Child>,
    /// The PID file that the agent holds.
    pid_file: PathBuf,
    /// Cancelled when the agent hands over, while its clients wait for the next agent.
    made_way: Shutdown,
}

impl Agent {
    /// Whether a signal has terminated the agent.
    fn was_killed(&mut self) -> bool {
        let status = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
        status.is_some_and(|status| status.code().is_none())
    }

    /// Waits until the agent exits, and describes how it exited. Cancel safe.
    async fn ended(&mut self) -> String {
        match &mut self.child {
            Some(child) => match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => format!("lost: {error}"),
            },
            None => {
                // A task's worker holds the agent's lock for a while, and keeps running after it has released it.
                while pid_file::holder(&self.pid_file).is_some() {
                    let _ = tokio::time::timeout(HELD_POLL, self.process.gone()).await;
                }
                "adopted, its status is unknown".to_owned()
            }
        }
    }
}

impl AgentMonitor {
    async fn run(self, stop: Shutdown) {
        let mut wait = RETRY_MIN;
        while !stop.is_cancelled() {
            let (born, mut was_killed) = (Instant::now(), false);
            match self.find_or_start() {
                Ok(mut agent) => {
                    let made_way = agent.made_way.clone();
                    tokio::select! {
                        () = made_way.cancelled() => continue,
                        how = agent.ended() => {
                            tracing::warn!("the agent of {} exited ({how}); restarting it", self.name);
                            was_killed = agent.was_killed();
                        }
                        () = stop.cancelled() => {
                            self.stop(&mut agent).await;
                            break;
                        }
                    }
                }
                Err(error) => {
                    tracing::error!("could not start the agent of {}: {error:#}", self.name)
                }
            }
            // A slow or full disk must not delay the restart.
            let (file, exit) = (self.dir.join(EXIT_FILE), uuid::Uuid::new_v4().to_string());
            tokio::task::spawn_blocking(move || std::fs::write(file, exit));
            if born.elapsed() > STABLE {
                wait = RETRY_MIN;
                // Restart a killed agent before its lease expires. Any other agent is restarted after a delay,
                // because the process that stopped the agent may need to take its place.
                if was_killed {
                    continue;
                }
            }
            crate::log_rotation::rotate_once(self.dir.clone());
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(wait) => {}
            }
            wait = (wait * 2).min(RETRY_MAX);
        }
        // This also covers an agent that was killed during the wait.
        let (dir, pgdata) = (self.dir.clone(), self.dir.join("pgdata"));
        let stopped = tokio::task::spawn_blocking(move || {
            stop_worker(&dir);
            synapsedb_cluster::postgres::stop_leftover(&pgdata, SERVER_STOP)
        });
        if let Ok(Err(error)) = stopped.await {
            tracing::error!("{}: {error:#}", self.name);
        }
    }

    /// Adopts the running agent, or starts one.
    fn find_or_start(&self) -> Result<Agent> {
        let pid_file = self.dir.join("agent.pid");
        if let Some(process) = pid_file::holder(&pid_file) {
            tracing::info!(pid = process.pid(), "adopted the running agent of {}", self.name);
            return Ok(Agent { process, child: None, pid_file, made_way: Shutdown::new() });
        }
        let log_file = self.dir.join("agent.log");
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log_file)
            .with_context(|| format!("could not open {}", log_file.display()))?;
        let fallback = self.dir.join(FALLBACK);
        let program = if fallback.exists() { &fallback } else { &self.program };
        let mut command = Command::new(program);
        let watchdog =
            Watchdog::over(&mut command).context("could not create the watchdog socket")?;
        command
            .args(["agent", "--config"])
            .arg(self.dir.join("agent.toml"))
            .env_remove("POSTGRES_PASSWORD")
            .env_remove("POSTGRES_PASSWORD_FILE")
            .current_dir("/")
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group, so that Ctrl-C reaches only the supervisor, which stops agents cleanly.
            .process_group(0);
        let child = tokio::process::Command::from(command)
            .spawn()
            .with_context(|| format!("could not run {}", program.display()))?;
        let process = child
            .id()
            .and_then(Process::find)
            .context("the agent exited immediately; see agent.log")?;
        tracing::info!(pid = process.pid(), "started the agent of {}", self.name);
        let (name, made_way) = (self.name.clone(), Shutdown::new());
        let told = made_way.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = process.gone() => {}
                found = watchdog.watch(process) => match found {
                    AgentEvent::HandingOver => told.cancel(),
                    AgentEvent::Frozen => {
                        tracing::warn!("the agent of {name} is unresponsive: killing it, which ends its sessions");
                        process.signal(Signal::KILL);
                    }
                },
            }
        });
        Ok(Agent { process, child: Some(child), pid_file, made_way })
    }

    async fn stop(&self, agent: &mut Agent) {
        agent.process.signal(Signal::TERM);
        let (wait, mut monitor) = (Wait::unless_stalled(AGENT_STOP), server_monitor(&self.dir));
        let report = |text: &str| tracing::info!("stopping {}: {text}", self.name);
        if wait.run(agent.ended(), || monitor.observe(), report).await.is_ok() {
            tracing::info!("stopped the agent of {}", self.name);
            return;
        }
        tracing::warn!("the agent of {} did not stop within {AGENT_STOP:?}: killing it", self.name);
        agent.process.signal(Signal::KILL);
        // A process that waits for a failed disk does not exit.
        let _ = tokio::time::timeout(AGENT_STOP, agent.ended()).await;
    }
}
