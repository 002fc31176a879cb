//! `synapsedb node set-address`: changes the registered address of the node on this host.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_ops::set_address::{self, NewAddress};

use crate::cli::progress::Progress;
use crate::cli::{DataDir, print_line};

/// The time allowed without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The arguments of `node set-address`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// New host name or IPv4 address of this host's node, and of other nodes that have moved at the same time
    #[arg(value_name = "ID=HOST", required = true)]
    host: Vec<NewAddress>,
    #[command(flatten)]
    data: DataDir,
    /// Maximum time to wait for the registration, in seconds [default: 120 seconds without progress]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    print_line(Progress::during("Changing the address", |progress| {
        set_address::run(
            &arguments.data.cluster()?,
            &arguments.host,
            Timeout::explicit_or(arguments.timeout, STALL_TIMEOUT),
            progress,
        )
    })?);
    Ok(ExitCode::SUCCESS)
}
