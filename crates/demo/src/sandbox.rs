//! The directory of a demo. A separate process removes the directory, even if the demo is killed.

use std::io::PipeWriter;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use synapsedb_cluster::os::files;
use synapsedb_cluster::os::process::own_program;
use synapsedb_ops::layout::{self, Cluster, ports};
use synapsedb_ops::supervisor;

const PREFIX: &str = "synapsedb-demo-";
/// The candidate port bases, which are below the ports that the kernel assigns to outgoing connections.
const PORT_BASES: std::ops::Range<u16> = 6700..9800;

/// A directory for a cluster.
pub struct Sandbox {
    pub(crate) dir: PathBuf,
    guard: Child,
    /// The guard waits until this process and its commands have closed the pipe.
    pipe: PipeWriter,
}

impl Sandbox {
    /// Creates the directory, and starts its guard.
    pub fn create() -> Result<Self> {
        let dir = std::path::absolute(std::env::temp_dir())?
            .join(format!("{PREFIX}{:08x}", rand::random::<u32>()));
        std::fs::create_dir(&dir)
            .with_context(|| format!("could not create {}; set TMPDIR", dir.display()))?;
        // If the demo runs as root, the servers run as another user.
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755))?;
        let (reader, pipe) = std::io::pipe()?;
        let guard = command(&dir)?.arg("guard-demo").arg(&dir).stdin(reader).spawn()?;
        Ok(Self { dir, guard, pipe })
    }

    /// Stops the cluster, and deletes the directory.
    pub fn remove(mut self) -> Result<()> {
        drop(self.pipe);
        ensure!(self.guard.wait()?.success(), "could not remove {}", self.dir.display());
        Ok(())
    }

    pub(crate) async fn start(&self, bin_dir: Option<&Path>) -> Result<Cluster> {
        let is_free =
            |base: &u16| ports::plan(3, Some(*base)).is_ok_and(|plan| plan.taken(&[]).is_empty());
        let base = (0..100)
            .map(|_| rand::random_range(PORT_BASES))
            .find(is_free)
            .context("there are no free ports")?;
        let (base, bin_dir) =
            (base.to_string(), bin_dir.map(|dir| format!("--bin-dir={}", dir.display())));
        let mut arguments = vec!["up", "--detach", "--no-sample", "--port-base", &base];
        arguments.extend(bin_dir.as_deref());
        self.run(&arguments).await?;
        layout::load(&self.dir.join("cluster"))
    }

    /// Runs a `synapsedb` command on the cluster, and returns its output.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(command(&self.dir)?);
        let output = command.args(arguments).stdin(self.pipe.try_clone()?).output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// Waits for the end of standard input, and then removes the demo in `dir`.
pub fn guard(dir: &Path) -> Result<()> {
    let is_demo = dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX));
    ensure!(is_demo, "{} is not the directory of a demo", dir.display());
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    if let Some(paused) =
        layout::find(&dir.join("cluster"))?.and_then(|cluster| supervisor::running(&cluster))
    {
        paused.signal(Signal::CONT);
    }
    let output = command(dir)?.args(["down", "--destroy", "--yes"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    files::remove(dir)
}

/// Builds a `synapsedb` command for the demo's cluster, without the environment variables that may describe a real
/// cluster and its backup store. Ctrl-C does not reach the command.
fn command(dir: &Path) -> Result<Command> {
    let mut command = Command::new(own_program()?);
    for (name, _) in std::env::vars_os() {
        if ["SYNAPSEDB_", "POSTGRES_", "PG"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command.env("SYNAPSEDB_DATA", dir.join("cluster")).process_group(0);
    Ok(command)
}
