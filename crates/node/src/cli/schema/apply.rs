//! `synapsedb schema apply`: submits migration files as a job and waits for it.

use std::process::ExitCode;

use anyhow::Result;
use synapsedb_core::job::State;
use synapsedb_schema::migration::api::SubmittedBody;

use super::source::Source;
use super::{DatabaseOptions, job};
use crate::cli::FAILURE;

#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    options: DatabaseOptions,
    #[command(flatten)]
    source: Source,
    /// Print the job's ID and exit without waiting
    #[arg(long)]
    detach: bool,
}

pub(super) fn run(Arguments { options, source, detach }: &Arguments) -> Result<ExitCode> {
    let (cluster, submitted): (_, SubmittedBody) = source.post(&options.data, "/schema/jobs")?;
    if *detach {
        options.print(&submitted, |submitted| submitted.id.clone())?;
        return Ok(ExitCode::SUCCESS);
    }
    let job = job::follow(&cluster, &submitted.id)?;
    options.print(&job, job::describe)?;
    Ok(if job.state == State::Succeeded { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) })
}
