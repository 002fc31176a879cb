//! Checks on the servers whether the import would succeed, in transactions that are rolled back.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_pg::client::Client;
use synapsedb_pg::sql::script::ScriptStatement;
use tokio_postgres::SimpleQueryMessage;
use tokio_postgres::error::SqlState;

use super::findings::Findings;
use super::{roles, schema, script};
use crate::agent::Context;
use crate::request::ImportOptions;

/// The number of statements between two checks of the transaction's limits.
const BATCH_STATEMENTS: usize = 40;
const ATTEMPTS: u32 = 5;
/// No further scan of a table starts after this time.
const SCAN_TIME_MAX: Duration = Duration::from_secs(60);

/// Creates the roles and the schema in the cluster.
pub(super) async fn definitions(
    context: &Context,
    options: &ImportOptions,
    findings: &mut Findings,
) -> Result<()> {
    let mut statements = script::parse(roles::generate(context).await?).await?;
    statements.extend(schema::preview(context, options.clean).await?);
    let (tried, reason) = match options.clean && options.only_check {
        true => (0, "--clean would lock the cluster's tables"),
        false => (run_and_roll_back(context, &statements).await?, "the schema is too large"),
    };
    if tried < statements.len() {
        let count = format!("{} of {}", statements.len() - tried, statements.len());
        findings.warn(&format!("Statements that were not tried, because {reason}"), vec![count]);
    }
    Ok(())
}

/// Finds the functions that need the application's `search_path`, which a subscription cannot be given.
pub(super) async fn expressions(
    remote: &Client,
    tables: &[&String],
    findings: &mut Findings,
) -> Result<()> {
    let unresolved =
        [SqlState::UNDEFINED_FUNCTION, SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_OBJECT];
    let mut failures = BTreeMap::<String, String>::new();
    for row in remote.query(include_str!("expressions.sql"), &[&tables]).await? {
        if let Err(error) = remote.batch_execute(row.get(1)).await
            && let Some(error) = error.as_db_error().filter(|it| unresolved.contains(it.code()))
        {
            failures.insert(row.get(0), error.message().to_owned());
        }
        remote.batch_execute("rollback").await?;
    }
    findings.error(
        "These relations use a function that needs ALTER FUNCTION ... SET search_path, or another setting",
        failures.iter().map(|(name, cause)| format!("{name} ({cause})")).collect(),
    );
    Ok(())
}

/// Finds the rows for which an expression has another result now than when they were written.
pub(super) async fn rows(
    remote: &Client,
    tables: &[&String],
    findings: &mut Findings,
) -> Result<()> {
    let started = Instant::now();
    let (mut violated, mut changed, mut unchecked) = (Vec::new(), Vec::new(), Vec::new());
    for object in remote.query(include_str!("rows.sql"), &[&tables]).await? {
        let (name, is_error): (String, bool) = (object.get(0), object.get(2));
        if started.elapsed() > SCAN_TIME_MAX {
            unchecked.push(name);
            continue;
        }
        match remote.simple_query(object.get(1)).await {
            Ok(found) if !found.iter().any(|it| matches!(it, SimpleQueryMessage::Row(_))) => {}
            Ok(_) if is_error => violated.push(name),
            Ok(_) => changed.push(name),
            Err(_) => unchecked.push(name),
        }
        remote.batch_execute("rollback").await?;
    }
    findings.error(
        "Existing rows violate these constraints when they are evaluated again, in time zone UTC; change or drop them",
        violated,
    );
    findings.warn("The import evaluates these expressions again, with other results", changed);
    findings.warn("Not all rows could be checked against", unchecked);
    Ok(())
}

/// Runs the statements in a transaction that is rolled back, and returns how many were tried.
async fn run_and_roll_back(context: &Context, statements: &[ScriptStatement]) -> Result<usize> {
    let (client, mut attempt) = (context.unlogged().await?, 1);
    let is_conflict = |error: &anyhow::Error| {
        let code = error.downcast_ref().and_then(tokio_postgres::Error::code);
        code.is_some_and(|code| matches!(code.code(), "40001" | "40P01" | "55P03"))
    };
    loop {
        client.batch_execute("begin; set local synapsedb.ddl_drain = off").await?;
        let result = run(&client, statements).await;
        client.batch_execute("rollback").await?;
        match result {
            Err(error) if attempt < ATTEMPTS && is_conflict(&error) => attempt += 1,
            result => return result,
        }
    }
}

async fn run(client: &Client, statements: &[ScriptStatement]) -> Result<usize> {
    let mut tried = 0;
    for batch in statements.chunks(BATCH_STATEMENTS) {
        if client.query_one(include_str!("trial_limit.sql"), &[]).await?.get(0) {
            break;
        }
        for statement in batch {
            client
                .batch_execute(&statement.text)
                .await
                .with_context(|| script::summary(statement))?;
        }
        tried += batch.len();
    }
    Ok(tried)
}
