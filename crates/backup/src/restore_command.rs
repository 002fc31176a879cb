//! Starts `synapsedb restore` from an agent. The process outlives the agent, because a restore stops all agents.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::process::own_program;

/// What it says, in the directory of the cluster.
const LOG: &str = "restore.log";

/// Runs `synapsedb restore` on the cluster of a node; answers the file with what it says.
///
/// # Errors
/// The agents are started by somebody else, who would start them in the middle of it: the command to run instead.
pub(super) fn begin(node_dir: &Path, id: &str) -> Result<PathBuf> {
    let data = node_dir.parent().context("the node directory is not inside a cluster directory")?;
    ensure!(
        // systemd ends whatever an agent has started together with it.
        data.join("supervisor.pid").exists() && std::env::var_os("INVOCATION_ID").is_none(),
        "cannot stop the nodes for a restore: they are not managed by `synapsedb up` alone. Nothing was changed; stop \
         the nodes, then run: synapsedb restore {id} --data {}",
        data.display()
    );
    let log = data.join(LOG);
    let file = File::create(&log).with_context(|| format!("could not write {}", log.display()))?;
    let mut command = Command::new(own_program()?);
    command
        .args(["restore", id, "--yes", "--data"])
        .arg(data)
        .env_remove("POSTGRES_PASSWORD")
        .env_remove("POSTGRES_PASSWORD_FILE")
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file);
    command.spawn().context("could not start the restore")?;
    Ok(log)
}
