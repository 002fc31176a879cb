//! `synapsedb node part`: permanently removes a node, after all other nodes have received and applied its transactions.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use synapsedb_ops::part;

use super::Timeout;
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
    let id = synapsedb_core::ids::NodeId::new(arguments.node)
        .with_context(|| format!("invalid node ID {}", arguments.node))?;
    let removal = Progress::during(&format!("Removing node {id}"), |progress| {
        part::run(&cluster, id, arguments.timeout.get(), progress)
    })?;
    if removal == part::Removal::Reservation {
        print_line(format_args!(
            "Node ID {id} has been released, and its token can no longer be used to join."
        ));
        return Ok(ExitCode::SUCCESS);
    }
    let directory = cluster.node_dir(id);
    let location = if cluster.is_spread() && !directory.exists() {
        "on its host".to_owned()
    } else {
        format!("in {}", directory.display())
    };
    print_line(format_args!(
        "Node {id} has been removed, and its ID will not be reused. Its agent stops; the remaining files {location} \
         can be deleted."
    ));
    if cluster.is_spread() {
        print_line(
            "Its host might still have the CA key. Unless its disk has been erased, block its network access and run \
             `synapsedb cert rotate`.",
        );
    }
    Ok(ExitCode::SUCCESS)
}
