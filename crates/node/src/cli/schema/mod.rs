//! `synapsedb schema`: plans, applies and monitors migrations, and compares the nodes' schemas.

mod apply;
mod cancel;
mod diff;
mod files;
pub(super) mod job;
mod ls;
mod plan;
mod show;
mod source;

use std::process::ExitCode;

use anyhow::Result;

use super::output::Output;
use super::{DataDir, print_line};

/// The commands of `schema`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show what each statement of a migration locks and rewrites, without running it
    Plan(plan::Arguments),
    /// Apply a migration file, or the files of a directory, on all nodes
    Apply(apply::Arguments),
    /// List the applied migrations and the migration jobs
    Ls(Options),
    /// Show a job with its steps and progress
    Show(show::Arguments),
    /// Cancel a job, and wait until it has stopped
    Cancel(cancel::Arguments),
    /// Compare the schemas of all nodes
    Diff(diff::Arguments),
}

/// The options of the commands for migrations and shards.
#[derive(clap::Args)]
pub(super) struct Options {
    #[command(flatten)]
    pub(super) data: DataDir,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Same as --output json
    #[arg(long, conflicts_with = "output")]
    json: bool,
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

impl Options {
    pub(super) fn print<T: serde::Serialize>(
        &self,
        body: &T,
        as_text: impl Fn(&T) -> String,
    ) -> Result<()> {
        let is_json = self.json || self.output == Output::Json;
        print_line(if is_json { serde_json::to_string_pretty(body)? } else { as_text(body) });
        Ok(())
    }
}
