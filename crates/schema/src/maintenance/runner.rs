//! Runs the commands of a job on this node's server.
//!
//! Each command has a session of its own, whose session user is the client's. PostgreSQL evaluates index expressions as
//! the table's owner in a security-restricted operation, so no user code can return to the agent's role.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::maintenance_service::MaintenanceCommand;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::version::VersionVector;
use synapsedb_jobs::{Assignment, StepError};
use synapsedb_pg::client::{Client, connect};
use tokio::time::{Instant, sleep};

use super::batch::Batch;
use super::member::Member;

/// How long a node waits for the preceding transactions, which a failover may have discarded.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long one attempt waits for a lock, and thus delays the queries and the replication behind it. It exceeds the
/// default `deadlock_timeout`, after which autovacuum yields.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long attempts are repeated. REINDEX CONCURRENTLY, which blocks no rows, waits this long instead.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(5 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const SET: &str = "select pg_catalog.set_config($1, $2, false)";

/// The server's error for a command.
struct Rejection {
    sqlstate: String,
    message: String,
}

/// Runs this node's step. A command that fails does not fail the job, because the other nodes must still run theirs.
pub(super) async fn run(member: Arc<Member>, step: Assignment) -> Result<String, StepError> {
    let Batch { after, commands } = step.parameters()?;
    let total = commands.len();
    step.report(0, total as u64, "waiting for replication");
    tokio::select! {
        () = catch_up(&member, after) => {}
        () = step.stopped() => {}
    }
    let mut failures = Vec::new();
    for (done, command) in commands.iter().enumerate() {
        step.report(done as u64, total as u64, command.tag.as_str());
        let rejection = match command.database {
            DatabaseId::MAIN => repeat(&member.server, &step, command).await?,
            id if member.cluster.raft.state().databases.dropped.contains(&id) => None,
            id => {
                let (server, _in_use) = member.databases.open(id).await?;
                member.databases.catch_up(Some(id), RETRY_INTERVAL).await?;
                repeat(&server, &step, command).await?
            }
        };
        if step.must_stop() {
            return Err(StepError::Cancelled(format!("ran {done} of {total} commands")));
        }
        // The relation was temporary, or has been dropped or renamed since.
        let is_missing = |why: &Rejection| matches!(why.sqlstate.as_str(), "42P01" | "3F000");
        if let Some(Rejection { sqlstate, message }) = rejection.filter(|why| !is_missing(why)) {
            let sql = &command.sql;
            tracing::warn!(
                "could not repeat \"{sql}\" on this node: {message}; run the command on this node's server"
            );
            failures.push(format!("{} failed with {sqlstate}", command.tag));
        }
    }
    let summary = format!("ran {} of {total} commands", total - failures.len());
    Ok(match failures.is_empty() {
        true => summary,
        false => format!("{summary}; see the agent's log: {}", failures.join(", ")),
    })
}

async fn catch_up(member: &Member, after: VersionVector) {
    let (own, state) = (member.cluster.identity.node, member.cluster.raft.state());
    let mut target = VersionVector::new();
    for (origin, lsn) in after.iter() {
        if origin != own && state.present().any(|(node, _)| node == origin) {
            target.advance(origin, lsn);
        }
    }
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while let Err(error) =
        member.replication.wait_for_position(own, target.clone(), RETRY_INTERVAL).await
    {
        if Instant::now() >= deadline {
            return tracing::warn!(
                "repeating maintenance commands although this node lags: {error}"
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Runs a command, and retries it if it cannot acquire its locks.
async fn repeat(
    server: &synapsedb_pg::Config,
    step: &Assignment,
    command: &MaintenanceCommand,
) -> Result<Option<Rejection>> {
    if command.is_concurrent && !step.must_stop() {
        return reindex_concurrently(server, step, command).await;
    }
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    while !step.must_stop() {
        let rejection = attempt(&open(server, LOCK_TIMEOUT).await?, step, command).await?;
        let is_locked = |why: &Rejection| matches!(why.sqlstate.as_str(), "55P03" | "40P01");
        if !rejection.as_ref().is_some_and(is_locked) || Instant::now() >= deadline {
            return Ok(rejection);
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(None)
}

/// Runs REINDEX CONCURRENTLY once. If it fails, drops the invalid indexes that it has left.
async fn reindex_concurrently(
    server: &synapsedb_pg::Config,
    step: &Assignment,
    command: &MaintenanceCommand,
) -> Result<Option<Rejection>> {
    let agent = open(server, LOCK_WAIT_MAX).await?;
    let before = leftovers(&agent).await?;
    let rejection = attempt(&open(server, LOCK_WAIT_MAX).await?, step, command).await?;
    if rejection.is_some() {
        for index in leftovers(&agent).await?.iter().filter(|index| !before.contains(index)) {
            let sql = format!("drop index concurrently if exists {index}");
            if let Err(error) = agent.batch_execute(&sql).await {
                let error = synapsedb_pg::Error::from(error);
                tracing::warn!(
                    "could not drop invalid index {index}: {error}; drop it on this node's server"
                );
            }
        }
    }
    Ok(rejection)
}

async fn leftovers(agent: &Client) -> Result<Vec<String>> {
    let rows = agent.query(include_str!("leftovers.sql"), &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Opens a session of the agent whose DDL is not replicated and does not take the DDL lock.
async fn open(server: &synapsedb_pg::Config, lock_timeout: Duration) -> Result<Client> {
    let (mut config, lock_timeout) = (server.clone(), lock_timeout.as_millis().to_string());
    config.application_name = "synapsedb: maintenance".to_owned();
    let options = [
        ("session_replication_role", "replica"),
        ("statement_timeout", "0"),
        ("lock_timeout", lock_timeout.as_str()),
    ];
    config.options.extend(options.map(|(name, value)| (name.to_owned(), value.to_owned())));
    Ok(connect(&config).await?)
}

/// Runs a command once.
///
/// # Errors
/// The session was lost.
async fn attempt(
    session: &Client,
    step: &Assignment,
    command: &MaintenanceCommand,
) -> Result<Option<Rejection>> {
    let mut work = std::pin::pin!(async {
        let identity = [("session_authorization", &command.session_user), ("role", &command.role)];
        // PostgreSQL's default, in place of the agent's own.
        session.execute(SET, &[&"search_path", &"\"$user\", public"]).await?;
        let settings = command.settings.iter().map(|(name, value)| (name.as_str(), value));
        for (name, value) in identity.into_iter().chain(settings) {
            session.execute(SET, &[&name, value]).await?;
        }
        // The extended protocol accepts only one statement.
        session.execute(command.sql.as_str(), &[]).await
    });
    let result = loop {
        let cancel = async {
            step.stopped().await;
            let _ = session.cancel().await;
            sleep(RETRY_INTERVAL).await;
        };
        tokio::select! {
            result = &mut work => break result,
            () = cancel => {}
        }
    };
    let Err(error) = result else { return Ok(None) };
    match error.as_db_error().filter(|error| !error.code().code().starts_with("57P")) {
        Some(error) => Ok(Some(Rejection {
            sqlstate: error.code().code().to_owned(),
            message: error.message().to_owned(),
        })),
        None => Err(synapsedb_pg::Error::from(error).into()),
    }
}
