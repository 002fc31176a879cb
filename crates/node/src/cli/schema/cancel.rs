//! `synapsedb schema cancel`: cancels a job and reports what it has applied.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::json;
use synapsedb_core::job::State;

use super::{DatabaseOptions, job};
use crate::cli::{FAILURE, api};

#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    options: DatabaseOptions,
    /// The job, as shown by `schema ls`
    job: String,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.options.data.cluster()?;
    api::post_to_any(&cluster, &format!("{}/cancel", job::route(&arguments.job)?), &json!({}))?;
    let job = job::follow(&cluster, &arguments.job)?;
    arguments.options.print(&job, job::describe)?;
    Ok(if job.state == State::Cancelled { ExitCode::SUCCESS } else { ExitCode::from(FAILURE) })
}
