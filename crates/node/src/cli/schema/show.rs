//! `synapsedb schema show`: one job with its steps and progress.

use std::process::ExitCode;

use anyhow::Result;

use super::{DatabaseOptions, job};

#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    options: DatabaseOptions,
    /// The job, as shown by `schema ls`
    job: String,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let job = job::fetch(&arguments.options.data.cluster()?, &arguments.job)?;
    arguments.options.print(&job, job::describe)?;
    Ok(ExitCode::SUCCESS)
}
