//! `synapsedb node token` and `node join --token`: add a node on another host.

use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::os::files::clear_partial;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::layout::{self, AcceptedToken, Host};
use synapsedb_ops::seed::EarlierIncarnations;
use synapsedb_ops::{remote_seed, supervisor};

use super::Timeout;
use super::agents::Agents;
use super::backup_source::StoreArguments;
use super::join::{Source, await_active, copy, load};
use crate::cli::progress::Progress;
use crate::cli::{DataDir, eprint_line, print_line, up};

/// How long the supervisor may take to begin.
const STARTING: Duration = Duration::from_secs(10);

/// The arguments of `node token`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// Host name or address at which the other nodes reach the joining host
    #[arg(long, value_name = "HOST")]
    host: Host,
    /// Node to copy [default: the first node of this host]
    #[arg(long, value_name = "N")]
    source: Option<NodeId>,
    #[command(flatten)]
    data: DataDir,
}

/// Prints a token: a line of text that is a secret.
pub(super) fn token(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let state = Agents::new(&cluster).state()?;
    let used: Vec<NodeId> = state.members.keys().copied().collect();
    let has_data = |node: &&layout::Node| cluster.node_dir(node.id).join("secrets").is_dir();
    let first = cluster.nodes.iter().find(has_data).map(|node| node.id);
    let source = arguments
        .source
        .or(first)
        .context("no node of the cluster has its directory on this host")?;
    print_line(layout::create_token(&cluster, arguments.host.clone(), source, &used)?);
    eprint_line(format_args!(
        "Anyone who has this token can join the cluster: keep it secret, and delete it when {} has joined.",
        arguments.host.agent
    ));
    Ok(ExitCode::SUCCESS)
}

/// Makes this machine a node of the token's cluster.
pub(super) fn join(
    data: &DataDir,
    token: &Path,
    start: bool,
    stored: &StoreArguments,
    timeout: &Timeout,
) -> Result<ExitCode> {
    let data = data.path()?;
    let AcceptedToken { cluster, node: id, source } = layout::accept_token(&read(token)?, &data)?;
    let mut progress = Progress::start(&format!("Joining as node {id}"));
    let done = (|| {
        let (agents, node) = (Agents::new(&cluster), cluster.node(id.get())?);
        let config = load(&cluster.node_dir(id).join("agent.toml"))?;
        let identity = node.first_identity(&cluster);
        if !config.postgres.data_dir.exists() {
            // It says that nothing was changed if there is none.
            let backup = stored.find(&cluster, &agents.state()?)?;
            agents.admit(node, &identity)?;
            // Nobody starts the agent on half a copy.
            let _lock = PidFile::acquire(&cluster.node_dir(id).join("agent.pid"))?;
            let source = backup.as_ref().map_or(source, |backup| backup.record.node);
            let remote = Arc::new(remote_seed::Source::open(&config, &identity, source)?);
            let (port, fetched) = (remote.port(), cluster.node_dir(id).join("spool.fetched"));
            let into = fetched.clone();
            let source = Source {
                id: source,
                port,
                password_file: cluster.node_dir(id).join("secrets/agent.password"),
                spools: Box::new(move || {
                    clear_partial(&into)?;
                    remote.fetch_spools(&into)?;
                    Ok(into.clone())
                }),
                backup,
            };
            let none = EarlierIncarnations::default();
            copy(&agents, &cluster, node, &identity, &source, none, timeout, &mut progress)?;
            clear_partial(&fetched)?;
        }
        if start && supervisor::running(&cluster).is_none() {
            up::detach(&cluster)?;
            agents.wait(&mut progress, "Starting the agent", STARTING, |_| {
                let running = supervisor::running(&cluster);
                running.map(drop).context("the supervisor is not running yet")
            })?;
        }
        await_active(&cluster, node, timeout, &mut progress)
    })();
    progress.clear();
    done.with_context(|| {
        format!(
            "node {id} has not joined; the other nodes remain available. Run the same command to retry, or `synapsedb \
             node part {id}` on another host to cancel the join"
        )
    })
}

fn read(token: &Path) -> Result<String> {
    let mut text = String::new();
    if token == Path::new("-") {
        std::io::stdin().read_to_string(&mut text).context("could not read standard input")?;
    } else {
        text = std::fs::read_to_string(token).with_context(|| {
            format!(
                "could not read {}; --token expects a file name, or - for standard input",
                token.display()
            )
        })?;
    }
    Ok(text)
}
