//! PostgreSQL data directories that are created once and copied for every cluster: `initdb` takes seconds, and a full
//! test run creates hundreds of servers.
//!
//! The agents create their servers as usual, but run a script instead of `initdb`. The script caches the real program's
//! output per version, arguments and node, because the nodes of a cluster need different system identifiers.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};

use crate::node::Node;
use crate::postgres::{self, OS_USER};

/// The script that replaces `initdb`.
const SCRIPT: &str = include_str!("initdb.sh");

/// Gives a node that was not started yet the password that goes with the copied data. Its verifier has one iteration,
/// because an agent logs in dozens of times during its start.
///
/// # Errors
/// When a file cannot be written.
pub(crate) fn set_password(node: &Node) -> Result<()> {
    let password = format!("agent-of-node-{}", node.number());
    let verifier = synapsedb_pg::scram::verifier(&password, Default::default(), 1);
    let files = [
        (programs_of(node.folder()).join(format!("{password}.verifier")), verifier),
        (node.folder().join("secrets/agent.password"), password),
    ];
    files.iter().try_for_each(|(file, text)| {
        fs::write(file, text).with_context(|| format!("write {}", file.display()))
    })
}

/// Adds the application's role and database to the data that the nodes will copy, and runs `schema` in that database.
///
/// # Errors
/// When a file cannot be written.
pub(crate) fn add_database(programs: &Path, nodes: &[Node], schema: &str) -> Result<()> {
    static VERIFIER: LazyLock<String> =
        LazyLock::new(|| synapsedb_pg::scram::verifier("synapsedb", Default::default(), 4096));
    for node in nodes {
        fs::write(node.folder().join("secrets/role.verifier"), &*VERIFIER)?;
    }
    let script = format!(include_str!("template.sql"), verifier = *VERIFIER, schema = schema);
    Ok(fs::write(programs.join("template.sql"), script)?)
}

/// The directory of the binaries that a node's cluster uses, if it copies its data.
pub(crate) fn programs_of(node: &Path) -> PathBuf {
    node.with_file_name("programs")
}

/// Creates `folder` with PostgreSQL's binaries, among which `initdb` copies its cached output.
///
/// # Errors
/// When no binaries exist where distributions install them, or `folder` cannot be created.
pub(crate) fn programs(folder: &Path) -> Result<()> {
    let real = postgres::programs(None)?;
    fs::create_dir(folder).with_context(|| format!("make {}", folder.display()))?;
    for entry in fs::read_dir(&real)? {
        let program = entry?.path();
        if let Some(name) = program.file_name().filter(|name| *name != "initdb") {
            symlink(&program, folder.join(name))?;
        }
    }
    let initdb = folder.join("initdb");
    fs::write(&initdb, script(&real)?).with_context(|| format!("write {}", initdb.display()))?;
    fs::set_permissions(&initdb, fs::Permissions::from_mode(0o755))?;
    Ok(())
}

/// An `initdb` that copies its cached output, for servers outside clusters. It requires `--pgdata` and `--pwfile`;
/// servers in directories of the same name get the same system identifier.
///
/// # Errors
/// When no `initdb` exists where distributions install it.
pub fn initdb() -> Result<Command> {
    let mut command = postgres::as_user(Path::new("sh"));
    command.arg("-c").arg(script(&postgres::programs(None)?)?).arg("initdb");
    Ok(command)
}

fn script(programs: &Path) -> Result<String> {
    let script = SCRIPT.replace("@INITDB@", &programs.join("initdb").display().to_string());
    Ok(script.replace("@TEMPLATES@", &templates()?.display().to_string()))
}

/// Where the templates are stored: in a directory of the user that runs the servers.
fn templates() -> Result<PathBuf> {
    let user = rustix::process::getuid();
    let folder = std::env::temp_dir().join(format!("synapsedb-templates-{}", user.as_raw()));
    if !folder.exists() {
        fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    }
    if user.is_root() {
        let given =
            Command::new("chown").arg(OS_USER).arg(&folder).status().context("run chown")?;
        ensure!(given.success(), "{} was not given to {OS_USER}", folder.display());
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The system identifier is the first field of a control file.
    fn made(parent: &Path, cluster: &str, node: &str) -> Result<Vec<u8>> {
        let (password, data) =
            (parent.join("password"), parent.join(cluster).join(node).join("pgdata"));
        let arguments = ["--username=somebody", "--auth=scram-sha-256", "--pgdata"];
        let made = initdb()?.args(arguments).arg(&data).arg("--pwfile").arg(&password).output()?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        Ok(fs::read(data.join("global/pg_control"))?[..8].to_vec())
    }

    #[test]
    fn templates_differ_between_nodes_and_are_shared_between_clusters() -> Result<()> {
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("password"), "secret")?;
        if rustix::process::getuid().is_root() {
            let given = Command::new("chown").arg("-R").arg(OS_USER).arg(folder.path()).status()?;
            ensure!(given.success(), "chown failed");
        }
        let make = |cluster, node| made(folder.path(), cluster, node);
        let (one, two) = (make("first", "node-1")?, make("first", "node-2")?);
        assert_ne!(one, two);
        assert_eq!(make("second", "node-1")?, one);
        Ok(())
    }
}
