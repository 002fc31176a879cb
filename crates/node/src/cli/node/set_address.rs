//! `synapsedb node set-address`: changes the registered address of the node on this host.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use synapsedb_ops::set_address::{self, NewAddress};

use crate::cli::progress::Progress;
use crate::cli::{DataDir, print_line};

/// The arguments of `node set-address`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    /// New host name or IPv4 address of this host's node, and of other nodes that have moved at the same time
    #[arg(value_name = "ID=HOST", required = true)]
    host: Vec<NewAddress>,
    #[command(flatten)]
    data: DataDir,
    /// Maximum time to wait for the registration, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    print_line(Progress::during("Changing the address", |progress| {
        set_address::run(
            &arguments.data.cluster()?,
            &arguments.host,
            Duration::from_secs(arguments.timeout),
            progress,
        )
    })?);
    Ok(ExitCode::SUCCESS)
}
