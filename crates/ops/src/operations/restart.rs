//! The task of a rolling update: drains the node, restarts it with the installed binaries, and returns it to service
//! once it has caught up.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde_json::json;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::os::process::own_program;
use synapsedb_cluster::postgres::{self, Binaries, Mode};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::state::{Level, Maintenance};
use synapsedb_replication::upgrade::{UnpublishedCommits, block_global_commits};

use super::context::{Journal, LocalNode};
use super::process::replace_agent;
use super::report::NodeReport;
use super::stopped_node::StoppedNode;
use super::task::Scope;
use crate::client::agents::Agents;
use crate::client::progress::Progress as _;
use crate::client::{api, health};
use crate::layout::{self, Node};
use crate::supervisor::{self, FALLBACK};
use crate::upgrade;

/// In a node's directory during its update: the binary of its previous agent.
const PREVIOUS: &str = "synapsedb.previous";
/// How long the other nodes may take to be ready, and a node to return with its previous binaries, without progress.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// An agent is not replaced while a client's transaction is this old, because the handover might terminate it.
const LONG_TRANSACTION_MS: u64 = 3_000;
/// How long the agent runs before each repetition of an upgrade that has found unpublished commits.
const UPGRADE_RETRY_SECONDS: [u64; 3] = [2, 5, 15];

struct Restart<'a> {
    local: &'a LocalNode,
    node: &'a Node,
    agents: Agents<'a>,
    timeout: Timeout,
    journal: &'a mut Journal,
}

pub(super) fn run(
    local: &LocalNode,
    journal: &mut Journal,
    scope: &Scope,
    timeout: Timeout,
) -> Result<String> {
    let (node, agents) = (&local.node, Agents::new(&local.cluster));
    let rollback =
        |agents: &Agents<'_>| agents.state_now().map(|state| state.configuration.rollback);
    let earlier_rollback = rollback(&agents);
    let mut restart = Restart { local, node, agents, timeout, journal };
    let restarted = restart.prepare(scope).and_then(|()| match scope {
        Scope::Node => restart.upgrade_agent(),
        Scope::Server => restart.restart_server(),
        Scope::External => restart.await_replacement(),
        Scope::Binaries(dir) => restart.upgrade_binaries(dir),
    });
    if restart.journal.record.saved.is_drained {
        // Routers avoid a node that is not ready, so a failed node need not stay drained.
        let resumed = restart.agents.wait(
            restart.journal,
            "Returning the node to service",
            RECOVERY_TIMEOUT,
            |agents| agents.set_maintenance(node.id, None).map(drop),
        );
        resumed.with_context(|| {
            format!("the node is still drained; run `synapsedb node resume {}`", node.id)
        })?;
    }
    restarted?;
    if let (Some(earlier), Some(Some(now))) = (earlier_rollback, rollback(&restart.agents)) {
        ensure!(earlier.is_some_and(|earlier| earlier.version == now.version), "{now}");
    }
    Ok(format!("Node {} was restarted and is ready.", node.id))
}

/// Rejects an update that is known to fail.
fn check(local: &LocalNode, scope: &Scope) -> Result<()> {
    let (id, server) = (local.node.id, &local.config.postgres);
    match scope {
        Scope::External => return Ok(()),
        Scope::Server => local.config.server_control().check_restart()?,
        Scope::Node if supervisor::running(&local.cluster).is_some() => {}
        Scope::Node => {
            ensure!(
                !health::runs(&local.node)
                    || NodeReport::fetch(&local.cluster, &local.node).is_ok(),
                "the agent is too old to restart itself, and was not started by `synapsedb up`. Restart it between \
                 `synapsedb node drain {id}` and `synapsedb node resume {id}`"
            );
            // Without a supervisor, nothing could return the node to its previous agent.
            let program = own_program()?;
            let status = Command::new(&program)
                .args(["config", "check"])
                .arg(local.dir.join("agent.toml"))
                .status();
            if !status.is_ok_and(|status| status.success()) {
                crate::config::validate_for_restart(&local.config)?;
                bail!("`{} config check` fails for the node's agent.toml", program.display());
            }
        }
        Scope::Binaries(dir) => {
            ensure!(
                server.mode == Mode::Managed,
                "cannot upgrade PostgreSQL: the server is externally managed"
            );
            let (old, new) =
                (postgres::major_of(&server.data_dir)?, Binaries::find(Some(dir), None)?.major);
            ensure!(old <= new, "cannot downgrade node {id} from PostgreSQL {old} to {new}");
            return Ok(());
        }
    }
    crate::config::validate_for_restart(&local.config)
}

impl Restart<'_> {
    fn prepare(&mut self, scope: &Scope) -> Result<()> {
        let (cluster, node) = (&self.local.cluster, self.node);
        // An earlier attempt may have stopped the node, which must return whatever the state of the others.
        let record = &self.journal.record;
        if record.blocks_agent
            || record.saved.replaced.is_some()
            || record.saved.is_drained && !health::serves(node)
        {
            return Ok(());
        }
        check(self.local, scope).with_context(|| format!("node {} was not restarted", node.id))?;
        // A node that lags still has clients, and a primary keeps them even while it is briefly not ready.
        let is_primary =
            self.agents.state_now().is_some_and(|state| state.primary == Some(node.id));
        for other in cluster.nodes.iter().filter(|other| other.id != node.id) {
            self.wait_healthy(other, self.timeout.at_most(RECOVERY_TIMEOUT))
                .context("cannot stop a node while another node is unhealthy")?;
        }
        if health::serves(node) || is_primary && health::runs(node) {
            self.drain(scope)?;
        }
        Ok(())
    }

    fn drain(&mut self, scope: &Scope) -> Result<()> {
        let (id, state) = (self.node.id, self.agents.state()?);
        let what = format!("Draining node {id}");
        self.journal.report(&what);
        if state.level < Level::LEASES
            && let Err(older) = self.agents.change(&ChangeBody::Require { level: Level::LEASES })
        {
            if matches!(scope, Scope::Binaries(_)) {
                return Err(older.context("update the agents first (synapsedb update run)"));
            }
            // The oldest agents have no switchover either. Their primary is replaced when it has stopped.
            let _ = api::post_within(self.node, "/switchover", &json!({ "leader": id }), api::LONG);
            return Ok(());
        }
        let is_by_operator =
            state.maintenance.contains_key(&id) && !self.journal.record.saved.is_drained;
        if self.local.cluster.nodes.len() == 1 || is_by_operator {
            return Ok(());
        }
        self.journal.update(|record| record.saved.is_drained = true)?;
        self.agents.wait(self.journal, &what, self.timeout.duration(), |agents| {
            let open = agents.set_maintenance(id, Some(Maintenance::Drained))?;
            ensure!(open == 0, "{open} transactions are still open");
            Ok(())
        })
    }

    fn upgrade_agent(&mut self) -> Result<()> {
        let (local, cluster, node) = (self.local, &self.local.cluster, self.node);
        let what = format!("Restarting the agent of node {}", node.id);
        self.journal.report(&what);
        self.agents.wait(self.journal, &what, self.timeout.duration(), |_| {
            let status = api::get(node, "/status", &[]).unwrap_or_default();
            let oldest_ms =
                status["components"]["router"]["status"]["oldest_transaction_ms"].as_u64();
            ensure!(
                oldest_ms < Some(LONG_TRANSACTION_MS),
                "a client of its agent has a long transaction open"
            );
            Ok(())
        })?;
        let (previous, fallback) = (local.dir.join(PREVIOUS), local.dir.join(FALLBACK));
        let agent = supervisor::running(cluster).and(supervisor::running_agent(cluster, node));
        let can_revert =
            agent.is_some_and(|agent| std::fs::copy(agent.program(), &previous).is_ok());
        remove(&fallback)?;
        let server = local.config.server_control();
        let can_restart = server.check_restart().is_ok();
        let before = server_start(node).ok();
        if can_restart {
            // An earlier attempt may have left the server stopped.
            server.start()?;
        }
        replace_agent(cluster, node)?;
        let mut healthy = self.wait_healthy(node, self.timeout);
        // A resumed task may have found no agent to report the start time.
        let has_restarted =
            before.zip(server_start(node).ok()).is_some_and(|(old, new)| old != new);
        if healthy.is_ok() && can_restart && !has_restarted {
            // The server has outlived the agent, so that no client waited for it. Its settings may have changed.
            healthy = self.restart_server();
        }
        match healthy {
            Err(error) if can_revert => {
                // A power loss must not leave the supervisor a truncated binary.
                std::fs::File::open(&previous)?.sync_all()?;
                std::fs::rename(&previous, &fallback)?;
                replace_agent(cluster, node)?;
                self.wait_healthy(node, Timeout::Stall(RECOVERY_TIMEOUT))
                    .context("the previous agent did not become healthy either")?;
                bail!("{error:#}. The node runs its previous agent again until the next update")
            }
            healthy => healthy.and(remove(&previous)),
        }
    }

    fn restart_server(&mut self) -> Result<()> {
        let (node, server) = (self.node, self.local.config.server_control());
        let (before, what) =
            (server_start(node).ok(), format!("Restarting the server of node {}", node.id));
        self.journal.report(&what);
        server.stop(|text| self.journal.report(text))?;
        server.start()?;
        self.agents.wait(self.journal, &what, self.timeout, |_| {
            (Some(server_start(node)?) != before).then_some(()).context("it has not started")
        })?;
        self.wait_healthy(node, self.timeout)
    }

    fn await_replacement(&mut self) -> Result<()> {
        let (node, pid_file) = (self.node, self.local.dir.join("agent.pid"));
        let starts = || anyhow::Ok((pid_file.metadata()?.modified()?, server_start(node)?));
        let before = self.journal.record.saved.replaced.clone().map_or_else(starts, Ok)?;
        self.journal.update(|record| record.saved.replaced = Some(before.clone()))?;
        // Scripts look for these words.
        let what = format!("Waiting for the replacement of node {}", node.id);
        self.agents.wait(self.journal, &what, self.timeout, |_| {
            let (agent, server) = starts()?;
            ensure!(agent != before.0 && server != before.1, "restart its agent and its server");
            Ok(())
        })?;
        self.wait_healthy(node, self.timeout)
    }

    /// Even a drained node can commit after its publisher has stopped, because the agent itself writes replicated
    /// rows, such as the reservations of sequences. Only the old server can decode these commits.
    fn upgrade_binaries(&mut self, dir: &Path) -> Result<()> {
        for seconds in UPGRADE_RETRY_SECONDS {
            match self.try_upgrade_binaries(dir) {
                Err(error) if error.is::<UnpublishedCommits>() => {
                    self.journal
                        .report(&format!("Publishing the last commits of node {}", self.node.id));
                    std::thread::sleep(Duration::from_secs(seconds));
                    self.prepare(&Scope::Binaries(dir.to_owned()))?;
                }
                result => return result,
            }
        }
        self.try_upgrade_binaries(dir)
    }

    fn try_upgrade_binaries(&mut self, dir: &Path) -> Result<()> {
        let (local, config, node) = (self.local, &self.local.config, self.node);
        let binaries = Binaries::find(Some(dir), None)?;
        let major = postgres::major_of(&config.postgres.data_dir)?;
        let mut block = None;
        if major < binaries.major
            && !self.journal.record.blocks_agent
            && postgres::is_running(&config.postgres.data_dir)
        {
            let server = postgres::target(&config.postgres)?;
            let what = format!("Waiting for the prepared transactions of node {}", node.id);
            self.agents.wait(self.journal, &what, self.timeout.duration(), |_| {
                block = Some(local.runtime.block_on(block_global_commits(&server))?);
                Ok(())
            })?;
        }
        let stopped = StoppedNode::new(local, self.journal)?;
        config.server_control().stop(|text| self.journal.report(text))?;
        drop(block);
        if major < binaries.major {
            let (id, new) = (node.id, binaries.major);
            let what = format!("Upgrading the data of node {id} from PostgreSQL {major} to {new}");
            self.journal.report(&what);
            let report = |text: &str| self.journal.report(&format!("{what}: {text}"));
            let upgraded = local.runtime.block_on(upgrade::run(config, &binaries, report));
            if let Err(error) = upgraded {
                stopped.release(self.journal)?;
                self.wait_healthy(node, Timeout::Stall(RECOVERY_TIMEOUT))
                    .with_context(|| format!("{error:#}. Run the update again"))?;
                return Err(error.context(format!("the node still runs PostgreSQL {major}")));
            }
        }
        layout::write_bin_dir(&local.cluster, node.id, &binaries.dir)?;
        stopped.release(self.journal)?;
        self.wait_healthy(node, self.timeout)?;
        postgres::copy::clear(&config.postgres);
        Ok(())
    }

    /// Waits until a node is ready and has caught up.
    fn wait_healthy(&mut self, node: &Node, timeout: Timeout) -> Result<()> {
        let what = format!("Waiting for node {}", node.id);
        let healthy = self.agents.wait(self.journal, &what, timeout, |_| health::ready(node));
        healthy.map_err(|error| anyhow!("{error:#} (synapsedb logs {})", node.id))
    }
}

/// When the node's server started.
fn server_start(node: &Node) -> Result<String> {
    let status = api::get(node, "/status", &[])?;
    let started = status["components"]["postgres"]["status"]["postmaster_started"].as_str();
    started.map(str::to_owned).context("the server is not running")
}
