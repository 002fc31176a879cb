//! `synapsedb pause` and `resume`; `synapsedb node drain`, `fence` and `resume`.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::json;
use synapsedb_core::state::Maintenance;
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
    let progress = Progress::start("Updating the cluster state");
    let left = Agents::new(&cluster).set_maintenance(id, maintenance);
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
