//! `synapsedb node token`: prints the token with which another host joins.

use std::process::ExitCode;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::join::{self, TokenOptions};
use synapsedb_ops::layout::Host;

use crate::cli::progress::Progress;
use crate::cli::{DataDir, eprint_line, print_line};

/// The arguments of `node token`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// Host name or address at which the other nodes reach the joining host
    #[arg(long, value_name = "HOST")]
    host: Host,
    /// Node to copy [default: the node of this host, unless it is suspect or incomplete]
    #[arg(long, value_name = "N")]
    source: Option<NodeId>,
    /// Omit the certificate, so that the joining host writes a signing request for an offline CA
    #[arg(long)]
    signing_request: bool,
    #[command(flatten)]
    data: DataDir,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let options = TokenOptions {
        host: arguments.host.clone(),
        source: arguments.source,
        signing_request: arguments.signing_request,
    };
    print_line(Progress::during("Contacting the cluster", |progress| {
        join::create_token(cluster, options, progress)
    })?);
    eprint_line(format_args!(
        "Anyone who has this token can join the cluster: keep it secret, and delete it when {} has joined.",
        arguments.host.agent
    ));
    Ok(ExitCode::SUCCESS)
}
