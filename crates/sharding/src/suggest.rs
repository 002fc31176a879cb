//! Suggests shard keys for the local database, and applies them as a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::job::{Definition, Placement, Step};
use synapsedb_core::shard::suggest;
use synapsedb_jobs::{Assignment, StepError};
use synapsedb_pg::client;

use crate::agent::Agent;

pub(crate) const JOB_KIND: &str = "distribution";

/// The key of each table.
pub(crate) type Keys = BTreeMap<String, String>;

/// The suggested keys, including the current ones, and their consequences.
pub(crate) async fn keys(agent: &Agent) -> Result<(Keys, Vec<String>)> {
    let client = client::connect(&agent.server.named("synapsedb shard keys")).await?;
    let row = client.query_one(include_str!("sql/candidates.sql"), &[]).await?;
    let (candidates, references): (Vec<_>, Vec<_>) = serde_json::from_str(row.get(0))?;
    let keys = suggest::keys(&candidates, &references);
    let notes =
        client.query(include_str!("sql/notes.sql"), &[&serde_json::to_string(&keys)?]).await?;
    Ok((keys, notes.iter().map(|row| row.get(0)).collect()))
}

/// The job that distributes these tables.
pub(crate) fn job(agent: &Agent, keys: &Keys) -> Definition {
    Definition {
        kind: JOB_KIND.to_owned(),
        title: format!("distribute {} table(s)", keys.len()),
        database: Some(agent.server.database.clone()),
        queue: Some(JOB_KIND.to_owned()),
        parameters: serde_json::json!(keys).to_string(),
        steps: vec![Step { name: "distribute".to_owned(), placement: Placement::Any }],
    }
}

/// Runs the job. Distributing a table again has no effect.
pub(crate) async fn apply(main: Arc<Agent>, step: Assignment) -> Result<String, StepError> {
    let name = step.job.definition.database.as_ref().unwrap_or(&main.server.database);
    if *name != main.server.database && main.state().databases.find(name).is_none() {
        return Err(StepError::Failed(format!("database \"{name}\" has been dropped or renamed")));
    }
    // The DDL of a session with this name is coordinated like that of a user.
    let config = main.server.in_database(name).named("synapsedb migration");
    let (keys, client) = (step.parameters::<Keys>()?, client::connect(&config).await?);
    client.batch_execute("set lock_timeout = '5s'").await?;
    for (done, (table, key)) in (0..).zip(&keys) {
        if step.must_stop() {
            return Err(StepError::Cancelled(
                "the tables that were already distributed stay so".to_owned(),
            ));
        }
        step.report(done, keys.len() as u64, table);
        let result = client
            .execute("select synapsedb.distribute($1::text::regclass, $2)", &[table, key])
            .await;
        if let Some(error) = result.as_ref().err().and_then(|error| error.as_db_error())
            && matches!(&error.code().code()[..2], "0A" | "3F" | "42")
        {
            return Err(StepError::Failed(format!(
                "{}; {done} earlier table(s) stay distributed",
                error.message()
            )));
        }
        result?;
    }
    Ok(format!("distributed {} table(s)", keys.len()))
}
