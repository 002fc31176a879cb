//! `synapsedb node reseed`: discards a node's data, and starts a new incarnation from a copy of another node.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use synapsedb_ops::operations::{Reseed, launch};

use super::Timeout;
use crate::cli::backup::StoreArguments;
use crate::cli::progress::Progress;
use crate::cli::{DataDir, job, output};

/// The arguments of `node reseed`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// Node ID
    node: u16,
    #[command(flatten)]
    data: DataDir,
    /// Node to copy [default: the first ready node]
    #[arg(long, value_name = "N", conflicts_with = "from")]
    source: Option<u16>,
    #[command(flatten)]
    stored: StoreArguments,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    timeout: Timeout,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let node = cluster.node(arguments.node)?;
    if !arguments.yes {
        let data = format!(
            "the data of node {}, including transactions that no other node has received",
            node.id
        );
        ensure!(
            std::io::stdin().is_terminal(),
            "reseeding discards {data}; nothing was changed. Specify --yes to confirm"
        );
        output::confirm(&format!("Discard {data}?"))?;
    }
    let store = arguments.stored.config()?.map(Box::new);
    let options =
        Reseed { source: arguments.source, store, ..Reseed::new(arguments.timeout.timeout) };
    let launched = Progress::during(&format!("Reseeding node {}", node.id), |progress| {
        launch::reseed(&cluster, node, options, progress)
    })?;
    job::complete(&cluster, launched)
}
