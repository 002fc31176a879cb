//! `synapsedb node part`: permanently removes a node, after all other nodes have received and applied its transactions.

use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Level, MemberStatus};
use synapsedb_ops::layout;

use super::Timeout;
use super::agents::Agents;
use crate::cli::progress::Progress;
use crate::cli::{DataDir, print_line};

/// The arguments of `node part`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// Node ID
    node: u16,
    #[command(flatten)]
    data: DataDir,
    #[command(flatten)]
    timeout: Timeout,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let agents = Agents::new(&cluster);
    let state = agents.state()?;
    let id = synapsedb_core::ids::NodeId::new(arguments.node)
        .with_context(|| format!("invalid node ID {}", arguments.node))?;
    let Some(known) = state.members.get(&id) else {
        bail!("node {id} is not a member; nothing was changed");
    };
    let mut progress = Progress::start(&format!("Removing node {id}"));
    if known.status != MemberStatus::Removed {
        let copying = known.status == MemberStatus::Joining;
        let done = (|| {
            agents.change(&ChangeBody::Dismiss { node: id })?;
            if copying {
                return Ok(());
            }
            // The removed node rolls back what it has prepared, and may be the only one that could publish it.
            if state.level >= Level::TERMS {
                let what = format!("Finishing the global transactions of node {id}");
                agents.wait(&mut progress, &what, arguments.timeout.get(), |agents| {
                    agents.global_transactions_survive(id)
                })?;
            }
            // What it commits from now on nobody waits for: the router does not lead to it any more.
            let through = agents.published(id).unwrap_or(Lsn::ZERO);
            let what = format!("Replicating the remaining transactions of node {id}");
            agents.wait(&mut progress, &what, arguments.timeout.get(), |agents| {
                agents.equal(id, through).map(drop)
            })
        })();
        done.with_context(|| {
            format!(
                "node {id} has not been removed, but no longer serves clients. Run `synapsedb node part {id}` to \
                 resume the removal"
            )
        })?;
        agents.change(&ChangeBody::Remove { node: id })?;
    }
    let mut smaller = cluster.clone();
    smaller.nodes.retain(|node| node.id != id);
    layout::save(&smaller)?;
    progress.clear();
    print_line(format_args!(
        "Node {id} has been removed, and its ID will not be reused. Its agent stops; the remaining files in {} can be \
         deleted.",
        cluster.node_dir(id).display()
    ));
    Ok(ExitCode::SUCCESS)
}
