//! `synapsedb update run`: starts a rolling update and waits for it.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use synapsedb_ops::operations::api::UpdateBody;
use synapsedb_ops::operations::launch::{self, Launched};

use super::progress::Progress;
use super::{DataDir, job, print_line};

/// What is done about updates.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Restart the nodes one at a time with the installed binaries
    ///
    /// Install the new version of synapsedb or PostgreSQL first. Each node is drained before its restart, and the
    /// primary is restarted last. If a node does not become healthy, the upgrade stops and that node returns to its
    /// previous agent.
    Run(Arguments),
}

/// The arguments of `update run`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Restart only the PostgreSQL servers
    #[arg(long)]
    only_postgres: bool,
    /// Use the PostgreSQL binaries in this directory for this host's nodes; a newer major version runs pg_upgrade
    #[arg(long, value_name = "DIR", conflicts_with = "only_postgres")]
    bin_dir: Option<PathBuf>,
    /// Drain each node, and wait until you have restarted its agent and its server
    #[arg(long, conflicts_with_all = ["only_postgres", "bin_dir"])]
    external: bool,
    /// Print the ID of the job instead of waiting for it
    #[arg(long, conflicts_with = "bin_dir")]
    detach: bool,
    /// Restart only this node
    #[arg(long, value_name = "N")]
    node: Option<u16>,
    /// Time to wait for each node to become healthy, in seconds [default: 300 seconds without progress]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    timeout: Option<u32>,
}

pub(super) fn run(Command::Run(arguments): &Command) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let Arguments { node, only_postgres, external, timeout, .. } = *arguments;
    let body = UpdateBody { node, only_postgres, external, timeout_s: timeout };
    // docker/update.sh looks for the words "cannot run jobs".
    ensure!(
        !arguments.detach || launch::can_run_jobs(&cluster),
        "cannot detach: the cluster cannot run jobs, because no node is ready or its upgrade to 0.3.0 is incomplete. \
         Nothing was changed. Omit --detach"
    );
    let launched = Progress::during("Starting the rolling update", |progress| {
        launch::update(&cluster, &body, arguments.bin_dir.as_deref(), progress)
    })?;
    if let (Launched::Job(id), true) = (&launched, arguments.detach) {
        print_line(id);
        return Ok(ExitCode::SUCCESS);
    }
    job::complete(&cluster, launched)
}
