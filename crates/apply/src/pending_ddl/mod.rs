//! Runs the statements of `synapsedb.pending_ddl` in the background, one at a time.
//!
//! A row is deleted only after its statement has taken effect. Each attempt first inspects the index, so the statement
//! takes effect exactly once, whenever the agent or the server is killed and on whichever copy of the server it
//! resumes.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use anyhow::Result;
use synapsedb_pg::client::Client;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::server_errors::is_transient;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::background_ddl::PendingStatement;

use crate::pipeline::blockers::{BUILD_SESSION, BlockerWatch};

/// The maximum number of attempts for a statement that fails for lack of resources, or on a duplicate that a change in
/// transit may remove.
const ATTEMPTS_MAX: u32 = 3;
/// The pause between those attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);
/// How often the agent checks whether the session of an earlier attempt has ended.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the pending statements, and waits for more.
///
/// # Errors
/// The connection to the server is lost, or a statement was the victim of a deadlock. The caller starts over.
pub async fn run(recent: &RecentWrites) -> Result<Infallible> {
    let shared = &recent.node.background_ddl;
    // Saves a login when an additional database is created or resumed. The size includes uncommitted rows.
    let is_unused = "select pg_catalog.pg_relation_size('synapsedb.pending_ddl') = 0";
    if !recent.node.database().is_main()
        && recent.node.shared_sql().await?.query_one(is_unused, &[]).await?.get::<_, bool>(0)
    {
        shared.pending.lock().clear();
        shared.ended.send_replace(());
        shared.recorded.notified().await;
    }
    loop {
        let control = recent.node.sql("pending ddl").await?;
        // An earlier call may have lost its connection while it ended a statement.
        shared.ended.send_replace(());
        while let Some(statement) = load(&recent.node, &control).await? {
            let build = Box::pin(complete(&recent.node, &control, &statement));
            let mut completed = pin!(BlockerWatch::for_drains(recent).during(build));
            loop {
                tokio::select! {
                    result = &mut completed => break result?,
                    () = shared.recorded.notified() => drop(load(&recent.node, &control).await?),
                }
            }
            recent.catalog_changed();
            shared.ended.send_replace(());
        }
        drop(control);
        shared.recorded.notified().await;
    }
}

/// Reads the pending statements for the status, and returns the first.
async fn load(node: &ThisNode, control: &Client) -> Result<Option<PendingStatement>> {
    let rows = control.query(include_str!("sql/pending.sql"), &[]).await?;
    let pending: Vec<_> = rows
        .iter()
        .map(|row| PendingStatement { id: row.get(0), origin: row.get(1), summary: row.get(2) })
        .collect();
    let first = pending.first().cloned();
    *node.background_ddl.pending.lock() = pending;
    Ok(first)
}

/// Runs a statement until it has succeeded or is in quarantine.
async fn complete(node: &ThisNode, control: &Client, statement: &PendingStatement) -> Result<()> {
    let PendingStatement { id, origin, summary } = statement;
    // The server continues the statement of an agent that was killed.
    while control.query_one(include_str!("sql/is_running.sql"), &[&BUILD_SESSION]).await?.get(0) {
        tokio::time::sleep(SESSION_CHECK_INTERVAL).await;
    }
    tracing::info!(origin, "running {summary} in the background");
    let mut failure = attempt(node, *id, Step::Run).await?;
    for _ in 1..ATTEMPTS_MAX {
        if !failure
            .as_ref()
            .is_some_and(|error| error.sqlstate == "23505" || is_transient(&error.sqlstate))
        {
            break;
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
        failure = attempt(node, *id, Step::Run).await?;
    }
    if failure.is_some()
        && let Some(error) = attempt(node, *id, Step::CleanUp).await?
    {
        tracing::warn!(origin, "could not drop the invalid index that {summary} has left: {error}");
    }
    let reason = failure.as_ref().map(|error| format!("{summary}: {error}"));
    let sqlstate = failure.as_ref().map(|error| error.sqlstate.as_str());
    control.query(include_str!("sql/end.sql"), &[id, &reason, &sqlstate]).await?;
    match reason {
        None => tracing::info!(origin, "completed {summary}"),
        Some(reason) => {
            node.metrics.quarantined_rows.inc();
            tracing::error!(
                origin,
                "could not run {reason}. The statement was quarantined and replication continues. Inspect it with \
                 `synapsedb repl quarantine`, fix the cause, then run `synapsedb repl retry`"
            );
        }
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Drops an invalid index of an earlier attempt, and runs the statement.
    Run,
    /// Only drops the invalid index.
    CleanUp,
}

/// Makes one attempt, and returns the server's error if it fails. The session runs users' code, so it is used for
/// nothing else.
async fn attempt(node: &ThisNode, id: i64, step: Step) -> Result<Option<ServerError>> {
    let purpose = BUILD_SESSION.trim_start_matches("synapsedb ");
    // The session runs as a replica, so that the statement is not captured again.
    let session = node.sql_with(purpose, &[("session_replication_role", "replica")]).await?;
    let run = async {
        let row = session.query_one(include_str!("sql/begin.sql"), &[&id]).await?;
        let (cleanup, command): (Option<&str>, Option<&str>) = (row.get(0), row.get(1));
        for sql in [cleanup, command.filter(|_| step == Step::Run)].into_iter().flatten() {
            // The extended protocol accepts only one statement.
            session.execute(sql, &[]).await?;
        }
        Ok::<_, tokio_postgres::Error>(())
    };
    let Err(error) = run.await else { return Ok(None) };
    match error.as_db_error().map(ServerError::from) {
        Some(refusal) if !refusal.is_fatal() && refusal.sqlstate != "40P01" => Ok(Some(refusal)),
        Some(_) | None => Err(error.into()),
    }
}
