//! `synapsedb large-objects`: enables or disables the replication of large objects.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use synapsedb_ops::large_objects::{Clash, Rollout};

use super::output::confirm;
use super::progress::Progress;
use super::{DataDir, print_line};

const INCOMPLETE: &str = "the change is incomplete; run the command again";
const RECONNECT: &str =
    "Clients that have used large objects on their current connection must reconnect.";

/// The subcommands of `large-objects`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Start replicating large objects, and copy the existing ones to all nodes
    Enable {
        #[command(flatten)]
        target: Target,
        /// Node whose object is kept if several nodes use the same OID
        #[arg(long, value_name = "NODE")]
        from: u16,
    },
    /// Stop replicating large objects, and restore the built-in functions
    Disable(Target),
}

/// The arguments of both subcommands.
#[derive(clap::Args)]
pub(super) struct Target {
    #[command(flatten)]
    data: DataDir,
    /// Database [default: the main database]
    #[arg(long)]
    database: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Enable { target, from } => enable(target, *from)?,
        Command::Disable(target) => disable(target)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn enable(target: &Target, from: u16) -> Result<()> {
    let cluster = target.data.cluster()?;
    let rollout = Rollout::new(&cluster, target.database.clone(), Some(from))?;
    let clashes =
        Progress::during("Comparing large objects", |progress| rollout.clashes(progress))?;
    for Clash { oid, kept, overwritten } in &clashes {
        print_line(format_args!(
            "OID clash: large object {oid} of node {kept} replaces a different object on node {overwritten}"
        ));
    }
    if !clashes.is_empty() && !target.yes {
        confirm("The replaced objects are lost unless you export them first. Continue?")?;
    }
    Progress::during("Copying large objects", |progress| rollout.enable(progress))
        .context(INCOMPLETE)?;
    print_line(format_args!("Large objects are replicated.\n{RECONNECT}"));
    Ok(())
}

fn disable(target: &Target) -> Result<()> {
    let cluster = target.data.cluster()?;
    let rollout = Rollout::new(&cluster, target.database.clone(), None)?;
    if !target.yes {
        confirm("Later changes of large objects will be missing after a failover. Continue?")?;
    }
    Progress::during("Removing the wrappers", |progress| rollout.disable(progress))
        .context(INCOMPLETE)?;
    print_line(format_args!(
        "Large objects are no longer replicated. Each node keeps its objects.\n{RECONNECT}"
    ));
    Ok(())
}
