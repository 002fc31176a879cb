//! Represents a change of placement as a job, which reports its progress.

use std::sync::Arc;

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::job::{Definition, Placement, Step};
use synapsedb_core::shard::placement::{Phase, Placements};
use synapsedb_jobs::{Assignment, StepError};
use synapsedb_pg::client;

use crate::agent::{ATTEMPT, Agent};

pub(crate) const KIND: &str = "shard-move";

/// Creates the job for these placements, unless the database has an unfinished one.
pub(crate) async fn submit(
    agent: &Agent,
    jobs: &synapsedb_jobs::Handle,
    placements: &Placements,
) -> Result<()> {
    let version = placements.0.values().map(|table| table.version).max().unwrap_or_default();
    let (id, table, database) =
        (format!("{version:x}"), jobs.table(), Some(agent.server.database.clone()));
    let is_running = table
        .unfinished()
        .iter()
        .any(|job| job.definition.kind == KIND && job.definition.database == database);
    if is_running || table.get(&id).is_some() || placements.phase() == Phase::Complete {
        return Ok(());
    }
    let definition = Definition {
        kind: KIND.to_owned(),
        title: "move shards to their replicas".to_owned(),
        database,
        queue: None,
        parameters: "{}".to_owned(),
        steps: vec![Step { name: "move".to_owned(), placement: Placement::Any }],
    };
    Ok(jobs.submit(&id, definition).await?)
}

pub(crate) async fn run(main: Arc<Agent>, step: Assignment) -> Result<String, StepError> {
    let name = step.job.definition.database.as_ref().unwrap_or(&main.server.database);
    while !step.must_stop() {
        tick::rest(2 * ATTEMPT).await;
        if *name != main.server.database && main.state().databases.find(name).is_none() {
            return Err(StepError::Failed(format!(
                "database \"{name}\" has been dropped or renamed"
            )));
        }
        let client =
            client::connect(&main.server.in_database(name).named("synapsedb shard move")).await?;
        let sql = "select synapsedb.placements()::text, count(*) filter (where is_done), count(*)
            from synapsedb.shard_copies";
        let row = client.query_one(sql, &[]).await?;
        let activity = match serde_json::from_str::<Placements>(row.get(0))?.phase() {
            Phase::Copying => "copying the rows",
            Phase::Switching => {
                "waiting for earlier transactions, stopped nodes or replication slots"
            }
            Phase::Cleaning => "deleting the rows from the former replicas",
            Phase::Complete => return Ok("every shard is on its replicas".to_owned()),
        };
        let [done, all] = [1, 2].map(|column| row.get::<_, i64>(column).cast_unsigned());
        step.report(done, all, activity);
    }
    Err(StepError::Cancelled(
        "the shards keep moving; to reverse that, call synapsedb.distribute() again".to_owned(),
    ))
}
