//! `synapsedb node reseed`: discards a node's data, and starts a new incarnation from a copy of another node.

use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_core::ids::Incarnation;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_ops::layout::{self, Cluster, Node};
use synapsedb_ops::seed::EarlierIncarnations;
use synapsedb_ops::supervisor::{self, AGENT_STOP, SERVER_STOP};

use super::Timeout;
use super::agents::Agents;
use super::backup_source::StoreArguments;
use super::join::{Source, await_active, copy, load};
use crate::cli::progress::Progress;
use crate::cli::{DataDir, FAILURE, print_line};
use crate::voter::{self, StandInVoter};

/// The arguments of `node reseed`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// Node ID
    node: u16,
    #[command(flatten)]
    data: DataDir,
    /// Node to copy [default: the first ready node]
    #[arg(long, value_name = "N")]
    source: Option<u16>,
    #[command(flatten)]
    stored: StoreArguments,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    timeout: Timeout,
}

fn refuse_multi_host(node: &Node) -> Result<()> {
    if node.host.is_some() {
        bail!(
            "cannot reseed node {}: reseeding requires a source node on the same host. Nothing was changed. Remove the \
             node with `synapsedb node part {}`, then join its host again",
            node.id,
            node.id
        );
    }
    Ok(())
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let (agents, node) = (Agents::new(&cluster), cluster.node(arguments.node)?);
    refuse_multi_host(node)?;
    let id = node.id;
    let mut progress = Progress::start(&format!("Reseeding node {id}"));
    let mut stopped = StoppedNode { cluster: &cluster, node, lock: None, voter: None };
    let state = match agents.state_now() {
        Some(state) => state,
        // One that was stopped, by the attempt before this one too, may be the one whose vote is missing.
        None if supervisor::running_agent(&cluster, node).is_none() => {
            stopped.take(&mut progress)?;
            stopped.stand_in(&agents, &mut progress)?
        }
        None => agents.state()?,
    };
    let known = state.present().find(|(member, _)| *member == id).map(|(_, member)| member.clone());
    let known = known.with_context(|| format!("node {id} is not a member; nothing was changed"))?;
    let backup = arguments.stored.find(&cluster, &state)?;
    if backup.as_ref().is_some_and(|backup| backup.record.node == id) {
        bail!(
            "cannot reseed node {id} from the newest backup, which was taken of the same node; nothing was changed. \
             Back up another node: synapsedb backup now --node N"
        );
    }
    let asked = backup.as_ref().map(|backup| backup.record.node.get()).or(arguments.source);
    let source = agents.source(&state, asked, id, &mut progress)?;
    progress.clear();
    if !arguments.yes && !confirm(&cluster, node, source)? {
        return Ok(ExitCode::from(FAILURE));
    }
    stopped.take(&mut progress)?;
    if agents.few_without(id, &state) {
        stopped.stand_in(&agents, &mut progress)?;
    }
    // Whatever is known of the life that ends must be known to all before another begins.
    let mut last = Lsn::ZERO;
    let timeout = arguments.timeout.get();
    let what = format!("Replicating the remaining transactions of node {id}");
    agents.wait(&mut progress, &what, timeout, |agents| {
        last = agents.equal(id, Lsn::ZERO)?;
        Ok(())
    })?;
    let identity = Identity {
        incarnation: Incarnation(known.incarnation.0 + 1),
        ..layout::identity(&cluster, id)?
    };
    let config = |node: &Node| load(&cluster.node_dir(node.id).join("agent.toml"));
    let earlier = EarlierIncarnations::of(last, &config(source)?, &config(node)?)?;
    let done = (|| {
        agents.admit(node, &identity)?;
        let (timeout, source) =
            (&arguments.timeout, Source { backup, ..Source::here(&cluster, source)? });
        let short =
            copy(&agents, &cluster, node, &identity, &source, earlier, timeout, &mut progress)?;
        layout::write_identity(&cluster, &identity)?;
        stopped.leave();
        warn_of(&short, node, &mut progress);
        await_active(&cluster, node, timeout, &mut progress)
    })();
    progress.clear();
    done.with_context(|| {
        format!(
            "could not reseed node {id}; the other nodes remain available. Run `synapsedb node reseed {id}` to retry"
        )
    })
}

/// Sequences of few values cannot be moved beyond all that the life that has ended may have given.
fn warn_of(short: &[String], node: &Node, progress: &mut Progress) {
    if !short.is_empty() {
        progress.clear();
        print_line(format_args!(
            "nextval() might return duplicates on node {}, because its old server could not be queried and these \
             sequences have too few values to skip a range: {}. Advance them with setval() if necessary.",
            node.id,
            short.join(", ")
        ));
    }
}

/// How long the agents may take to find a leader again.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A node whose agent is kept stopped while its data is replaced.
struct StoppedNode<'c> {
    cluster: &'c Cluster,
    node: &'c Node,
    lock: Option<PidFile>,
    voter: Option<StandInVoter>,
}

impl StoppedNode<'_> {
    /// Stops the agent and its server, and keeps others from starting them.
    fn take(&mut self, progress: &mut Progress) -> Result<()> {
        if self.lock.is_none() {
            progress.set_message(&format!("Stopping node {}", self.node.id));
            self.lock = Some(stop(self.cluster, self.node)?);
        }
        Ok(())
    }

    /// Votes in place of the stopped agent, without which the others are no majority. Answers what they agree on.
    fn stand_in(&mut self, agents: &Agents<'_>, progress: &mut Progress) -> Result<ClusterState> {
        let id = self.node.id;
        if self.voter.is_none() {
            let config = load(&self.cluster.node_dir(id).join("agent.toml"))?;
            self.voter = Some(voter::start(config).with_context(|| {
                format!(
                    "could not vote on behalf of node {id}, without which the other nodes have no quorum; its data is \
                     unchanged"
                )
            })?);
        }
        let mut state = None;
        let what = "Restoring quorum with the vote of the stopped node";
        agents.wait(progress, what, ELECTION_TIMEOUT, |agents| {
            state = agents.state_now();
            state.as_ref().map(drop).context("no agent has a Raft leader")
        })?;
        state.context("no agent has a Raft leader")
    }

    /// Lets the agent be started.
    fn leave(&mut self) {
        self.voter = None;
        self.lock = None;
    }
}

/// Stops the agent and its server, and holds the agent's place, so that no supervisor starts it meanwhile.
pub(in crate::cli) fn stop(cluster: &Cluster, node: &Node) -> Result<PidFile> {
    let dir = cluster.node_dir(node.id);
    let lock = loop {
        if let Some(process) = supervisor::running_agent(cluster, node) {
            process.signal(Signal::TERM);
            if !process.wait_gone(AGENT_STOP) {
                bail!(
                    "the agent of node {} (pid {}) did not stop; nothing was changed",
                    node.id,
                    process.pid()
                );
            }
        }
        match PidFile::acquire(&dir.join("agent.pid")) {
            // The supervisor was quicker.
            Err(_) if supervisor::running_agent(cluster, node).is_some() => {}
            lock => break lock?,
        }
    };
    synapsedb_cluster::postgres::stop_leftover(&dir.join("pgdata"), SERVER_STOP)?;
    Ok(lock)
}

fn confirm(cluster: &Cluster, node: &Node, source: &Node) -> Result<bool> {
    let dir = cluster.node_dir(node.id);
    if !std::io::stdin().is_terminal() {
        bail!(
            "reseeding discards the data of node {} in {}, including transactions that no other node has received; \
             nothing was changed. Specify --yes to confirm",
            node.id,
            dir.display()
        );
    }
    print!(
        "Discard the data of node {} in {}, including transactions that no other node has received, and copy node {}? \
         Type yes: ",
        node.id,
        dir.display(),
        source.id
    );
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == "yes")
}
