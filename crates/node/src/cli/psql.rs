//! `synapsedb psql`: runs psql on an endpoint or a node.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result, anyhow, bail};
use synapsedb_cluster::postgres::{Binaries, DEFAULT_PASSWORD, admin};
use synapsedb_ops::layout::Cluster;

use super::{DataDir, endpoints, login};

/// The arguments of `psql`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Database [default: the main database]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Connect to the read endpoint
    #[arg(long, conflicts_with = "write")]
    read: bool,
    /// Connect to the write endpoint
    #[arg(long)]
    write: bool,
    /// Connect as the superuser synapsedb_admin, with the password from the node's secrets/admin.password. On a
    /// node, its commits do not wait for other nodes
    #[arg(long)]
    admin: bool,
    /// Node ID [default: the write endpoint]; other arguments are passed to psql, such as -c 'select 1'
    #[arg(
        value_name = "NODE | PSQL ARGUMENTS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<String>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    // After the node number, the parser leaves every option to psql.
    let (admin_flags, words): (Vec<_>, Vec<_>) =
        arguments.words.iter().cloned().partition(|word| word == "--admin");
    let (node, given) = split(&words);
    if node.is_some() && (arguments.read || arguments.write) {
        bail!("cannot specify both a node and an endpoint");
    }
    // A local node's endpoints are reachable even while other hosts are down.
    let first = cluster.here().first().copied().or(cluster.nodes.first());
    let first = first.context("the cluster has no nodes")?;
    let (host, port) = match node {
        Some(number) => cluster.node(number)?.server(),
        None if arguments.read => (first.host_name(), cluster.read_port),
        None => (first.host_name(), cluster.write_port),
    };
    let beside =
        Binaries::find(cluster.bin_dir.as_deref(), None).map(|found| found.program("psql"));
    let program = beside.ok().filter(|path| path.is_file()).unwrap_or_else(|| "psql".into());
    let mut command = Command::new(&program);
    let is_admin = arguments.admin || !admin_flags.is_empty();
    if is_admin && node.is_some() {
        // The administrator must be able to repair a node whose agent is down. The caller's options take precedence.
        let options = std::env::var("PGOPTIONS").unwrap_or_default();
        command.env("PGOPTIONS", format!("-c synchronous_commit=local {options}"));
    }
    let (role, password) = match is_admin {
        true => (admin::ROLE, admin_password(&cluster)?),
        false => ("synapsedb", owner_password(&cluster)?),
    };
    let mut url = endpoints::url(role, host, port);
    if let Some(database) = &arguments.database {
        url.push_str("?dbname=");
        url.extend(database.bytes().map(|byte| format!("%{byte:02X}")));
    }
    command.arg(url).args(given);
    if let Some(password) = password {
        command.env("PGPASSWORD", password);
    }
    Err(anyhow!("could not run {}: {}", program.display(), command.exec()))
}

/// The password of the database's owner; `None` leaves it to psql (`PGPASSWORD`, `.pgpass` or a prompt).
pub(super) fn owner_password(cluster: &Cluster) -> Result<Option<String>> {
    if std::env::var_os("PGPASSWORD").is_some() {
        return Ok(None);
    }
    let default = || login::has_default_password(cluster).then(|| DEFAULT_PASSWORD.to_owned());
    Ok(super::password_from_environment()?.or_else(default))
}

/// The administrator's generated password, unless it has been changed by SQL.
pub(super) fn admin_password(cluster: &Cluster) -> Result<Option<String>> {
    let mut files =
        cluster.nodes.iter().map(|node| admin::password_file(&cluster.node_dir(node.id)));
    let file = files.find(|file| file.exists()).with_context(|| {
        format!(
            "could not find secrets/admin.password in a node directory of {}. The agent creates the file when it \
             starts: run this command on a node's host as the agent's user, after updating the agent",
            cluster.data.display()
        )
    })?;
    let password = std::fs::read_to_string(&file)
        .with_context(|| format!("could not read {}", file.display()))?;
    let password = password.trim_end_matches(['\r', '\n']);
    Ok((!login::is_rejected(cluster, admin::ROLE, password)).then(|| password.to_owned()))
}

/// The node, if the first word is a number, and the remaining arguments for psql; a `--` between them is optional.
fn split(words: &[String]) -> (Option<u16>, &[String]) {
    let (node, rest) = match words.split_first() {
        Some((first, rest)) => match first.parse() {
            Ok(node) => (Some(node), rest),
            Err(_) => (None, words),
        },
        None => (None, words),
    };
    (node, rest.strip_prefix(&["--".to_owned()]).unwrap_or(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_number_selects_the_node_and_other_arguments_go_to_psql() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(split(&words("2 -c x")), (Some(2), &words("-c x")[..]));
        assert_eq!(split(&words("2 -- -c x")), (Some(2), &words("-c x")[..]));
        assert_eq!(split(&words("-c 1")), (None, &words("-c 1")[..]));
        assert_eq!(split(&[]), (None, &[][..]));
    }
}
