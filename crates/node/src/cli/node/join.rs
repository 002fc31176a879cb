//! `synapsedb node join`: adds a node to the running cluster on this host.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::copy::SourceServer;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::{self, Cluster, Node};
use synapsedb_ops::seed::{self, CopySource, EarlierIncarnations};
use synapsedb_ops::supervisor;
use synapsedb_replication::seed::SourceNode;

use super::agents::Agents;
use super::backup_source::{Backup, StoreArguments};
use super::{Timeout, remote};
use crate::cli::progress::Progress;
use crate::cli::{DataDir, print_line, runtime, status};

/// The arguments of `node join`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Node to copy [default: the first ready node]
    #[arg(long, value_name = "N")]
    source: Option<u16>,
    /// Join a cluster on other hosts with a file from `node token`; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "source")]
    token: Option<PathBuf>,
    /// With --token: do not start the node, so that systemd or a container can run `synapsedb up`
    #[arg(long, requires = "token")]
    no_start: bool,
    #[command(flatten)]
    stored: StoreArguments,
    #[command(flatten)]
    timeout: Timeout,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    if let Some(token) = &arguments.token {
        let (start, timeout) = (!arguments.no_start, &arguments.timeout);
        return remote::join(&arguments.data, token, start, &arguments.stored, timeout);
    }
    let cluster = arguments.data.cluster()?;
    let agents = Agents::new(&cluster);
    let state = agents.state()?;
    let id = number(&state)?;
    let mut progress = Progress::start(&format!("Adding node {id}"));
    let backup = arguments.stored.find(&cluster, &state)?;
    let asked = backup.as_ref().map(|backup| backup.record.node.get()).or(arguments.source);
    let source = agents.source(&state, asked, id, &mut progress)?;
    let grown = layout::prepare_node(&cluster, id, source.id)?;
    let node = grown.node(id.get())?;
    let identity = node.first_identity(&grown);
    let done = (|| {
        agents.admit(node, &identity)?;
        // A node that is catching up has its data already.
        if supervisor::running_agent(&grown, node).is_none() {
            // Nobody starts the agent on half a copy.
            let _lock = PidFile::acquire(&grown.node_dir(id).join("agent.pid"))?;
            let (timeout, none) = (&arguments.timeout, EarlierIncarnations::default());
            let source = Source { backup, ..Source::here(&grown, source)? };
            copy(&agents, &grown, node, &identity, &source, none, timeout, &mut progress)?;
        }
        layout::save(&grown)?;
        await_active(&grown, node, &arguments.timeout, &mut progress)
    })();
    progress.clear();
    done.with_context(|| {
        format!(
            "node {id} has not joined; the other nodes remain available and retain the changes that it needs. Run \
             `synapsedb node join` to retry, or `synapsedb node part {id}` to cancel the join"
        )
    })
}

/// The number of the node: that of a join that was not finished, else the first that was never used.
fn number(state: &ClusterState) -> Result<NodeId> {
    let unfinished = |(node, member): (&NodeId, &synapsedb_core::state::Member)| {
        let first = member.incarnation == synapsedb_core::ids::Incarnation::FIRST;
        (member.status == MemberStatus::Joining && first).then_some(*node)
    };
    if let Some(node) = state.members.iter().find_map(unfinished) {
        return Ok(node);
    }
    let last = state.members.keys().last().map_or(0, |node| node.get());
    NodeId::new(last + 1).with_context(|| {
        format!(
            "cannot add a node: node IDs are never reused, and {last} of {} have been assigned; nothing was changed",
            NodeId::MAX
        )
    })
}

/// The node that is copied.
pub(super) struct Source {
    pub(super) id: NodeId,
    /// The port of this machine that leads to its server.
    pub(super) port: u16,
    /// The file with the password of the agent's role there.
    pub(super) password_file: PathBuf,
    /// Answers where its spools lie, as they are at that moment.
    pub(super) spools: Box<dyn Fn() -> Result<PathBuf> + Sync>,
    /// Comes in the place of its server.
    pub(super) backup: Option<Backup>,
}

impl Source {
    /// A node of this machine.
    pub(super) fn here(cluster: &Cluster, node: &Node) -> Result<Self> {
        let dir = cluster.node_dir(node.id);
        let spools = load(&dir.join("agent.toml"))?.replication.spool_dir;
        Ok(Self {
            id: node.id,
            port: node.ports.postgres,
            password_file: dir.join("secrets/agent.password"),
            spools: Box::new(move || Ok(spools.clone())),
            backup: None,
        })
    }
}

/// Copies the source into the node's directory, once everybody keeps for it what it will miss. Answers the sequences of
/// which an earlier life may have given values that come again.
#[allow(clippy::too_many_arguments, reason = "join and reseed say here all that differs")]
pub(super) fn copy(
    agents: &Agents<'_>,
    cluster: &Cluster,
    node: &Node,
    identity: &Identity,
    source: &Source,
    earlier: EarlierIncarnations,
    timeout: &Timeout,
    progress: &mut Progress,
) -> Result<Vec<String>> {
    let id = node.id;
    agents.wait(progress, "Notifying all members", timeout.get(), |agents| {
        agents.all_know(id, MemberStatus::Joining, id)
    })?;
    let toml = cluster.node_dir(id).join("agent.toml");
    let config = load(&toml)?;
    let state = agents.state()?;
    let known = state.active(source.id).context("the source node is no longer active")?;
    let password_file = source.password_file.clone();
    let password = std::fs::read_to_string(&password_file)
        .with_context(|| format!("could not read {}", password_file.display()))?;
    let stored = source.backup.as_ref();
    let stored =
        stored.map(|backup| backup.until_now(cluster, agents, timeout.get())).transpose()?;
    let from = match &stored {
        Some(stored) => CopySource::Store(stored),
        None => CopySource::Server(SourceServer {
            port: source.port,
            role: config.postgres.agent_role.clone(),
            password: password.trim_end().to_owned(),
            major: known.postgres_version / 10_000,
        }),
    };
    let copied = SourceNode { node: source.id, incarnation: known.incarnation };
    let timeout = timeout.get();
    let departed =
        state.members.iter().filter(|(_, member)| member.status == MemberStatus::Removed);
    let plan = seed::Plan {
        config: &config,
        identity,
        from,
        copied,
        spools: &*source.spools,
        password_file,
        earlier,
        departed: departed.map(|(node, _)| *node).collect(),
        await_spooled: &|lsn| agents.await_spooled(source.id, lsn, timeout),
    };
    runtime()?.block_on(seed::run(&plan, |text| progress.set_message(text)))
}

pub(in crate::cli) fn load(toml: &Path) -> Result<AgentConfig> {
    AgentConfig::load(toml).map_err(|problems| anyhow::anyhow!("{problems}"))
}

/// Waits until the node has caught up and takes part; where nobody runs the agents, says how to.
pub(super) fn await_active(
    cluster: &Cluster,
    node: &Node,
    timeout: &Timeout,
    progress: &mut Progress,
) -> Result<ExitCode> {
    let (id, agents) = (node.id, Agents::new(cluster));
    if supervisor::running(cluster).is_none() {
        progress.clear();
        print_line(format_args!(
            "Node {id} has been seeded. Start its agent so that the node catches up: synapsedb agent --config {}",
            cluster.node_dir(id).join("agent.toml").display()
        ));
        return Ok(ExitCode::SUCCESS);
    }
    agents.wait(progress, "Catching up", timeout.get(), |agents| {
        let state = agents.state_now().context("no agent has a Raft leader")?;
        if state.active(id).is_some() {
            return Ok(());
        }
        status::ready(node)?;
        bail!("the node is ready, but the cluster has not activated it yet")
    })?;
    progress.clear();
    print_line(format_args!(
        "Node {id} is active: PostgreSQL on port {}, HTTP on {}.",
        node.ports.postgres, node.ports.raft
    ));
    Ok(ExitCode::SUCCESS)
}
