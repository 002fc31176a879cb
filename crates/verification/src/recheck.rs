//! Rechecks a key or unique value when a local write to it is decoded only after a concurrent remote transaction has
//! been checked for conflicts.
//!
//! A remote insert can find a key free because of a local delete that is not decoded yet, or take a unique value that a
//! local row has just released. Decoding shows that the local write is later, so the remote row loses, whether it
//! already exists or its transaction has yet to commit. The recheck runs as soon as every transaction that can conflict
//! is applied, and is retried until it succeeds. Rechecks that a previous agent process left unfinished are found when
//! the spools are read at startup.
//!
//! In a table with a non-default policy, the later write does not necessarily win. An apply worker then repeats
//! conflict resolution from all writes to the row. The same applies to a remote write that was resolved while another
//! write was in transit.
//!
//! Nothing waits for a recheck, because an apply worker that is waiting for the local WAL to be decoded can hold a lock
//! on the same row.
//!
//! The session has its own replication origin, so that its deletes are not replicated: every other node reaches the
//! same decision independently.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::change::{Change, Column, Relation, Value};
use synapsedb_core::history::Digest;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;
use synapsedb_replica::queries;
use synapsedb_replica::recent::inherited::InheritedRows;
use synapsedb_replica::recent::keys::{self, RowKeys, UniqueIndex};
use synapsedb_replica::recent::rechecks::{Recheck, RecheckTarget};
use synapsedb_replica::recent::retries::{RepeatedResolution, RetryTarget};
use synapsedb_replica::recent::truncated;
use synapsedb_replica::recent::writers::{self, FoundWriter, Table};
use synapsedb_replica::recent::{RecentWrites, old_values};
use synapsedb_replica::server_errors;
use synapsedb_replica::this_node::origin::{self, parse_origin_name};
use tokio_postgres::Row;

/// The publisher ignores writes under this origin.
const ORIGIN: &str = "synapsedb_recheck";
/// The session fires no ordinary triggers and does not wait for other sessions.
const SETTINGS: [(&str, &str); 3] = [
    ("session_replication_role", "replica"),
    ("statement_timeout", "10s"),
    ("lock_timeout", "50ms"),
];
/// The result columns of `competing_rows.sql`.
const PLACE_COLUMNS: [&str; 6] = ["text", "text", "integer", "bigint", "text[]", "text"];
/// The number of attempts to acquire the replication origin while another session holds it.
const TRIES_MAX: u32 = 50;
/// The number of attempts for a row that is changed concurrently.
const LOOKS_MAX: usize = 8;
/// The number of failed attempts before a warning is logged. The row may only be locked.
const TRIES_UNTOLD_MAX: u32 = 50;
/// The maximum backoff factor for requests to an apply worker.
const PATIENCE_MAX: u32 = 20;
/// How long an apply worker may take to resolve a row by its policy, which it does between two transactions.
const RULED_WITHIN: Duration = Duration::from_secs(1);
/// The delay before a failed recheck is retried. A row may stay locked for a long time.
const RETRY: Duration = Duration::from_millis(100);

/// Runs rechecks until shutdown.
///
/// # Errors
/// None: a failed check is retried.
pub async fn run(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    let mut visible = recent.node.applied.watch_visible();
    let mut waiting: Vec<Recheck> = Vec::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = recent.rechecks.asked.notified() => {}
            _ = visible.changed(), if !waiting.is_empty() => {}
            () = tokio::time::sleep(RETRY), if !waiting.is_empty() => {}
        }
        waiting.append(&mut recent.rechecks.lock());
        visible.borrow_and_update();
        let outcome = match waiting.iter().any(|recheck| is_due(&recent, recheck)) {
            true => tokio::select! {
                () = stop.cancelled() => return Ok(()),
                outcome = look(&recent, &mut waiting) => outcome,
            },
            false => Ok(()),
        };
        recent.rechecks.note_waiting(&waiting);
        if waiting.is_empty() {
            recent.rechecks.note_done();
        }
        if let Err(error) = outcome {
            tracing::warn!("could not recheck a local write for conflicts, retrying: {error:#}");
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(RETRY) => {}
            }
        }
    }
}

fn is_due(recent: &RecentWrites, recheck: &Recheck) -> bool {
    recheck.not_before.is_none_or(|at| at <= Instant::now())
        && is_spooled(recent, recheck)
        && recent.node.applied.shows(recent.node.identity.node, &recheck.awaits)
}

/// Whether an apply worker can find the local write in the spool. The publisher queues a recheck before the write is
/// visible there, whereas the rechecks at startup were read from the spool.
fn is_spooled(recent: &RecentWrites, recheck: &Recheck) -> bool {
    let own = recent.spools.get(recent.node.identity.node);
    recheck.place != RecheckTarget::Winner
        || own.is_some_and(|(_, spool)| *spool.tail_watch().borrow() >= recheck.version.lsn)
}

/// Runs the rechecks that are due, and removes those that complete.
///
/// # Errors
/// The server cannot be queried.
async fn look(recent: &RecentWrites, waiting: &mut Vec<Recheck>) -> Result<()> {
    let client = recent.node.sql_with("recheck", &SETTINGS).await?;
    origin::create_and_take(&client, &recent.node.database().qualify(ORIGIN), TRIES_MAX).await?;
    let mut at = 0;
    while let Some(recheck) = waiting.get_mut(at) {
        if !is_due(recent, recheck) {
            at += 1;
            continue;
        }
        recent.own_commits.wait_visible(&recent.node, recheck.version.lsn).await?;
        match one(recent, &client, recheck).await {
            Ok(RecheckOutcome::Done) => drop(waiting.swap_remove(at)),
            Ok(RecheckOutcome::Deferred(reason)) => {
                recheck.tries += 1;
                // Each attempt blocks an apply worker.
                recheck.not_before = Some(Instant::now() + RETRY * recheck.tries.min(PATIENCE_MAX));
                if recheck.tries == TRIES_UNTOLD_MAX {
                    let what = "could not apply the conflict policy to a local write";
                    tracing::warn!("{what}, retrying: {reason}");
                }
                at += 1;
            }
            Err(error) => match server_errors::sqlstate(&error) {
                None => return Err(error.context("could not recheck the row")),
                // The table or a column was dropped or has changed its type, so the recheck is obsolete.
                Some(code) if code.starts_with("42") || code.starts_with("22") => {
                    drop(waiting.swap_remove(at));
                }
                Some(_) => {
                    recheck.tries += 1;
                    if recheck.tries == TRIES_UNTOLD_MAX {
                        let what = "could not delete a row that lost a conflict with a local write";
                        tracing::warn!("{what}, retrying: {error:#}");
                    }
                    at += 1;
                }
            },
        }
    }
    // The backend exits asynchronously, and the next session needs the origin immediately.
    client.batch_execute("select pg_catalog.pg_replication_origin_session_reset()").await?;
    Ok(())
}

/// The rule that determines which write wins.
enum ResolutionRule {
    /// The commit times: the table has no policy, or the write is from before it had one.
    Time,
    /// The policy of the table.
    Policy,
    /// The write was pruned because all members have seen it, so it has already been rechecked.
    Nothing,
}

fn resolution_rule(
    recent: &RecentWrites,
    relation: &Relation,
    table: &Table,
    recheck: &Recheck,
    rows: &[Option<&[Value<'_>]>],
) -> ResolutionRule {
    if table.keys.policy.is_none() {
        return ResolutionRule::Time;
    }
    let Some(keys) = RowKeys::new(relation, &table.keys) else { return ResolutionRule::Time };
    let history = recent.history();
    let mut rows = rows.iter().flatten().filter_map(|row| keys.row(row));
    let is_noted = |row: Digest| history.has_write(row, recheck.version);
    let RowVersion { origin, lsn, .. } = recheck.version;
    match (rows.any(is_noted), history.remembers(origin, lsn)) {
        (true, _) => ResolutionRule::Policy,
        (false, true) => ResolutionRule::Time,
        (false, false) => ResolutionRule::Nothing,
    }
}

/// Has an apply worker resolve the rows by the policy, since the worker has the necessary state.
async fn rule(recent: &RecentWrites, recheck: &Recheck) -> RecheckOutcome {
    if recent.node.other_members().is_empty() {
        // No other node has the row.
        return RecheckOutcome::Done;
    }
    let here = recent.node.identity.node;
    let asked = RetryTarget::Resolution(RepeatedResolution {
        version: recheck.version,
        relation: recheck.relation.clone(),
        change: recheck.change.clone(),
    });
    match tokio::time::timeout(RULED_WITHIN, recent.retries.ask(here, here, asked)).await {
        Ok(Ok(Ok(()))) => RecheckOutcome::Done,
        Ok(Ok(Err(reason))) => RecheckOutcome::Deferred(reason),
        Ok(Err(_)) => RecheckOutcome::Deferred("the apply worker was restarted".to_owned()),
        Err(_) => RecheckOutcome::Deferred("all apply workers are busy".to_owned()),
    }
}

/// The outcome of a recheck.
enum RecheckOutcome {
    /// The recheck is complete.
    Done,
    /// The recheck must be retried, for this reason.
    Deferred(String),
}

async fn one(recent: &RecentWrites, client: &Client, recheck: &Recheck) -> Result<RecheckOutcome> {
    let Message::Relation(relation) = pgoutput::decode(&recheck.relation)? else {
        return Ok(RecheckOutcome::Done);
    };
    let Message::Change(change) = pgoutput::decode(&recheck.change)? else {
        return Ok(RecheckOutcome::Done);
    };
    let (schema, name) = (relation.schema.clone(), relation.name.clone());
    let keys = keys::load(recent, client, &schema, &name).await?;
    let table = &Table { schema, name, keys };
    let indexes = &table.keys.indexes;
    let Some(primary) = indexes.iter().find(|index| index.is_primary) else {
        return Ok(RecheckOutcome::Done);
    };
    let (old, new) = change.rows();
    let (old, new) = (old.map(old_values), new.map(Vec::as_slice));
    let place = |row| RowRecheck { recent, client, relation: &relation, table, recheck, row };
    if matches!(change, Change::Truncate { .. }) {
        return place(&[]).recheck_truncate(primary).await;
    }
    let resolution_rule = match recheck.place {
        RecheckTarget::Winner | RecheckTarget::Met => {
            resolution_rule(recent, &relation, table, recheck, &[old, new])
        }
        RecheckTarget::Deleted | RecheckTarget::Beaten(_) => {
            resolution_rule(recent, &relation, table, recheck, &[new])
        }
    };
    let mut outcome = RecheckOutcome::Done;
    match (resolution_rule, recheck.place) {
        (ResolutionRule::Policy, _) => outcome = rule(recent, recheck).await,
        (ResolutionRule::Nothing, _) | (ResolutionRule::Time, RecheckTarget::Met) => {}
        (ResolutionRule::Time, RecheckTarget::Winner) => {
            if let Some(old) = old {
                place(old).delete_older(&[(primary, true)]).await?;
            }
        }
        (ResolutionRule::Time, RecheckTarget::Deleted | RecheckTarget::Beaten(_)) => {
            if let Some(new) = new {
                place(new).delete_older(&[(primary, true)]).await?;
            }
        }
    }
    if let (RecheckTarget::Winner, Some(new)) = (recheck.place, new) {
        // Unique values are taken by the later write, whatever the policy.
        for index in indexes.iter().filter(|index| !index.is_primary) {
            place(new).delete_older(&[(index, true), (primary, false)]).await?;
        }
    }
    Ok(outcome)
}

/// The recheck of one row.
struct RowRecheck<'r> {
    recent: &'r RecentWrites,
    client: &'r Client,
    relation: &'r Relation,
    table: &'r Table,
    recheck: &'r Recheck,
    row: &'r [Value<'r>],
}

impl RowRecheck<'_> {
    /// Deletes the remote row that is older than the local write, and matches or differs from the given row in each
    /// index as specified.
    async fn delete_older(&self, indexes: &[(&UniqueIndex, bool)]) -> Result<()> {
        let Self { client, relation, recheck, .. } = self;
        let Some((found, values)) = self.condition(indexes).await? else { return Ok(()) };
        let parameters: Vec<_> = values.iter().map(|value| Some(value.as_str())).collect();
        let table = quote::qualified(&relation.schema, &relation.name);
        let key = self.key();
        let version = recheck.version;
        let inherited = client.query(queries::INHERITED, &[]).await?;
        let boundary = |row: &Row| -> Result<_> {
            Ok((row.get::<_, &str>(0).parse()?, row.get::<_, &str>(1).parse()?))
        };
        let inherited = InheritedRows::new(inherited.iter().map(boundary).collect::<Result<_>>()?);
        let parts = [
            ("table", table.as_str()),
            ("found", &found),
            ("without_origin", &inherited.node_sql("t", self.recent.node.identity.node)),
            ("key", &key),
        ];
        let place = quote::fill(include_str!("sql/competing_rows.sql"), &parts);
        let place = OwnerStatement::new(&table, &place, &parameters).rows(&PLACE_COLUMNS);
        for _ in 0..LOOKS_MAX {
            let mut any = false;
            let rows = client.query(&place, &[]).await?;
            for row in &rows {
                if self.gives_way(row)? {
                    any = true;
                    let writer = quote::literal(row.get(0));
                    let kept_row = self.kept_row(&table, indexes).await?;
                    let parts = [
                        ("table", table.as_str()),
                        ("found", &found),
                        ("writer", &writer),
                        ("kept_row", &kept_row),
                    ];
                    let delete = quote::fill(include_str!("sql/delete_older.sql"), &parts);
                    let delete = OwnerStatement::new(&table, &delete, &parameters);
                    let parts = [
                        ("delete", delete.rows(&["jsonb", "text[]"])),
                        ("time", version.commit_time.unix_us().to_string()),
                        ("schema_name", quote::literal(&relation.schema)),
                        ("table_name", quote::literal(&relation.name)),
                        ("origin", version.origin.to_string()),
                        ("lsn", quote::literal(&version.lsn.to_string())),
                    ];
                    let parts = parts.each_ref().map(|(name, text)| (*name, text.as_str()));
                    let sql = quote::fill(include_str!("sql/log_deleted_row.sql"), &parts);
                    client.query(&sql, &[]).await?;
                }
            }
            if !any {
                return Ok(());
            }
        }
        bail!("other sessions keep changing the row")
    }

    /// Deletes the remote rows that were applied after an undecoded truncate, if they are older than the rows that the
    /// truncate removed.
    async fn recheck_truncate(&self, primary: &UniqueIndex) -> Result<RecheckOutcome> {
        let Self { recent, relation, table, recheck, .. } = *self;
        let Some(keys) = RowKeys::new(relation, &table.keys) else {
            return Ok(RecheckOutcome::Done);
        };
        let taken = recent.history().taken_away_by(keys.table, recheck.version);
        // All members have seen a truncate that was pruned.
        let Some(taken) = taken else { return Ok(RecheckOutcome::Done) };
        let (schema, name) = (table.schema.clone(), table.name.clone());
        let of = Table { schema, name, keys: table.keys.clone() };
        let writers = truncated::writers(recent, keys.table, of, taken).await?;
        if writers.is_empty() {
            return Ok(RecheckOutcome::Done);
        }
        for key in self.keys_after_truncate().await? {
            let row = self.tuple(&key);
            let Some(version) = keys.row(&row).and_then(|row| writers.of(row)) else { continue };
            let stream = (recheck.relation.clone(), recheck.change.clone());
            let recheck =
                &Recheck::new(stream, version, RecheckTarget::Winner, VersionVector::new());
            let place = RowRecheck { row: &row, recheck, ..*self };
            place.delete_older(&[(primary, true)]).await?;
        }
        Ok(RecheckOutcome::Done)
    }

    /// The keys of the remote rows that were applied before a truncate was decoded, and may have been written before
    /// it.
    async fn keys_after_truncate(&self) -> Result<Vec<Vec<Option<String>>>> {
        let Self { recent, client, relation, recheck, .. } = self;
        let until = recent.history().stamped_until(recheck.version.commit_time);
        let table = quote::qualified(&relation.schema, &relation.name);
        let parts =
            [("table", table.clone()), ("key", self.key()), ("until", until.unix_us().to_string())];
        let parts = parts.each_ref().map(|(name, text)| (*name, text.as_str()));
        let sql = quote::fill(include_str!("sql/keys_after_truncate.sql"), &parts);
        let sql = OwnerStatement::new(&table, &sql, &[]).rows(&["text[]"]);
        // The table may have been refilled.
        client.batch_execute("begin; set local statement_timeout = 0").await?;
        let rows = client.query(&sql, &[]).await;
        client.batch_execute("rollback").await?;
        Ok(rows?.iter().map(|row| row.get(0)).collect())
    }

    /// The expression for `synapsedb.conflict.kept_row` of a row that is found in these indexes.
    async fn kept_row(&self, table: &str, indexes: &[(&UniqueIndex, bool)]) -> Result<String> {
        if indexes.iter().all(|(index, _)| index.is_primary) {
            return Ok("null::text[]".to_owned());
        }
        let columns =
            self.client.query(include_str!("sql/insertable_columns.sql"), &[&table]).await?;
        let pair = |name: &str| format!("{}, {}", quote::literal(name), keys::text_sql("t", name));
        let pairs: Vec<_> = columns.iter().map(|row| pair(row.get(0))).collect();
        Ok(format!("array[{}]::text[]", pairs.join(", ")))
    }

    /// A row of which nothing but the primary key is known.
    fn tuple<'k>(&self, key: &'k [Option<String>]) -> Vec<Value<'k>> {
        let by_name: Vec<(&String, &Option<String>)> = self.key_columns().zip(key).collect();
        let value = |column: &Column| {
            let value = by_name.iter().find(|(name, _)| **name == column.name);
            let text = value.and_then(|(_, value)| value.as_deref());
            text.map_or(Value::Null, |text| Value::Text(text.as_bytes()))
        };
        self.relation.columns.iter().map(value).collect()
    }

    /// The condition that finds the row, and its parameters; `None` if a value is missing.
    async fn condition(
        &self,
        indexes: &[(&UniqueIndex, bool)],
    ) -> Result<Option<(String, Vec<String>)>> {
        let Self { client, relation, row, .. } = self;
        let value = |name: &String| {
            let at = relation.columns.iter().position(|column| column.name == *name)?;
            let Value::Text(text) = row.get(at)? else { return None };
            String::from_utf8(text.to_vec()).ok()
        };
        let (mut found, mut values) = (Vec::new(), Vec::new());
        for (index, has) in indexes {
            let Some(own) = index.columns.iter().map(value).collect::<Option<Vec<_>>>() else {
                return Ok(None);
            };
            let (sql, before) =
                (include_str!("sql/index_condition.sql"), i64::try_from(values.len())?);
            let described = client
                .query_one(
                    sql,
                    &[&relation.schema, &relation.name, &index.name, &index.columns, &before],
                )
                .await?;
            let Some(condition) = described.get::<_, Option<&str>>(0) else { return Ok(None) };
            values.extend(own);
            found.push(format!("{}({condition})", if *has { "" } else { "not " }));
        }
        Ok(Some((found.join(" and "), values)))
    }

    /// The columns of the primary key as SQL.
    fn key(&self) -> String {
        let columns = self.key_columns().map(|name| keys::text_sql("t", name));
        columns.collect::<Vec<_>>().join(", ")
    }

    fn key_columns(&self) -> impl Iterator<Item = &String> {
        let primary = self.table.keys.indexes.iter().filter(|index| index.is_primary);
        primary.flat_map(|index| &index.columns)
    }

    /// Whether a row from `competing_rows.sql` was written by another node and is older than the local write.
    fn gives_way(&self, row: &Row) -> Result<bool> {
        let recheck = self.recheck;
        let (roident, node): (&str, i32) = (row.get(1), row.get(2));
        let commit_time = Timestamp::from_unix_us(row.get(3));
        let origin = match row.get::<_, Option<&str>>(5) {
            Some(name) => match parse_origin_name(name) {
                Some((node, _)) => Some(node),
                // The row came here from outside the cluster, which makes it a write of this node.
                None => return Ok(false),
            },
            None if roident == "0" => u16::try_from(node).ok().and_then(NodeId::new),
            None => None,
        };
        let here = self.recent.node.identity.node;
        if roident == "0" && origin == Some(here) {
            return Ok(false);
        }
        let written = match origin {
            Some(origin) if roident != "0" => {
                self.writer(RowVersion { commit_time, origin, lsn: Lsn::ZERO }, row.get(4))?
                    .commit_time
            }
            Some(_) | None => commit_time,
        };
        if matches!(recheck.place, RecheckTarget::Beaten(time) if time != written) {
            return Ok(false);
        }
        let same_time = written == recheck.version.commit_time;
        let is_lower = origin.is_some_and(|origin| origin < recheck.version.origin);
        Ok(written < recheck.version.commit_time || same_time && is_lower)
    }

    /// Finds the writer of the row with this `stamp` and primary key. The row may have been applied in a group.
    fn writer(&self, stamp: RowVersion, key: Vec<Option<String>>) -> Result<RowVersion> {
        let Self { recent, relation, table, .. } = self;
        let digest =
            RowKeys::new(relation, &table.keys).and_then(|keys| keys.row(&self.tuple(&key)));
        let Some(digest) = digest else { return Ok(stamp) };
        Ok(match writers::of_stamp(recent, stamp, table, digest)? {
            FoundWriter::Writer(version) => version,
            FoundWriter::OfTheStamp | FoundWriter::Earlier => stamp,
        })
    }
}
