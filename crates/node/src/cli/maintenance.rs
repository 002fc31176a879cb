//! `synapsedb pause` and `resume`; `synapsedb node drain`, `fence` and `resume`.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::json;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Maintenance;
use synapsedb_ops::layout::Cluster;

use super::progress::Progress;
use super::{Data, ask, say};

/// The arguments of the verbs for one node.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Node ID
    node: u16,
    #[command(flatten)]
    data: Data,
}

pub(super) fn pause(data: &Data, paused: bool) -> Result<ExitCode> {
    ask::post_to_any(&data.cluster()?, "/pause", &json!({ "paused": paused }))?;
    say(match paused {
        true => {
            "Failover is paused: a primary that fails is not replaced until `synapsedb resume`."
        }
        false => "Failover is on.",
    });
    Ok(ExitCode::SUCCESS)
}

pub(super) fn run(arguments: &Arguments, maintenance: Option<Maintenance>) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let id = cluster.node(arguments.node)?.id;
    let progress = Progress::start("Telling the cluster");
    let left = set(&cluster, id, maintenance);
    progress.clear();
    match (maintenance, left?) {
        (None, _) => say(format_args!("Node {id} is in service.")),
        (Some(how), left) => {
            say(format_args!(
                "Node {id} is {}, and goes on replicating. `synapsedb node resume {id}` puts it back.",
                how.word()
            ));
            if left > 0 {
                say(format_args!(
                    "{left} transactions are still open there; `synapsedb node fence {id}` ends them."
                ));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Answers how many transactions a drained node still has.
pub(super) fn set(
    cluster: &Cluster,
    node: NodeId,
    maintenance: Option<Maintenance>,
) -> Result<u64> {
    let done = ask::post_to_any(
        cluster,
        "/maintenance",
        &json!({ "node": node, "maintenance": maintenance }),
    )?;
    Ok(done["transactions"].as_u64().unwrap_or(0))
}
