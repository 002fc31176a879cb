//! Locks rows for a statement that has run on another node, and verifies that the statement's result is still valid.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::lock_service::{
    LockError, LockRequest, Predecessors, RowLock, RowRange, StatementView,
};
use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::server_errors::sqlstate;
use synapsedb_spool::Spool;

use super::refusal::{Refusal, VoteError};
use super::session::{Session, text};
use super::statement::StoredVersion;
use super::versions::{VersionCheck, changed};

/// The longest time for which a request can have been in transit, because its caller waits no longer for a response.
pub(crate) const TRANSIT_MAX: Duration = Duration::from_secs(3);

/// The state of one request.
pub(super) struct RowLocker<'a> {
    pub(super) recent: &'a RecentWrites,
    pub(super) session: &'a mut Session,
    pub(super) versions: &'a mut VersionCheck,
    pub(super) view: Option<&'a StatementView>,
    /// The time since the request arrived.
    pub(super) arrived: std::time::Instant,
}

impl RowLocker<'_> {
    /// Returns the positions of the rows that do not exist.
    pub(super) async fn lock(&mut self, request: &LockRequest) -> Result<Vec<usize>, LockError> {
        for RowRange { claim, mode, role } in &request.ranges {
            let (claim, role) = (quote::literal(claim), quote::literal(role));
            let sql = format!("select synapsedb.lock_range({claim}, {mode}, {role})");
            self.session.query_as_owner(&sql).await.map_err(|error| explain(error, "a table"))?;
        }
        let (mut missing, mut first) = (Vec::new(), 0);
        let is_alike =
            |a: &RowLock, b: &RowLock| (&a.table, a.mode, a.waits) == (&b.table, b.mode, b.waits);
        for group in request.rows.chunk_by(is_alike) {
            let found =
                self.lock_group(group).await.map_err(|error| explain(error, &group[0].table))?;
            missing.extend((first..).zip(found).filter(|(_, found)| !found).map(|(at, _)| at));
            first += group.len();
        }
        Ok(missing)
    }

    /// Returns whether each row exists.
    async fn lock_group(&mut self, rows: &[RowLock]) -> Result<Vec<bool>> {
        let table = &rows[0].table;
        let (mut found, mut versions, mut is_uncertain) = (vec![false; rows.len()], vec![], false);
        for result in self.session.query_as_owner(&self.query(rows)).await? {
            let position = text(&result, 0)?.parse::<usize>()?.wrapping_sub(1);
            let row = rows.get(position).context("the server returned an unknown row")?;
            let (digest, is_writer) =
                (text(&result, 1)?.parse::<i64>()?, text(&result, 3)? == "true");
            // A rewrite of the table would have waited for the statement's own lock on it.
            let version =
                StoredVersion { is_rewritten: false, ..StoredVersion::parse(&result, 5)? };
            found[position] = true;
            if row.digest.is_some_and(|expected| expected != digest) {
                bail!(changed(table));
            }
            let matters = match row.predecessors {
                Predecessors::None => false,
                Predecessors::Writer => is_writer,
                Predecessors::LastLockers => !is_writer,
                Predecessors::All => true,
            };
            versions.extend(matters.then_some((version, None)));
            // A recent transaction that only locked rows appears in no stream, and can hide an earlier locker.
            let may_hide = text(&result, 4)? == "true" && !self.has_writes(&version);
            is_uncertain |=
                row.predecessors == Predecessors::All && (may_hide || text(&result, 2)? == "true");
            if matters && row.predecessors == Predecessors::Writer && self.is_later_peer(&version) {
                bail!(changed(table));
            }
        }
        if rows.iter().zip(&found).any(|(row, found)| row.must_exist && !found) {
            bail!(changed(table));
        }
        if let Some(view) = self.view {
            self.versions.check_versions(self.recent, table, None, &versions).await?;
            if is_uncertain && !self.has_seen_tables(view).await? {
                bail!(Refusal::Conflict(format!("a row of {table} was locked concurrently")));
            }
        }
        Ok(found)
    }

    fn query(&self, rows: &[RowLock]) -> String {
        let RowLock { table, mode, waits, .. } = &rows[0];
        let age = Duration::from_millis(self.view.map_or(0, |view| view.age_ms));
        let age = format!("'{} ms'", (age + TRANSIT_MAX + self.arrived.elapsed()).as_millis());
        let parts: [(&str, &str); 6] = [
            ("version", &StoredVersion::sql(table, "t.xid")),
            ("table", &quote::literal(table)),
            ("keys", &quote::literal(&as_owner::array(rows.iter().map(|row| Some(&row.key))))),
            ("mode", &mode.to_string()),
            ("waits", &waits.to_string()),
            ("age", &age),
        ];
        quote::fill(include_str!("sql/lock_rows.sql"), &parts)
    }

    /// Whether the statement has seen all writes to its tables that have reached this node.
    async fn has_seen_tables(&mut self, view: &StatementView) -> Result<bool> {
        if self.versions.has_seen_all(self.recent).await? {
            return Ok(true);
        }
        let (spools, origin, view) = (self.recent.spools.all(), self.versions.origin, view.clone());
        let is_seen = move |(node, (_, spool)): (NodeId, (_, Spool))| {
            node == origin
                || has_later_write(&spool, view.seen.get(node), &view.tables).is_ok_and(|has| !has)
        };
        let scan = move || spools.into_iter().all(is_seen);
        Ok(tokio::task::spawn_blocking(scan).await?)
    }

    /// Whether the history has this commit, which then has seen all its predecessors.
    fn has_writes(&self, version: &StoredVersion) -> bool {
        let here = self.recent.node.identity.node;
        let origin = self.versions.nodes.get(&version.origin).copied().unwrap_or(here);
        version
            .commit_time
            .is_some_and(|time| self.recent.history().only_commit_at(origin, time).is_some())
    }

    /// Whether another transaction on the statement's node wrote the row after the statement's transaction began. The
    /// positions omit that node, whose server detects such a write itself unless the row is borrowed.
    fn is_later_peer(&self, version: &StoredVersion) -> bool {
        self.versions.nodes.get(&version.origin) == Some(&self.versions.origin)
            && self.view.is_some_and(|view| version.commit_time > Some(view.transaction_start))
    }
}

/// Whether a transaction after `seen` describes one of the tables. It fails if the spool no longer has all of them.
fn has_later_write(spool: &Spool, seen: Lsn, tables: &[String]) -> Result<bool> {
    let mut reader = spool.reader_after(seen)?;
    while let Some(frame) = reader.try_next()? {
        for raw in frame.message_slices().filter(|raw| raw.first() == Some(&b'R')) {
            if let Message::Relation(table) = pgoutput::decode(raw)?
                && tables.contains(&format!("{}.{}", table.schema, table.name))
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn explain(error: anyhow::Error, table: &str) -> LockError {
    match sqlstate(&error) {
        Some("55P03") => LockError::Locked(table.to_owned()),
        Some("57014") => LockError::Canceled,
        Some("40P01") => LockError::Deadlock(format!("It waited for a row of {table}.")),
        _ => match VoteError::from(error) {
            VoteError::Conflict(detail) => LockError::Conflict(detail),
            other => LockError::Unavailable(other.to_string()),
        },
    }
}
