//! Data directories of PostgreSQL that are made once and copied for every cluster: `initdb` takes seconds, and a run of
//! all tests makes hundreds of servers.
//!
//! The agents make their servers as ever, but find a script in the place of `initdb`. It keeps what the real one has
//! made, for each version, arguments and node: the nodes of a cluster differ in their system identifiers.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use anyhow::{Context as _, Result, ensure};

use crate::node::Node;
use crate::postgres::{self, OS_USER};

/// What stands in for `initdb`.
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

/// Where the programs are that the cluster of a node uses, if it copies its data.
pub(crate) fn programs_of(node: &Path) -> PathBuf {
    node.with_file_name("programs")
}

/// Makes `folder` with PostgreSQL's programs, of which `initdb` copies what it has made before.
///
/// # Errors
/// When there are none where the distributions put them, or `folder` cannot be made.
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

/// `initdb` that copies what it has made before, for servers beside clusters. It wants `--pgdata` and `--pwfile`;
/// servers in folders of the same name get the same system identifier.
///
/// # Errors
/// When there is none where the distributions put it.
pub fn initdb() -> Result<Command> {
    let mut command = postgres::as_user(Path::new("sh"));
    command.arg("-c").arg(script(&postgres::programs(None)?)?).arg("initdb");
    Ok(command)
}

fn script(programs: &Path) -> Result<String> {
    let script = SCRIPT.replace("@INITDB@", &programs.join("initdb").display().to_string());
    Ok(script.replace("@TEMPLATES@", &templates()?.display().to_string()))
}

/// Where the made data is kept: in a folder of the user that runs the servers.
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

    /// The system identifier is the first that a control file says.
    fn made(parent: &Path, cluster: &str, node: &str) -> Result<Vec<u8>> {
        let (password, data) =
            (parent.join("password"), parent.join(cluster).join(node).join("pgdata"));
        let arguments = ["--username=somebody", "--auth=scram-sha-256", "--pgdata"];
        let made = initdb()?.args(arguments).arg(&data).arg("--pwfile").arg(&password).output()?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        Ok(fs::read(data.join("global/pg_control"))?[..8].to_vec())
    }

    #[test]
    fn nodes_of_a_cluster_differ_and_clusters_are_alike() -> Result<()> {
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
