//! `synapsedb pause` and `resume`; `synapsedb node drain`, `fence` and `resume`.

use std::process::ExitCode;

use anyhow::{Result, bail};
use serde_json::json;
use synapsedb_core::state::{Maintenance, MemberStatus};
use synapsedb_ops::client::agents::Agents;

use super::progress::Progress;
use super::{DataDir, api, print_line};

/// The arguments of the verbs for one node.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Node ID
    node: u16,
    #[command(flatten)]
    data: DataDir,
}

pub(super) fn pause(data: &DataDir, paused: bool) -> Result<ExitCode> {
    api::post_to_any(&data.cluster()?, "/pause", &json!({ "paused": paused }))?;
    print_line(match paused {
        true => "Failover is paused: a failed primary is not replaced until `synapsedb resume`.",
        false => "Failover is on.",
    });
    Ok(ExitCode::SUCCESS)
}

pub(super) fn run(arguments: &Arguments, maintenance: Option<Maintenance>) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let id = cluster.node(arguments.node)?.id;
    let agents = Agents::new(&cluster);
    let status = || agents.state_now()?.members.get(&id).map(|member| member.status);
    if maintenance.is_none() && status() == Some(MemberStatus::Leaving) {
        bail!(
            "cannot resume node {id}, which is being removed; nothing was changed. To keep the node, run `synapsedb \
             node reseed {id}`"
        );
    }
    let progress = Progress::start("Updating the cluster state");
    let left = agents.set_maintenance(id, maintenance);
    progress.clear();
    match (maintenance, left?) {
        (None, _) => print_line(format_args!("Node {id} is in service.")),
        (Some(how), left) => {
            print_line(format_args!(
                "Node {id} is {}, and continues to replicate. `synapsedb node resume {id}` returns it to service.",
                how.word()
            ));
            if left > 0 {
                print_line(format_args!(
                    "{left} transactions are still open on the node; `synapsedb node fence {id}` terminates them."
                ));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}
