//! `synapsedb schema ls`: the applied migrations and the migration jobs.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;
use synapsedb_jobs::api::JobsBody;
use synapsedb_schema::migration::api::MigrationsBody;

use super::DatabaseOptions;
use crate::cli::{api, output};

/// How many digits of a checksum the table shows.
const CHECKSUM_DIGITS: usize = 12;

#[derive(Serialize)]
struct Listing {
    #[serde(flatten)]
    history: MigrationsBody,
    #[serde(flatten)]
    jobs: JobsBody,
}

pub(super) fn run(options: &DatabaseOptions) -> Result<ExitCode> {
    let cluster = options.data.cluster()?;
    let (node, history) = api::get_first(&cluster, "/schema/migrations")?;
    let jobs = serde_json::from_value(api::get(node, "/schema/jobs", &[])?)?;
    options.print(&Listing { history: serde_json::from_value(history)?, jobs }, describe)?;
    Ok(ExitCode::SUCCESS)
}

fn describe(Listing { history, jobs }: &Listing) -> String {
    let migrations = history.migrations.iter().map(|one| {
        let state = if one.complete { "applied" } else { "partial" }.to_owned();
        let checksum = one.checksum.chars().take(CHECKSUM_DIGITS).collect();
        vec![one.name.clone(), state, one.applied_at.clone(), checksum, one.job.clone()]
    });
    let header = ["MIGRATION", "STATE", "TIME", "CHECKSUM", "JOB"];
    let mut text = match history.migrations.is_empty() {
        true => "No migrations have been applied.".to_owned(),
        false => output::table(header, migrations.collect()),
    };
    if !jobs.jobs.is_empty() {
        let rows = jobs.jobs.iter().map(|job| {
            vec![
                job.id.clone(),
                job.state.word().to_owned(),
                job.submitted_at.clone(),
                job.title.clone(),
            ]
        });
        let header = ["JOB", "STATE", "SUBMITTED", "FILES"];
        text += &format!("\n\n{}", output::table(header, rows.collect()));
    }
    text
}
