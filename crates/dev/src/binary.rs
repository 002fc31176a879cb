//! Finds the `synapsedb` binary under test and runs it.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, bail};

use crate::cluster::{Cluster, Layout};

/// The environment variable that names another binary to test, such as a release build.
const OVERRIDE: &str = "SYNAPSEDB_BIN";

/// The binary under test.
#[derive(Clone, Debug)]
pub struct Binary {
    path: PathBuf,
    /// Whether clusters are created in quick mode: with data in memory, copied from a template where possible.
    pub(crate) quick: bool,
    /// The script that installs its internal schema in the template of such a cluster.
    pub(crate) schema: Option<fn() -> String>,
    /// Whether its clusters keep the built-in durability settings.
    pub(crate) default_durability: bool,
    /// Whether its clusters keep the built-in pool mode, read route and consistency level.
    pub(crate) default_routing: bool,
}

/// The binary to test: the one that `SYNAPSEDB_BIN` names, else `built`, which an integration test of the package
/// gets from `env!("CARGO_BIN_EXE_synapsedb")`.
pub fn binary(built: impl Into<PathBuf>) -> Binary {
    let path = std::env::var_os(OVERRIDE).map_or_else(|| built.into(), PathBuf::from);
    Binary { quick: true, ..Binary::at(path) }
}

/// Whether `SYNAPSEDB_BIN` names another binary than the one built for the tests. That binary may lack failpoints.
pub fn is_overridden() -> bool {
    std::env::var_os(OVERRIDE).is_some()
}

impl Binary {
    fn at(path: PathBuf) -> Self {
        Self { path, quick: false, schema: None, default_durability: false, default_routing: false }
    }

    /// The binary for a tool to which Cargo passes no path: `SYNAPSEDB_BIN`, else the binary next to the running tool,
    /// else the release or debug build in the target directory. Its clusters are stored on disk, like those of users.
    ///
    /// # Errors
    /// When no binary exists. The error includes the command that builds it.
    pub fn find() -> Result<Self> {
        if let Some(path) = std::env::var_os(OVERRIDE) {
            return Ok(Self::at(path.into()));
        }
        let target =
            std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), Into::into);
        let beside = std::env::current_exe().ok().and_then(|exe| exe.parent().map(Path::to_owned));
        let folders = [Some(target.join("release")), beside, Some(target.join("debug"))];
        let found = folders.into_iter().flatten().map(|folder| folder.join("synapsedb"));
        let Some(path) = found.into_iter().find(|path| path.is_file()) else {
            bail!("no synapsedb binary was found; build it with: cargo build --release");
        };
        Ok(Self::at(path))
    }

    /// Another binary, whose clusters are created in the same way, but with its own routing defaults.
    pub(crate) fn with_path(&self, path: PathBuf) -> Self {
        Self { path, schema: None, default_routing: true, ..self.clone() }
    }

    /// Starts clusters from servers in which `script` has installed the schema, unless `SYNAPSEDB_BIN` is set.
    #[must_use]
    pub fn with_schema(self, script: fn() -> String) -> Self {
        Self { schema: (!is_overridden()).then_some(script), ..self }
    }

    /// Lays out clusters with the built-in durability settings, as users get them. Otherwise only the write and split
    /// endpoints of three or more nodes default to class `quorum`, so that a test can write on a node whose agent or
    /// peers it has stopped.
    #[must_use]
    pub fn with_default_durability(self) -> Self {
        Self { default_durability: true, ..self }
    }

    /// Lays out clusters with the built-in routing settings, as users get them. Otherwise sessions are pooled by
    /// transaction and the read endpoint writes on every node, so that tests cover pooling and multi-master writes.
    #[must_use]
    pub fn with_default_routing(self) -> Self {
        Self { default_routing: true, ..self }
    }

    /// The path of the binary.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Lays out and starts a cluster of `nodes` nodes and waits until every one of them is ready.
    ///
    /// # Panics
    /// When the cluster does not become ready; its data is kept and the path is printed.
    pub async fn cluster(&self, nodes: u16) -> Cluster {
        let cluster = self.lay_out(nodes);
        cluster.start().await;
        cluster
    }

    /// Lays out a cluster without starting anything, so that a test can change its configuration first.
    ///
    /// # Panics
    /// When `synapsedb init` fails.
    pub fn lay_out(&self, nodes: u16) -> Cluster {
        match Layout::new(self.clone(), nodes).make() {
            Ok(cluster) => cluster,
            Err(error) => panic!("a cluster of {nodes} nodes could not be laid out: {error:#}"),
        }
    }

    /// Runs the binary with `arguments` to completion.
    ///
    /// # Panics
    /// When it cannot be run at all.
    pub fn run(&self, arguments: &[&str]) -> Output {
        match self.command(arguments).output() {
            Ok(output) => output,
            Err(error) => panic!("{} could not be run: {error}", self.path.display()),
        }
    }

    /// The command that runs the binary with `arguments`, without input.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.path);
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs the binary and returns what it printed.
    ///
    /// # Errors
    /// When the command fails, with its error output.
    pub fn output(&self, arguments: &[&str]) -> Result<String> {
        let output = self
            .command(arguments)
            .output()
            .with_context(|| format!("run {}", self.path.display()))?;
        if !output.status.success() {
            bail!(
                "{} {} failed ({}): {}\n{}",
                self.path.display(),
                arguments.join(" "),
                output.status,
                String::from_utf8_lossy(&output.stderr).trim(),
                String::from_utf8_lossy(&output.stdout).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The root of the source tree.
pub fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap_or(here).to_owned()
}
