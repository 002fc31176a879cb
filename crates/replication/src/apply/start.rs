//! How a lane begins: with a session that holds the replication origin.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote;
use tokio::time::Instant;

use super::Source;
use super::calls::Calls;
use super::catalog::RepeatedDdl;
use super::check::VersionCheck;
use super::feed::Feed;
use super::keyless;
use super::lane::{Lane, STATEMENTS};
use super::plans::Plans;
use super::session::{ApplySession, text};
use super::slow::SlowPath;
use super::way::Way;
use super::write::{Batch, Bounds};
use crate::recent::Recent;
use crate::recent::inherited::Inherited;
use crate::this_node::origin::{origin_name, parse_origin_name};

/// How often an origin is asked for while a session from before still has it.
const TRIES_MAX: u32 = 50;

/// Whose the rows are that have no origin.
async fn inherited(session: &mut ApplySession) -> Result<Inherited> {
    let rows = session.query(include_str!("sql/inherited.sql")).await?;
    let boundary = |row: &Vec<_>| Ok((text(row, 0)?.parse()?, text(row, 1)?.parse()?));
    Ok(Inherited::new(rows.iter().map(boundary).collect::<Result<_>>()?))
}

/// How far the session's origin has been applied, and the transactions behind that.
pub(super) async fn begin_behind(
    recent: &Recent,
    source: &Source,
    session: &mut ApplySession,
) -> Result<(Lsn, Feed)> {
    let progress = session.query(include_str!("sql/session_progress.sql")).await?;
    let applied: Lsn = text(progress.first().context("no progress")?, 0)?.parse()?;
    recent.node.applied.advance(source.origin, applied);
    Ok((applied, Feed::new(source.spool.reader_after(applied)?)))
}

impl<'a> Lane<'a> {
    /// Connects, takes the origin's session and finds out where to begin.
    pub(crate) async fn start(recent: &'a Arc<Recent>, source: &'a Source) -> Result<Self> {
        let mut session = open(recent, &format!("synapsedb apply {}", source.origin)).await?;
        take_origin(&mut session, &origin_name(source.origin, source.incarnation)).await?;
        let (sent, feed) = begin_behind(recent, source, &mut session).await?;
        recent.node.board.lane_starts(source.origin);
        let origins = session.query(include_str!("sql/origins.sql")).await?;
        let mut check = VersionCheck::new(
            source.origin,
            recent.node.identity.node,
            inherited(&mut session).await?,
        );
        for row in &origins {
            if let Some((node, _)) = parse_origin_name(text(row, 1)?) {
                check.origins.push((text(row, 0)?.parse()?, node));
            }
        }
        let mut lane = Self {
            recent,
            source,
            session,
            feed,
            check,
            plans: Plans::new(),
            batch: Batch::new(),
            keyless: keyless::Pending::default(),
            resumed: Instant::now(),
            sent,
            admitted: Lsn::ZERO,
            open: None,
            header: None,
            early: None,
            first: false,
            bounds: Bounds::default(),
            slow: SlowPath::default(),
            ddl: RepeatedDdl::new(),
            calls: Calls::default(),
            way: Way::default(),
            applied_any: false,
        };
        lane.prepare().await?;
        Ok(lane)
    }

    /// The statements that every lane needs.
    pub(super) async fn prepare(&mut self) -> Result<()> {
        let mine = format!("apply_{}_", self.source.origin);
        let drop_procedures = include_str!("sql/drop_procedures.sql");
        self.session.query(&drop_procedures.replace("$1", &quote::literal(&mine))).await?;
        let late = self.has_deferred_triggers().await?;
        self.way.found_triggers(late);
        STATEMENTS.iter().try_for_each(|(name, sql)| self.session.prepare(name, sql))
    }

    pub(super) async fn has_deferred_triggers(&mut self) -> Result<bool> {
        let rows = self.session.query(include_str!("sql/deferred.sql")).await?;
        Ok(text(rows.first().context("no answer")?, 0)? == "true")
    }
}

/// A session that writes rows as they are told, without an origin yet.
pub(super) async fn open(recent: &Recent, name: &str) -> Result<ApplySession> {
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
                return Err(error).with_context(|| format!("take replication origin {name}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
        tries += 1;
    }
}
