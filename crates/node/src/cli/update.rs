//! `synapsedb update run`: a rolling upgrade of the nodes on this host. Each node in turn is drained, restarted with
//! the installed binaries, and returned to service once it has caught up.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use serde_json::json;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::{self, Binaries, Mode};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::watchdog::EXCHANGED;
use synapsedb_core::state::{Level, Maintenance};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::{self, Cluster, Node};
use synapsedb_ops::supervisor::{self, AGENT_STOP, FALLBACK, SERVER_STOP};
use synapsedb_ops::upgrade;
use synapsedb_replication::upgrade::block_global_commits;

use super::node::agents::Agents;
use super::node::{load, stop};
use super::progress::Progress;
use super::{DataDir, api, maintenance, print_line, status};

/// Held in the cluster's directory while an update runs.
pub(super) const LOCK: &str = "update.pid";
/// In a node's directory while it is updated: the program that its agent had.
const PREVIOUS: &str = "synapsedb.previous";
/// How long the others may take to be ready before a node stops, and a node to come back as it was.
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
/// An agent is not exchanged while a client of it has had a transaction for so long: it might be ended.
const LONG_TRANSACTION_MS: u64 = 3_000;

/// What is done about updates.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Restart the nodes of this host one at a time with the installed binaries
    ///
    /// Install the new version of synapsedb or PostgreSQL first. Each node is drained before its restart, and the
    /// primary is restarted last. If a node does not become healthy, the upgrade stops and that node returns to its
    /// previous agent.
    Run(Arguments),
}

/// The arguments of `update run`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Restart only the PostgreSQL servers
    #[arg(long)]
    only_postgres: bool,
    /// Use the PostgreSQL binaries in this directory; a newer major version upgrades the data with pg_upgrade
    #[arg(long, value_name = "DIR", conflicts_with = "only_postgres")]
    bin_dir: Option<PathBuf>,
    /// Restart only this node
    #[arg(long, value_name = "N")]
    node: Option<u16>,
    /// Time to wait for each node to become healthy, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
}

/// What a rolling upgrade restarts or replaces on each node.
enum UpdateKind {
    Agent,
    Server,
    Binaries(Binaries),
}

struct RollingUpdate<'c> {
    cluster: &'c Cluster,
    agents: Agents<'c>,
    timeout: Duration,
    progress: Progress,
}

pub(super) fn run(Command::Run(arguments): &Command) -> Result<ExitCode> {
    let cluster = &arguments.data.cluster()?;
    let _lock = PidFile::acquire(&cluster.data.join(LOCK))?;
    let change = match &arguments.bin_dir {
        Some(dir) => UpdateKind::Binaries(Binaries::find(Some(&std::path::absolute(dir)?), None)?),
        None if arguments.only_postgres => UpdateKind::Server,
        None => UpdateKind::Agent,
    };
    let mut nodes = cluster.here();
    nodes.retain(|node| arguments.node.is_none_or(|only| only == node.id.get()));
    ensure!(
        !nodes.is_empty(),
        "no such node runs on this host (synapsedb node ls); nothing was changed"
    );
    nodes
        .iter()
        .try_for_each(|node| check(cluster, node, &change))
        .map_err(|error| anyhow!("{error:#}. Nothing was changed"))?;
    let primary = Agents::new(cluster).state_now().and_then(|state| state.primary);
    // One that an interrupted update has left comes first: no other may stop before it is back.
    nodes.sort_by_cached_key(|node| (status::serves(node), Some(node.id) == primary, node.id));
    for (done, node) in nodes.iter().enumerate() {
        let progress =
            Progress::start(&format!("Node {} ({} of {})", node.id, done + 1, nodes.len()));
        let timeout = Duration::from_secs(arguments.timeout.into());
        let mut update = RollingUpdate { cluster, agents: Agents::new(cluster), timeout, progress };
        let updated = update.one(node, &change);
        update.progress.clear();
        updated.with_context(|| {
            format!("the update stopped at node {}, after {done} of {} nodes", node.id, nodes.len())
        })?;
        print_line(format_args!("Node {} was restarted and is ready.", node.id));
    }
    if let (UpdateKind::Binaries(programs), None) = (&change, arguments.node) {
        // For nodes that join later.
        let mut cluster = cluster.clone();
        cluster.bin_dir = Some(programs.dir.clone());
        layout::save(&cluster)?;
        print_line(
            "A backup can be restored only with the major version that took it. Take a new backup: \
             synapsedb backup now",
        );
    }
    let elsewhere = cluster.nodes.len() - cluster.here().len();
    if elsewhere > 0 {
        print_line(format_args!(
            "Continue with `synapsedb update run` on the other hosts ({elsewhere} nodes), one host at a time."
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn configuration(cluster: &Cluster, node: &Node) -> Result<AgentConfig> {
    load(&cluster.node_dir(node.id).join("agent.toml"))
}

/// When the server of a node has started.
fn started(node: &Node) -> Result<serde_json::Value> {
    let status = api::get(node, "/status", &[])?;
    Ok(status["components"]["postgres"]["status"]["postmaster_started"].clone())
}

/// Refuses what is known to fail before anything is stopped.
fn check(cluster: &Cluster, node: &Node, change: &UpdateKind) -> Result<()> {
    let (id, server) = (node.id, configuration(cluster, node)?.postgres);
    let manual_steps = format!(
        "Run `synapsedb node drain {id}`, restart it manually, then run `synapsedb node resume {id}`"
    );
    ensure!(
        matches!(change, UpdateKind::Server) || supervisor::running(cluster).is_some(),
        "cannot restart the agent of node {id}: it was not started by `synapsedb up`. {manual_steps}"
    );
    ensure!(
        matches!(change, UpdateKind::Agent) || server.mode == Mode::Managed,
        "cannot restart PostgreSQL on node {id}: the server is externally managed. {manual_steps}"
    );
    if let UpdateKind::Binaries(programs) = change {
        let major = postgres::major_of(&server.data_dir)?;
        ensure!(
            major <= programs.major,
            "cannot downgrade node {id} from PostgreSQL {major} to {}",
            programs.major
        );
    }
    Ok(())
}

impl RollingUpdate<'_> {
    fn one(&mut self, node: &Node, change: &UpdateKind) -> Result<()> {
        for other in self.cluster.nodes.iter().filter(|other| other.id != node.id) {
            self.wait_healthy(other, SETTLED_WITHIN.min(self.timeout))
                .context("cannot stop a node while another node is unhealthy")?;
        }
        // A node that lags still has clients, and a primary keeps them even while it is briefly not ready.
        let is_primary =
            self.agents.state_now().is_some_and(|state| state.primary == Some(node.id));
        let has_clients = status::serves(node) || is_primary && status::runs(node);
        let is_drained = has_clients && self.drain(node, change)?;
        let config = configuration(self.cluster, node)?;
        let changed = match change {
            UpdateKind::Agent => self.upgrade_agent(node, &config.postgres),
            UpdateKind::Server => self.restart_server(node, &config.postgres.data_dir),
            UpdateKind::Binaries(programs) => self.upgrade_binaries(node, &config, programs),
        };
        if is_drained && (changed.is_ok() || status::serves(node)) {
            maintenance::set(self.cluster, node.id, None)?;
        }
        changed
    }

    /// Leads the clients away from a node; whether it has to be put back afterwards.
    fn drain(&mut self, node: &Node, change: &UpdateKind) -> Result<bool> {
        self.progress.set_message(&format!("Draining node {}", node.id));
        let state = self.agents.state()?;
        if state.level < Level::LEASES
            && let Err(older) = self.agents.change(&ChangeBody::Require { level: Level::LEASES })
        {
            if matches!(change, UpdateKind::Binaries(_)) {
                return Err(older.context("update the agents first (synapsedb update run)"));
            }
            // The oldest agents know no switchover either: then the primary is replaced when it has stopped.
            let _ = api::post_within(node, "/switchover", &json!({ "leader": node.id }), api::LONG);
            return Ok(false);
        }
        if self.cluster.nodes.len() == 1 || state.maintenance.contains_key(&node.id) {
            return Ok(false);
        }
        let (cluster, what) = (self.cluster, format!("Draining node {}", node.id));
        let drained = self.agents.wait(&mut self.progress, &what, self.timeout, |_| {
            match maintenance::set(cluster, node.id, Some(Maintenance::Drained)) {
                Ok(0) => Ok(()),
                Ok(open) => bail!("{open} transactions are still open"),
                Err(error) => Err(error),
            }
        });
        if drained.is_err() {
            maintenance::set(cluster, node.id, None)?;
        }
        drained.map(|()| true)
    }

    fn upgrade_agent(&mut self, node: &Node, server: &postgres::Config) -> Result<()> {
        self.agents.wait(&mut self.progress, &format!("Node {}", node.id), self.timeout, |_| {
            let status = api::get(node, "/status", &[]).unwrap_or_default();
            match status["components"]["router"]["status"]["oldest_transaction_ms"].as_u64() {
                Some(LONG_TRANSACTION_MS..) => {
                    bail!("a client of its agent has a long transaction open")
                }
                _ => Ok(()),
            }
        })?;
        let dir = self.cluster.node_dir(node.id);
        let (previous, fallback) = (dir.join(PREVIOUS), dir.join(FALLBACK));
        let is_kept = supervisor::running_agent(self.cluster, node)
            .is_some_and(|agent| std::fs::copy(agent.program(), &previous).is_ok());
        remove(&fallback)?;
        let before = started(node).ok();
        self.replace_agent(node)?;
        let mut healthy = self.wait_healthy(node, self.timeout);
        if healthy.is_ok() && server.mode == Mode::Managed && started(node).ok() == before {
            // It has outlived the agent, so that no client waited for it. Its settings may be others now.
            healthy = self.restart_server(node, &server.data_dir);
        }
        match healthy {
            Err(error) if is_kept => {
                std::fs::rename(&previous, &fallback)?;
                self.replace_agent(node)?;
                self.wait_healthy(node, SETTLED_WITHIN)
                    .context("the previous agent did not become healthy either")?;
                bail!("{error:#}. The node runs its previous agent again until the next update")
            }
            healthy => healthy.and(remove(&previous)),
        }
    }

    /// Has the agent make way for the next, which the supervisor starts.
    fn replace_agent(&mut self, node: &Node) -> Result<()> {
        let cluster = self.cluster;
        let Some(agent) = supervisor::running_agent(cluster, node) else { return Ok(()) };
        let marker = cluster.node_dir(node.id).join(EXCHANGED);
        std::fs::write(&marker, agent.pid().to_string())
            .with_context(|| format!("could not write {}", marker.display()))?;
        agent.signal(Signal::TERM);
        let gone =
            self.agents.wait(&mut self.progress, &format!("Node {}", node.id), AGENT_STOP, |_| {
                match supervisor::running_agent(cluster, node) == Some(agent) {
                    true => bail!("the agent is waiting for client transactions to finish"),
                    false => Ok(()),
                }
            });
        remove(&marker).and(gone)
    }

    fn restart_server(&mut self, node: &Node, data_dir: &Path) -> Result<()> {
        let before = started(node)?;
        // The agent starts it.
        postgres::stop_leftover(data_dir, SERVER_STOP)?;
        self.agents.wait(&mut self.progress, &format!("Node {}", node.id), self.timeout, |_| {
            (started(node)? != before).then_some(()).context("its server has not started")
        })?;
        self.wait_healthy(node, self.timeout)
    }

    fn upgrade_binaries(
        &mut self,
        node: &Node,
        config: &AgentConfig,
        programs: &Binaries,
    ) -> Result<()> {
        let major = postgres::major_of(&config.postgres.data_dir)?;
        let runtime = super::runtime()?;
        let mut block = None;
        if major < programs.major && postgres::is_running(&config.postgres.data_dir) {
            let server = postgres::target(&config.postgres)?;
            let what = format!("Waiting for the prepared transactions of node {}", node.id);
            self.agents.wait(&mut self.progress, &what, self.timeout, |_| {
                block = Some(runtime.block_on(block_global_commits(&server))?);
                Ok(())
            })?;
        }
        let place = stop(self.cluster, node)?;
        drop(block);
        if major < programs.major {
            self.progress.set_message(&format!(
                "Upgrading the data of node {} from PostgreSQL {major} to {}",
                node.id, programs.major
            ));
            if let Err(error) = runtime.block_on(upgrade::run(config, programs)) {
                drop(place);
                self.wait_healthy(node, SETTLED_WITHIN)
                    .with_context(|| format!("{error:#}. Run the update again"))?;
                return Err(error.context(format!("the node still runs PostgreSQL {major}")));
            }
        }
        layout::write_bin_dir(self.cluster, node.id, &programs.dir)?;
        drop(place);
        self.wait_healthy(node, self.timeout)?;
        postgres::copy::clear(&config.postgres);
        Ok(())
    }

    /// Waits until a node is ready and has caught up.
    fn wait_healthy(&mut self, node: &Node, timeout: Duration) -> Result<()> {
        let healthy = self.agents.wait(
            &mut self.progress,
            &format!("Waiting for node {}", node.id),
            timeout,
            |_| status::ready(node),
        );
        healthy.map_err(|error| anyhow!("{error:#} (synapsedb logs {})", node.id))
    }
}
