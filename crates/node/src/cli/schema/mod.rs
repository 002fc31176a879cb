//! `synapsedb schema`: plans, applies and monitors migrations, and compares the nodes' schemas.

mod apply;
mod cancel;
mod diff;
mod files;
mod ls;
mod plan;
mod show;
mod source;

use std::process::ExitCode;

use anyhow::Result;

use super::job;
use super::output::DatabaseOptions;

/// The commands of `schema`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show what each statement of a migration locks and rewrites, without running it
    Plan(plan::Arguments),
    /// Apply a migration file, or the files of a directory, on all nodes
    Apply(apply::Arguments),
    /// List the applied migrations and the migration jobs
    Ls(DatabaseOptions),
    /// Show a job with its steps and progress
    Show(show::Arguments),
    /// Cancel a job, and wait until it has stopped
    Cancel(cancel::Arguments),
    /// Compare the schemas of all nodes
    Diff(DatabaseOptions),
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Plan(arguments) => plan::run(arguments),
        Command::Apply(arguments) => apply::run(arguments),
        Command::Ls(options) => ls::run(options),
        Command::Show(arguments) => show::run(arguments),
        Command::Cancel(arguments) => cancel::run(arguments),
        Command::Diff(arguments) => diff::run(arguments),
    }
}
