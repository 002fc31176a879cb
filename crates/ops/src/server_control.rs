//! Stops and starts a node's server, and replaces its data. An attached server is controlled by the commands of the
//! `[operations]` section.

use std::fs::{self, File};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files::{publish_dir, remove};
use synapsedb_cluster::postgres::progress::ServerMonitor;
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_cluster::runtime::wait::Wait;
use synapsedb_pg::{Host, client};

/// The timeout for `pg_ctl`, in seconds. By default, `pg_ctl` fails after 60 seconds regardless of progress.
const PG_CTL_TIMEOUT_S: &str = "2592000";
/// Marks a replacement directory whose entries are being moved, after the old data has been removed.
const MOVING: &str = "synapsedb.moving";

/// `[operations]`: how the agent controls an attached server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The shell command that stops the attached server and waits until it has exited.
    pub stop_command: String,
    /// The shell command that starts the attached server.
    pub start_command: String,
    /// The attached server's data directory, as the agent sees it.
    pub data_dir: Option<PathBuf>,
    /// How long a command may run while the server makes no progress, in milliseconds.
    pub command_timeout_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        let (stop_command, start_command) = Default::default();
        Self { stop_command, start_command, data_dir: None, command_timeout_ms: 600_000 }
    }
}

/// The server of one node.
#[derive(Clone, Copy)]
pub(crate) struct ServerControl<'a> {
    pub(crate) server: &'a postgres::Config,
    pub(crate) commands: &'a Config,
}

impl ServerControl<'_> {
    /// Fails unless the server can be stopped and started.
    pub(crate) fn check_restart(self) -> Result<()> {
        let commands = [&self.commands.stop_command, &self.commands.start_command];
        ensure!(
            self.server.mode == Mode::Managed
                || commands.iter().all(|command| !command.trim().is_empty()),
            "cannot stop PostgreSQL: the server is externally managed. Set operations.stop_command and \
             operations.start_command in agent.toml"
        );
        Ok(())
    }

    /// Fails unless the server's data can be replaced.
    pub(crate) async fn check_replacement(self) -> Result<()> {
        if self.server.mode == Mode::Managed {
            return Ok(());
        }
        self.check_restart()?;
        let dir = self.attached_dir()?;
        postgres::major_of(dir).context("invalid operations.data_dir")?;
        // A wrong path would destroy the data of another server.
        let local = fs::read_to_string(dir.join("postmaster.pid")).ok();
        let Ok(client) = client::connect(&postgres::target(self.server)?).await else {
            return Ok(());
        };
        let row = client.query_one("select pg_read_file('postmaster.pid')", &[]).await?;
        ensure!(
            local == Some(row.get(0)),
            "operations.data_dir {} is not the data directory of the server at postgres.url",
            dir.display()
        );
        Ok(())
    }

    /// Observes the server's recovery and shutdown.
    pub(crate) fn monitor(self) -> ServerMonitor {
        let attached =
            self.commands.data_dir.as_ref().filter(|_| self.server.mode == Mode::Attached);
        ServerMonitor::new(attached.unwrap_or(&self.server.data_dir))
    }

    /// Stops the server if it runs. A running agent restarts a managed server.
    pub(crate) fn stop(self, mut report: impl FnMut(&str)) -> Result<()> {
        let report = |text: &str| report(&format!("Stopping the server: {text}"));
        if self.server.mode == Mode::Managed {
            let timeout = Duration::from_millis(self.server.stop_timeout_ms);
            return postgres::stop_reporting(&self.server.data_dir, timeout, report).map(drop);
        }
        let stopped = self.run("stop_command", &self.commands.stop_command, report);
        if self.is_listening()? {
            stopped?;
            bail!("the server is still running after operations.stop_command");
        }
        // pg_ctl fails if the server has already stopped.
        Ok(())
    }

    /// Starts an attached server unless it runs. The agent starts a managed server.
    pub(crate) fn start(self) -> Result<()> {
        if self.server.mode == Mode::Managed || self.is_listening()? {
            return Ok(());
        }
        let report = |text: &str| tracing::info!("Starting the server: {text}");
        self.run("start_command", &self.commands.start_command, report)
    }

    /// Moves the data in `new` into the data directory of the stopped server. A repeated call completes an interrupted
    /// one.
    pub(crate) fn replace_data(self, new: &Path) -> Result<()> {
        if self.server.mode == Mode::Managed {
            return replace_dir(new, &self.server.data_dir);
        }
        let dir = self.attached_dir()?;
        ensure!(!postgres::is_running(dir), "a server is running on {}", dir.display());
        replace_entries(new, dir)
            .with_context(|| format!("could not replace the data in {}", dir.display()))
    }

    fn attached_dir(&self) -> Result<&Path> {
        self.commands.data_dir.as_deref().context(
            "cannot replace the data of an externally managed server. Set operations.data_dir in agent.toml",
        )
    }

    fn is_listening(self) -> Result<bool> {
        let target = postgres::target(self.server)?;
        Ok(match &target.host {
            Host::Tcp(name) => TcpStream::connect((name.as_str(), target.port)).is_ok(),
            Host::Unix(dir) => {
                UnixStream::connect(dir.join(format!(".s.PGSQL.{}", target.port))).is_ok()
            }
        })
    }

    /// Runs a control command, which inherits the log. A pipe would stay open for as long as the started server runs.
    fn run(self, key: &str, command: &str, report: impl FnMut(&str)) -> Result<()> {
        let mut shell = Command::new("/bin/sh");
        shell.env(
            "PGCTLTIMEOUT",
            std::env::var_os("PGCTLTIMEOUT").unwrap_or(PG_CTL_TIMEOUT_S.into()),
        );
        let child = shell.args(["-c", command]).stdin(Stdio::null()).spawn();
        let mut child = child.with_context(|| format!("could not run operations.{key}"))?;
        let wait = Wait::unless_stalled(Duration::from_millis(self.commands.command_timeout_ms));
        let mut monitor = self.monitor();
        let has_exited = || !matches!(child.try_wait(), Ok(None));
        let waited = wait.until(has_exited, || monitor.observe(), report);
        if waited.is_err() {
            child.kill()?;
        }
        let status = child.wait()?;
        waited
            .with_context(|| format!("operations.{key} exceeded operations.command_timeout_ms"))?;
        ensure!(status.success(), "operations.{key} failed ({status}); its output is in task.log");
        Ok(())
    }
}

/// Replaces a directory, unless an earlier call has already moved `new`.
pub(crate) fn replace_dir(new: &Path, dir: &Path) -> Result<()> {
    if !new.exists() {
        return Ok(());
    }
    remove(dir)?;
    publish_dir(new, dir)
}

/// Replaces the data inside `dir`, because the directory itself can be a mount point, and its configuration files,
/// certificates and logs belong to the operator. `global`, which has the control file, is removed first and moved in
/// last, so that no server starts on partial data.
fn replace_entries(new: &Path, dir: &Path) -> Result<()> {
    if !new.join(MOVING).exists() {
        ensure!(
            postgres::major_of(new)? == postgres::major_of(dir)?,
            "the new data has another major version than the server"
        );
        for name in data_directories(dir)?.iter().rev() {
            let old = dir.join(name);
            match old.is_symlink() {
                true => fs::read_dir(&old)?.try_for_each(|entry| remove(&entry?.path()))?,
                false => remove(&old)?,
            }
        }
        File::open(dir)?.sync_all()?;
        File::create(new.join(MOVING))?;
        File::open(new)?.sync_all()?;
    }
    for name in data_directories(new)? {
        let (from, to) = (new.join(&name), dir.join(&name));
        if to.is_symlink() {
            // pg_wal is often on another disk.
            let status =
                Command::new("cp").arg("-a").arg(from.join(".")).arg(to.join(".")).status()?;
            ensure!(status.success(), "could not copy {} to {}", from.display(), to.display());
            rustix::fs::syncfs(File::open(&to)?)?;
            remove(&from)?;
        } else {
            publish_dir(&from, &to)?;
        }
    }
    Ok(())
}

/// The subdirectories in which PostgreSQL stores data, with `global` last.
fn data_directories(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_internal = name.starts_with("pg_") && !name.contains('.') && name != "pg_log";
        if (is_internal || name == "base" || name == "global") && dir.join(&name).is_dir() {
            names.push(name);
        }
    }
    names.sort_by_key(|name| name == "global");
    Ok(names)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn replacement_keeps_configuration_and_links_and_can_be_repeated() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for side in ["old", "new"] {
            for dir in ["base", "global", "pg_wal", "log"] {
                fs::create_dir_all(path(side).join(dir)).unwrap();
                fs::write(path(side).join(dir).join(side), "").unwrap();
            }
            fs::write(path(side).join("PG_VERSION"), "17").unwrap();
            fs::write(path(side).join("pg_hba.conf"), side).unwrap();
        }
        fs::rename(path("old/pg_wal"), path("wal")).unwrap();
        std::os::unix::fs::symlink(path("wal"), path("old/pg_wal")).unwrap();
        for _ in 0..2 {
            replace_entries(&path("new"), &path("old")).unwrap();
            for dir in ["old/base", "old/global", "wal"] {
                assert!(path(dir).join("new").exists() && !path(dir).join("old").exists(), "{dir}");
            }
            assert!(path("old/log/old").exists());
            assert_eq!(fs::read_to_string(path("old/pg_hba.conf")).unwrap(), "old");
        }
    }
}
