//! `synapsedb schema`: the commands of the schema manager.

mod diff;

use std::process::ExitCode;

use anyhow::Result;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Compare the schemas of all nodes
    Diff(diff::Arguments),
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Diff(arguments) => diff::run(arguments),
    }
}
