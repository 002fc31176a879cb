//! `synapsedb recover`: restores quorum among the surviving nodes after the permanent loss of a majority.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use synapsedb_cluster::raft;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_ops::client::agents::Agents;
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::{self, Cluster, Node};
use synapsedb_ops::operations::stop_agent;
use synapsedb_ops::supervisor;

use super::progress::Progress;
use super::{DataDir, api, health, output, print_line};

/// How long the surviving nodes may take to apply what they have received, and to become ready afterwards.
const TIMEOUT: Timeout = Timeout::Stall(Duration::from_secs(120));

/// The arguments of `recover`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Show what would be done and what might be lost, without changing anything
    #[arg(long)]
    plan: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let mut cluster = arguments.data.cluster()?;
    // Without a leader, this host has not learned which nodes have joined since.
    if let Ok((_, status)) = api::get_first(&cluster, "/raft/status") {
        cluster.learn(&serde_json::from_value(status["state"].clone())?);
    }
    let (founder, lost) = choose(&cluster)?;
    let mut smaller = cluster.clone();
    smaller.nodes.retain(|node| !lost.contains(&node.id));
    print_line(describe(&smaller, founder, &lost)?);
    if arguments.plan {
        print_line("Nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    if !arguments.yes {
        output::confirm("Are these nodes permanently shut down?")?;
    }
    let (agents, mut progress) = (Agents::new(&smaller), Progress::start("Recovering"));
    // After a restart, no transactions of a removed node are applied.
    let equal = agents.wait(&mut progress, "Applying received transactions", TIMEOUT, |agents| {
        let left = || smaller.nodes.iter().map(|node| node.id);
        lost.iter().try_for_each(|node| agents.equal_among(left(), *node, Lsn::ZERO).map(drop))
    });
    if let Err(error) = equal {
        // For example, a transaction that depends on a lost transaction.
        print_line(format_args!(
            "{error:#}. The remaining transactions are also lost; compare the nodes with `synapsedb verify` afterwards."
        ));
    }
    let fenced = agents.states().get(&founder.id).and_then(|state| fenced_survivor(state, &lost));
    let place = stop_agent(&cluster, founder)?;
    let config = AgentConfig::of_node(&cluster.node_dir(founder.id))?;
    super::runtime()?.block_on(raft::restore_quorum(
        &config.raft.dir,
        &config.identity()?,
        &lost,
    ))?;
    layout::write_members(&smaller, founder.id)?;
    layout::save(&smaller)?;
    drop(place);
    let next = if supervisor::running(&cluster).is_none() {
        format!("Start the agent of node {} again.", founder.id)
    } else if fenced.is_some() {
        // No node becomes ready without a primary.
        agents.wait(&mut progress, "Starting", TIMEOUT, |agents| {
            let state = agents.state_now().context("no agent has a Raft leader")?;
            ensure!(
                state.present().all(|(node, _)| !lost.contains(&node)),
                "the lost nodes are still members"
            );
            Ok(())
        })?;
        "The cluster has a quorum again.".to_owned()
    } else {
        agents.wait(&mut progress, "Starting", TIMEOUT, |_| {
            smaller.nodes.iter().try_for_each(health::ready)
        })?;
        "The cluster accepts writes again.".to_owned()
    };
    progress.clear();
    print_line(format_args!(
        "The lost nodes are removed. {next} Add nodes with `synapsedb node join`, and take a backup."
    ));
    if let Some(node) = fenced {
        print_line(format_args!(
            "All remaining nodes are fenced, so clients are not served until you run `synapsedb node resume {node}`."
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// The first surviving active node, if all of them are fenced.
fn fenced_survivor(state: &ClusterState, lost: &[NodeId]) -> Option<NodeId> {
    let survivors = || state.active_nodes().filter(|node| !lost.contains(node));
    survivors().next().filter(|_| survivors().all(|node| state.is_fenced(node)))
}

/// The node with the highest applied Raft index, and the members that do not respond.
fn choose(cluster: &Cluster) -> Result<(&Node, Vec<NodeId>)> {
    let answers = api::get_all(cluster, None, "/raft/status", &[])?;
    let left: Vec<_> =
        answers.into_iter().filter_map(|(node, status)| Some((node, status.ok()?))).collect();
    let is_here = |node: &Node| cluster.here().contains(&node);
    let newest =
        left.iter().max_by_key(|(node, status)| (status["applied_index"].as_u64(), is_here(node)));
    let (founder, status) = newest.context(
        "no agent responds. Start the surviving nodes with `synapsedb up`; nothing was changed",
    )?;
    let state: ClusterState = serde_json::from_value(status["state"].clone())?;
    let voters: Vec<NodeId> = serde_json::from_value(status["voters"].clone())?;
    let answers = |id: &NodeId| left.iter().any(|(node, _)| node.id == *id);
    if voters.iter().filter(|id| answers(id)).count() > voters.len() / 2 {
        bail!(
            "a majority of the nodes is reachable; nothing was changed. Remove a lost node with `synapsedb node part`"
        );
    }
    ensure!(
        is_here(founder),
        "node {} has a more recent cluster state: run this command on {}. Nothing was changed",
        founder.id,
        founder.host_name()
    );
    Ok((founder, state.present().map(|(node, _)| node).filter(|node| !answers(node)).collect()))
}

fn describe(left: &Cluster, founder: &Node, lost: &[NodeId]) -> Result<String> {
    let status = api::get(founder, "/replication/status", &[])?;
    let lanes = status["lanes"].as_array().map_or(&[][..], Vec::as_slice);
    let mut lines: Vec<_> =
        left.nodes.iter().map(|node| format!("Node {} remains a member.", node.id)).collect();
    for node in lost {
        let lane = lanes.iter().find(|lane| lane["origin"] == node.get()).unwrap_or(&Value::Null);
        let last = lane["probe_age_ms"].as_u64().map_or(String::new(), |ms| {
            format!(" Its transactions up to {} s ago have been received.", ms.div_ceil(1_000))
        });
        lines.push(format!("Node {node} does not respond and will be removed permanently.{last}"));
    }
    lines.push(
        "Transactions that only the removed nodes have are lost, including acknowledged transactions of durability \
         class quorum.\nIf those nodes are still running or are restarted, they form a separate cluster (split-brain) \
         whose writes never reach this one."
            .to_owned(),
    );
    Ok(lines.join("\n"))
}
