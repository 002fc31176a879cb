//! Opens and initializes the session of an apply worker, which holds the replication origin.

use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote;
use synapsedb_replica::queries;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::inherited::InheritedRows;
use synapsedb_replica::this_node::origin::{origin_name, parse_origin_name};

use crate::input::feed::FrameFeed;
use crate::plan::version_check::VersionCheck;
use crate::session::{ApplySession, SqlFailure, text};
use crate::source::Source;

/// How many attempts are made to acquire a replication origin that an earlier session still holds.
const TRIES_MAX: u32 = 50;

/// Determines which nodes wrote the rows that have no replication origin.
async fn inherited(session: &mut ApplySession) -> Result<InheritedRows> {
    let rows = session.query(queries::INHERITED).await?;
    let boundary = |row: &Vec<_>| Ok((text(row, 0)?.parse()?, text(row, 1)?.parse()?));
    Ok(InheritedRows::new(rows.iter().map(boundary).collect::<Result<_>>()?))
}

/// The progress of the session's replication origin, and a feed of the transactions after it.
pub(crate) async fn resume_position(
    recent: &RecentWrites,
    source: &Source,
    session: &mut ApplySession,
) -> Result<(Lsn, FrameFeed)> {
    let progress = session.query(include_str!("sql/session_progress.sql")).await?;
    let applied: Lsn =
        text(progress.first().context("the query for the origin's progress returned no row")?, 0)?
            .parse()?;
    recent.node.applied.advance(source.origin, applied);
    let reader = source.spool.reader_after(applied)?;
    Ok((applied, FrameFeed::new(reader, source.origin, recent.node.applied.clone())))
}

/// Opens the session of an apply worker, which holds the replication origin of `source`.
pub(crate) async fn open_with_origin(
    recent: &RecentWrites,
    source: &Source,
) -> Result<ApplySession> {
    let mut session = open(recent, &format!("synapsedb apply {}", source.origin)).await?;
    take_origin(&mut session, &origin_of(recent, source)).await?;
    Ok(session)
}

/// Opens the session of a parallel apply worker. Its lock timeout is short, because the server cannot detect a deadlock
/// with a worker that waits for its turn to commit.
pub(super) async fn open_parallel(recent: &RecentWrites, source: &Source) -> Result<ApplySession> {
    let mut session = open(recent, &format!("synapsedb apply {} parallel", source.origin)).await?;
    let timeout_ms = recent.node.config.apply_group_lock_timeout_ms;
    session.query(&format!("set lock_timeout = {timeout_ms}")).await?;
    Ok(session)
}

/// The name of the replication origin of `source`.
pub(super) fn origin_of(recent: &RecentWrites, source: &Source) -> String {
    origin_name(recent.node.database(), source.origin, source.incarnation)
}

/// Reads the replication origins and inherited rows, which identify the writer of a row.
pub(crate) async fn version_check(
    recent: &RecentWrites,
    source: &Source,
    session: &mut ApplySession,
) -> Result<VersionCheck> {
    let origins = session.query(queries::ORIGINS).await?;
    let mut check =
        VersionCheck::new(source.origin, recent.node.identity.node, inherited(session).await?);
    let own = origin_of(recent, source);
    for row in &origins {
        if source.is_restored && text(row, 1)? == own {
            check.restored = Some(text(row, 0)?.parse()?);
        }
        if let Some((node, _)) = parse_origin_name(text(row, 1)?) {
            check.origins.push((text(row, 0)?.parse()?, node));
        }
    }
    Ok(check)
}

/// Drops the apply procedures that were created for the origin of `source`.
pub(crate) async fn drop_procedures(session: &mut ApplySession, source: &Source) -> Result<()> {
    let prefix = format!("apply_{}_", source.origin);
    let sql = include_str!("sql/drop_procedures.sql");
    session.query(&sql.replace("$1", &quote::literal(&prefix))).await?;
    Ok(())
}

/// Opens a session that writes replicated rows. It has no replication origin yet.
pub(crate) async fn open(recent: &RecentWrites, name: &str) -> Result<ApplySession> {
    let row_timeout = recent.node.config.row_timeout_ms.to_string();
    let lock_timeout = recent.node.config.lock_timeout_ms.to_string();
    let settings = [
        // Ordinary triggers and foreign keys do not fire. Commits are asynchronous, because the spool is durable.
        ("session_replication_role", "replica"),
        ("synchronous_commit", "off"),
        ("statement_timeout", row_timeout.as_str()),
        ("lock_timeout", lock_timeout.as_str()),
        ("log_min_messages", "fatal"),
        ("client_min_messages", "error"),
        // Rows are found by their keys. Otherwise, a query plan that was cached while a table was small would scan the
        // whole table for every batch once it is large.
        ("plan_cache_mode", "force_generic_plan"),
        ("enable_seqscan", "off"),
        ("enable_hashjoin", "off"),
        ("enable_mergejoin", "off"),
    ];
    let config = synapsedb_cluster::postgres::settings::with(
        &recent.node.postgres.local().named(name),
        &settings,
    );
    Ok(ApplySession::new(
        Connection::connect(&config, false).await?,
        recent.node.config.row_timeout_ms,
    ))
}

/// Acquires a replication origin, with retries: only one session can hold an origin, and the previous session may not
/// have exited yet.
pub(super) async fn take_origin(session: &mut ApplySession, name: &str) -> Result<()> {
    let sql =
        format!("select pg_catalog.pg_replication_origin_session_setup({})", quote::literal(name));
    let mut tries = 0;
    loop {
        match session.query(&sql).await {
            Ok(_) => return Ok(()),
            Err(error) if tries >= TRIES_MAX || !error.is::<SqlFailure>() => {
                return Err(error)
                    .with_context(|| format!("could not acquire replication origin \"{name}\""));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
        tries += 1;
    }
}
