//! `synapsedb up`: starts a cluster, creating it first if necessary.

use std::fs::OpenOptions;
use std::net::IpAddr;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use sd_notify::NotifyState;
use synapsedb_cluster::os::process::{Process, own_program};
use synapsedb_cluster::postgres::{Binaries, Mode};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::client::wait::ClusterWait;
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::{self, Cluster, Node};
use synapsedb_ops::operations::local_restore;
use synapsedb_ops::supervisor::{self, ExitWatch};

use super::progress::Progress;
use super::{DataDir, FAILURE, endpoints, health, init, logs, sample};

/// How often the nodes are polled.
const POLL: Duration = Duration::from_millis(250);
/// What `up` prints, for users and for scripts, when every node has received a row from every other node.
const SUCCESS: &str = "Cluster initialization successful!";
/// How long a starting cluster may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// How many log lines are shown for a node that failed.
const LOG_LINES: usize = 15;

/// The arguments of `up`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    options: init::LayoutArguments,
    /// Return when the cluster is ready, and leave it running in the background
    #[arg(long, short)]
    detach: bool,
    /// Do not create the sample tables (users and orders) in a new cluster
    #[arg(long)]
    no_sample: bool,
    /// Create the sample tables even if the new cluster has attached servers
    #[arg(long, conflicts_with = "no_sample")]
    sample: bool,
    /// Time to wait for the cluster to become ready, in seconds [default: 180 seconds without progress]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    // Checked before anything is created: without a server there is nothing to run.
    let known = layout::find(&arguments.options.data.path()?)?;
    if known.is_none_or(|known| !local_nodes(&known).is_empty()) {
        Binaries::find(arguments.options.bin_dir.as_deref(), None)?;
    }
    let (cluster, made) = arguments.options.find_or_create()?;
    // The database of an attached server may already belong to an application.
    let has_attached_server = cluster.nodes.iter().any(|node| is_attached(&cluster, node));
    if arguments.no_sample || !arguments.sample && has_attached_server {
        sample::leave_out(&cluster)?;
    }
    let timeout = Timeout::explicit_or(arguments.timeout, STALL_TIMEOUT);
    for id in cluster.nodes.iter().filter(|node| cluster.is_lost(node)).map(|node| node.id) {
        super::eprint_line(format_args!(
            "Node {id} cannot start: {} is missing or incomplete. Mount it, or replace the node with `synapsedb node \
             part {id}` and `synapsedb node join`.",
            cluster.node_dir(id).display()
        ));
    }
    if cluster.here().is_empty() {
        report_moved_nodes(&cluster);
    }
    if local_nodes(&cluster).is_empty() {
        report_removed_nodes(&cluster);
        super::eprint_line(format_args!(
            "All nodes are on other hosts and must be started there; waiting for them."
        ));
        return Ok(report(&cluster, wait_ready(&cluster, timeout, &Shutdown::new()), SUCCESS));
    }
    if let Some(process) = supervisor::running(&cluster) {
        super::print_line(format_args!(
            "The cluster in {} is already running (supervisor {}).",
            cluster.data.display(),
            process.pid()
        ));
        return Ok(report(
            &cluster,
            wait_ready(&cluster, timeout, &Shutdown::new()),
            "It is ready.",
        ));
    }
    local_restore::refuse_unfinished(&cluster)?;
    refuse_taken_ports(&cluster)?;
    super::eprint_line(format_args!(
        "{} the cluster in {}",
        if made { "Created" } else { "Starting" },
        cluster.data.display()
    ));
    if arguments.detach {
        let process = detach(&cluster)?;
        let stop = Shutdown::new();
        let ended = wait_with(&cluster, timeout, &stop, Some(process));
        return Ok(report(&cluster, ended, SUCCESS));
    }
    foreground(&cluster, timeout)
}

/// The nodes that the supervisor starts, either immediately or as soon as their DNS records are current.
fn local_nodes(cluster: &Cluster) -> Vec<&Node> {
    let here = cluster.here();
    if !here.is_empty() {
        return here;
    }
    cluster.nodes.iter().filter(|node| has_run_here(cluster, node) && has_dns_name(node)).collect()
}

fn has_run_here(cluster: &Cluster, node: &Node) -> bool {
    cluster.node_dir(node.id).join("raft").exists()
}

fn has_dns_name(node: &Node) -> bool {
    node.host_name().parse::<IpAddr>().is_err()
}

/// Names the nodes that have run in this directory, but whose address the host does not have.
fn report_moved_nodes(cluster: &Cluster) {
    for node in cluster.nodes.iter().filter(|node| has_run_here(cluster, node)) {
        let (id, host) = (node.id, node.host_name());
        let problem = if has_dns_name(node) {
            format!("starts as soon as {host} resolves to an address of this host. If the name")
        } else {
            format!("cannot start here: {host} is not an address of this host. If the address")
        };
        super::eprint_line(format_args!(
            "Node {id} {problem} has changed, run `synapsedb node set-address {id}=HOST`, then repeat this command."
        ));
    }
}

/// Names the nodes that have run in this directory, but are no longer members.
fn report_removed_nodes(cluster: &Cluster) {
    let former =
        (1..=NodeId::MAX).filter_map(NodeId::new).filter(|id| cluster.node(id.get()).is_err());
    for id in former.filter(|id| cluster.node_dir(*id).join("raft").exists()) {
        super::eprint_line(format_args!("warning: {}", removal_notice(cluster, id)));
    }
}

/// Whether the supervisor has learned from other hosts that the node was removed while this host was down.
fn is_removed_from_this_host(cluster: &Cluster, node: &Node) -> bool {
    let is_unlisted = |current: Cluster| current.node(node.id.get()).is_err();
    cluster.is_spread()
        && cluster.here().contains(&node)
        && layout::find(&cluster.data).ok().flatten().is_some_and(is_unlisted)
}

fn removal_notice(cluster: &Cluster, id: NodeId) -> String {
    format!(
        "node {id} has been removed from the cluster, and is not started. To add this host again, run `synapsedb \
         down`, delete {}, and join with a new token",
        cluster.node_dir(id).display()
    )
}

/// Waits for a restored cluster, and starts it first if `must_start`.
pub(super) fn again(cluster: &Cluster, must_start: bool) -> Result<ExitCode> {
    let process = must_start.then(|| detach(cluster)).transpose()?;
    let ended = wait_with(cluster, Timeout::Stall(STALL_TIMEOUT), &Shutdown::new(), process);
    Ok(report(cluster, ended, "The cluster is running again."))
}

/// Runs the agents of a cluster in this process: what `up --detach` starts.
pub(super) fn supervise(data: &DataDir) -> Result<ExitCode> {
    // A new session detaches this process from the terminal. The call fails if it already has its own.
    let _ = rustix::process::setsid();
    super::log_to_stderr("info");
    let cluster = data.cluster()?;
    super::runtime()?.block_on(async {
        let stop = Shutdown::new();
        let signals = tokio::spawn(super::stop_on_signal(stop.clone()));
        let notifier = tokio::spawn(notify_systemd(cluster.clone(), stop.clone()));
        let done = supervisor::run(&cluster, &own_program()?, stop.clone()).await;
        stop.cancel();
        signals.await.context("the signal handler panicked")??;
        notifier.await.context("the systemd notification task panicked")?;
        done.map(|()| ExitCode::SUCCESS)
    })
}

/// Notifies systemd, if it started this process, when this host's agents are running and when they are stopping. The
/// cluster's readiness may depend on other hosts, so startup does not wait for it.
async fn notify_systemd(cluster: Cluster, stop: Shutdown) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let here: Vec<Node> = cluster.here().into_iter().cloned().collect();
    let all_run = move || here.iter().all(health::runs);
    let running = async {
        while !tokio::task::spawn_blocking(all_run.clone()).await.unwrap_or(false) {
            tokio::time::sleep(POLL).await;
        }
        let _ = sd_notify::notify(&[NotifyState::Ready]);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = running => {}
        () = stop.cancelled() => {}
    }
    let _ = sd_notify::notify(&[NotifyState::Stopping]);
}

fn foreground(cluster: &Cluster, timeout: Timeout) -> Result<ExitCode> {
    super::log_to_stderr("warn");
    let stop = Shutdown::new();
    super::runtime()?.block_on(async {
        let signals = tokio::spawn(super::stop_on_signal(stop.clone()));
        let (ours, until) = (cluster.clone(), stop.clone());
        let agents = tokio::spawn(async move {
            let done = supervisor::run(&ours, &own_program()?, until.clone()).await;
            // If startup failed, nothing is left to wait for.
            until.cancel();
            done
        });
        let (ours, until) = (cluster.clone(), stop.clone());
        let ended = tokio::task::spawn_blocking(move || wait_ready(&ours, timeout, &until)).await?;
        let ready = ended.is_ok();
        let mut code = ExitCode::SUCCESS;
        if !stop.is_cancelled() || !ready {
            code = report(cluster, ended, SUCCESS);
        }
        if ready && !stop.is_cancelled() {
            super::print_line(format_args!("Ctrl-C stops the cluster."));
            stop.cancelled().await;
        }
        stop.cancel();
        super::eprint_line(format_args!("Stopping the cluster"));
        agents.await.context("the supervisor panicked")??;
        signals.await.context("the signal handler panicked")??;
        super::eprint_line(format_args!("Stopped; `synapsedb up` starts it again with its data."));
        Ok(code)
    })
}

/// Starts a supervisor that outlives this process.
pub(super) fn detach(cluster: &Cluster) -> Result<Process> {
    let log_file = cluster.data.join("supervisor.log");
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log_file)
        .with_context(|| format!("could not open {}", log_file.display()))?;
    let child = std::process::Command::new(own_program()?)
        .arg("supervise")
        .arg("--data")
        .arg(&cluster.data)
        .env_remove("POSTGRES_PASSWORD")
        .env_remove("POSTGRES_PASSWORD_FILE")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("could not start the supervisor")?;
    Process::find(child.id())
        .with_context(|| format!("the supervisor exited immediately; see {}", log_file.display()))
}

fn is_attached(cluster: &Cluster, node: &Node) -> bool {
    node.host.as_ref().is_some_and(|host| host.server.is_some())
        || AgentConfig::of_node(&cluster.node_dir(node.id))
            .is_ok_and(|config| config.postgres.mode == Mode::Attached)
}

fn refuse_taken_ports(cluster: &Cluster) -> Result<()> {
    let here = local_nodes(cluster);
    let mut taken = supervisor::port_conflicts(cluster, &here, endpoints::split_port(cluster));
    for node in here.iter().filter(|node| is_attached(cluster, node)) {
        taken.retain(|conflict| conflict.port != node.ports.postgres);
    }
    if taken.is_empty() {
        return Ok(());
    }
    let list: Vec<String> = taken.iter().map(|taken| format!("  {taken}")).collect();
    bail!(
        "ports are already in use, nothing was started:\n{}\nstop these processes and try again",
        list.join("\n")
    )
}

/// The reason why a cluster did not become ready.
struct StartupFailure {
    /// What is wrong, in a sentence.
    reason: String,
    /// The affected node, if known.
    node: Option<u16>,
}

fn wait_ready(cluster: &Cluster, timeout: Timeout, stop: &Shutdown) -> Result<(), StartupFailure> {
    wait_with(cluster, timeout, stop, None)
}

/// Waits until every node reports that it is ready, which requires the probe row of every other node.
fn wait_with(
    cluster: &Cluster,
    timeout: Timeout,
    stop: &Shutdown,
    supervisor: Option<Process>,
) -> Result<(), StartupFailure> {
    let mut wait = ClusterWait::new(cluster, timeout);
    let mut progress = Progress::start("Waiting for the agents");
    // Nodes on other hosts may be down: a starting host does not wait for them.
    let here = local_nodes(cluster);
    let nodes = if here.is_empty() { cluster.nodes.iter().collect() } else { here };
    let mut exits: Vec<_> = nodes.iter().map(|node| ExitWatch::new(cluster, node)).collect();
    loop {
        let mut waiting = None;
        for (node, exits) in nodes.iter().zip(&mut exits) {
            if let Err(why) = health::ready(node) {
                if exits.keeps_exiting() {
                    progress.clear();
                    let reason = format!("the agent of node {} keeps exiting", node.id);
                    return Err(StartupFailure { reason, node: Some(node.id.get()) });
                }
                if is_removed_from_this_host(cluster, node) {
                    progress.clear();
                    return Err(StartupFailure {
                        reason: removal_notice(cluster, node.id),
                        node: None,
                    });
                }
                waiting.get_or_insert((node.id.get(), why));
            }
        }
        let Some((node, why)) = waiting else {
            // Only an attached server accepts its agent's login from this host.
            let is_elsewhere = cluster
                .nodes
                .iter()
                .any(|node| matches!(&node.host, Some(host) if host.server.is_none()));
            if is_elsewhere || !sample::is_due(cluster) {
                progress.clear();
                return Ok(());
            }
            progress.set_message("Creating the sample tables");
            let made =
                super::runtime().and_then(|runtime| runtime.block_on(sample::create(cluster)));
            progress.clear();
            return made
                .map_err(|error| StartupFailure { reason: format!("{error:#}"), node: None });
        };
        progress.set_message(&wait.progress(&format!("Waiting for node {node}: {why}")));
        let failed = |reason: String| StartupFailure { reason, node: Some(node) };
        if stop.is_cancelled() {
            progress.clear();
            return Err(StartupFailure { reason: "interrupted".to_owned(), node: None });
        }
        if let Err(expired) = wait.check() {
            progress.clear();
            return Err(failed(
                wait.describe(&format!("node {node} is not ready: {why} ({expired})")),
            ));
        }
        if supervisor.is_some_and(|process| !process.is_alive()) {
            progress.clear();
            let log = cluster.data.join("supervisor.log");
            let reason = format!("the supervisor exited; see {}", log.display());
            return Err(StartupFailure { reason, node: None });
        }
        std::thread::sleep(POLL);
    }
}

/// Prints the final output of `up`.
fn report(cluster: &Cluster, ended: Result<(), StartupFailure>, headline: &str) -> ExitCode {
    let Err(failed) = ended else {
        super::print_line(format_args!("{headline}\n{}", endpoints::list(cluster)));
        if sample::is_there(cluster) {
            super::print_line(
                "  There are two sample tables, users and orders: `synapsedb drop-sample` removes them.",
            );
        }
        super::status::warn_of_durability(cluster);
        return ExitCode::SUCCESS;
    };
    super::eprint_line(format_args!("synapsedb: the cluster is not ready: {}", failed.reason));
    if let Some(node) = failed.node.and_then(|number| cluster.node(number).ok()) {
        for file in ["agent.log", "postgres.log"] {
            let path = cluster.node_dir(node.id).join(file);
            let lines = logs::last_lines(&path, LOG_LINES);
            if !lines.is_empty() {
                super::eprint_line(format_args!(
                    "Last lines of {}:\n  {}",
                    path.display(),
                    lines.join("\n  ")
                ));
            }
        }
    }
    if supervisor::running(cluster).is_some() {
        super::eprint_line(format_args!(
            "The started processes are still running: `synapsedb status` shows them, `synapsedb down` stops them."
        ));
    }
    ExitCode::from(FAILURE)
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    #[test]
    fn start_script_accepts_every_option() {
        let script = include_str!("../../../../start.sh");
        let line =
            script.lines().find(|line| line.starts_with("readonly UP_OPTIONS=")).expect("the list");
        let command = super::Arguments::augment_args(clap::Command::new("up"));
        for argument in command.get_arguments() {
            let option = format!(" --{}", argument.get_long().expect("a long option"));
            let is_listed = argument.get_action().takes_values() && option != " --data";
            assert!(if is_listed { line } else { script }.contains(&option), "{option} is missing");
        }
    }
}
