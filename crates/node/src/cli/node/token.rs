//! `synapsedb node token`: prints the token with which another host joins.

use std::process::ExitCode;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::join;
use synapsedb_ops::layout::Host;

use crate::cli::{DataDir, eprint_line, print_line};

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

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    print_line(join::create_token(
        arguments.data.cluster()?,
        arguments.host.clone(),
        arguments.source,
    )?);
    eprint_line(format_args!(
        "Anyone who has this token can join the cluster: keep it secret, and delete it when {} has joined.",
        arguments.host.agent
    ));
    Ok(ExitCode::SUCCESS)
}
