//! A rolling update of a fixture cluster from an older binary, one node at a time.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_core::state::Level;
use tempfile::TempDir;

use crate::{Binary, Cluster, HttpPort, eventually};

const LEVEL_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster whose agents run a binary that can be replaced.
pub(crate) struct RollingUpdate {
    pub(crate) cluster: Cluster,
    current: Binary,
    _directory: TempDir,
}

impl RollingUpdate {
    /// Lays out a cluster with the `older` binary, without starting it.
    pub(crate) fn lay_out(older: &Path, current: Binary, nodes: u16) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("synapsedb-update-").tempdir()?;
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
        let installed = current.with_path(directory.path().join("synapsedb"));
        install(older, installed.path())?;
        Ok(Self { cluster: installed.lay_out(nodes), current, _directory: directory })
    }

    /// Runs `synapsedb update run` for one node. Without a supervisor, the clients of its router must reconnect.
    pub(crate) async fn update_node(&self, number: u16) -> Result<()> {
        let installed = self.cluster.binary().path();
        install(self.current.path(), installed)?;
        self.command(&["update", "run", "--node", &number.to_string()]).await?;
        self.cluster.wait_ready().await;
        let pid = self.cluster.node(number).agent_pid().context("the agent is not running")?;
        ensure!(
            fs::metadata(format!("/proc/{pid}/exe"))?.ino() == fs::metadata(installed)?.ino(),
            "node {number} still runs the older binary"
        );
        println!("node {number} is updated");
        Ok(())
    }

    /// Waits until the cluster uses the current protocol level.
    pub(crate) async fn await_completion(&self) {
        eventually("the protocol level is raised", LEVEL_TIMEOUT, async || {
            let status = self.cluster.node(1).http(HttpPort::Raft, "/raft/status").await;
            let level = &status["state"]["level"];
            (*level == Level::OWN.0).then_some(()).ok_or(format!("level {level}"))
        })
        .await;
    }

    /// Runs a command without blocking the caller's other futures.
    pub(crate) async fn command(&self, arguments: &[&str]) -> Result<()> {
        let mut command = self.cluster.binary().command(arguments);
        command.arg("--data").arg(self.cluster.data());
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        ensure!(output.status.success(), "synapsedb {} failed: {output:?}", arguments.join(" "));
        Ok(())
    }
}

/// Replaces a binary as a package manager does: running processes keep the former one.
pub(crate) fn install(program: &Path, installed: &Path) -> Result<()> {
    let staged = installed.with_extension("new");
    fs::create_dir_all(installed.parent().context("the program has no directory")?)?;
    fs::copy(program, &staged).with_context(|| format!("could not copy {}", program.display()))?;
    Ok(fs::rename(staged, installed)?)
}
