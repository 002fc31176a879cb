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

use super::Source;
use super::feed::FrameFeed;
use super::session::{ApplySession, text};
use super::version_check::VersionCheck;

/// How often an origin is asked for while a session from before still has it.
const TRIES_MAX: u32 = 50;

/// Whose the rows are that have no origin.
async fn inherited(session: &mut ApplySession) -> Result<InheritedRows> {
    let rows = session.query(queries::INHERITED).await?;
    let boundary = |row: &Vec<_>| Ok((text(row, 0)?.parse()?, text(row, 1)?.parse()?));
    Ok(InheritedRows::new(rows.iter().map(boundary).collect::<Result<_>>()?))
}

/// How far the session's origin has been applied, and the transactions behind that.
pub(super) async fn resume_position(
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
pub(super) async fn open_with_origin(
    recent: &RecentWrites,
    source: &Source,
) -> Result<ApplySession> {
    let mut session = open(recent, &format!("synapsedb apply {}", source.origin)).await?;
    take_origin(
        &mut session,
        &origin_name(recent.node.database(), source.origin, source.incarnation),
    )
    .await?;
    Ok(session)
}

/// Reads the replication origins and inherited rows, which identify the writer of a row.
pub(super) async fn version_check(
    recent: &RecentWrites,
    source: &Source,
    session: &mut ApplySession,
) -> Result<VersionCheck> {
    let origins = session.query(queries::ORIGINS).await?;
    let mut check =
        VersionCheck::new(source.origin, recent.node.identity.node, inherited(session).await?);
    let own = origin_name(recent.node.database(), source.origin, source.incarnation);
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
pub(super) async fn drop_procedures(session: &mut ApplySession, source: &Source) -> Result<()> {
    let prefix = format!("apply_{}_", source.origin);
    let sql = include_str!("sql/drop_procedures.sql");
    session.query(&sql.replace("$1", &quote::literal(&prefix))).await?;
    Ok(())
}

/// Whether a trigger can fire, and fail, when an applied transaction commits.
pub(super) async fn has_deferred_triggers(session: &mut ApplySession) -> Result<bool> {
    let rows = session.query(include_str!("sql/deferred_triggers.sql")).await?;
    let row = rows.first().context("the query for deferred triggers returned no row")?;
    Ok(text(row, 0)? == "true")
}

/// A session that writes rows as they are told, without an origin yet.
pub(super) async fn open(recent: &RecentWrites, name: &str) -> Result<ApplySession> {
    let row_timeout = recent.node.config.row_timeout_ms.to_string();
    let lock_timeout = recent.node.config.lock_timeout_ms.to_string();
    let settings = [
        // Ordinary triggers and foreign keys do not fire, and commits do not wait: the spool has them.
        ("session_replication_role", "replica"),
        ("synchronous_commit", "off"),
        ("statement_timeout", row_timeout.as_str()),
        ("lock_timeout", lock_timeout.as_str()),
        ("log_min_messages", "fatal"),
        ("client_min_messages", "error"),
        // Rows are found by their keys. A plan is kept, and one that was made while the table was small would read the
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
    Ok(ApplySession::new(Connection::connect(&config, false).await?))
}

/// Only one session may hold an origin: the one before may take a moment to end.
async fn take_origin(session: &mut ApplySession, name: &str) -> Result<()> {
    let sql =
        format!("select pg_catalog.pg_replication_origin_session_setup({})", quote::literal(name));
    let mut tries = 0;
    loop {
        match session.query(&sql).await {
            Ok(_) => return Ok(()),
            Err(error) if tries >= TRIES_MAX => {
                return Err(error)
                    .with_context(|| format!("could not acquire replication origin \"{name}\""));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
        tries += 1;
    }
}
