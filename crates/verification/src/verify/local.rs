//! Serves the requests of a comparison from the local server, for one comparison at a time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use serde::Serialize;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::Level;
use synapsedb_core::verify::{Digest, RowState};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_replica::queries;
use synapsedb_replica::this_node::progress;
use tokio::time::timeout;
use tokio_postgres::Row;
use uuid::Uuid;

use super::differences::{self, DifferenceKind};
use super::key_order::KeyOrder;
use super::protocol::{
    BarrierPosition, Call, FetchedRow, Key, Request, TableDefinition, TableKind, TableName,
};
use super::statements::Statements;
use super::{Comparisons, repair};

/// A comparison without a request for this long counts as ended, since its coordinator may have failed.
const IDLE_MAX: Duration = Duration::from_secs(30);
const WAITER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A node that makes progress toward a barrier may take this multiple of `barrier_timeout_ms`.
pub(super) const BARRIER_LIMITS: u32 = 6;

/// The local sessions and state of a comparison.
pub(super) struct VerifySession {
    job: Uuid,
    asked_by: NodeId,
    used: Instant,
    client: Client,
    /// Opened for the first repair.
    pub(super) repair: Option<Client>,
    level: Level,
    /// `None` until the first request that needs them.
    definitions: Option<HashMap<TableName, TableDefinition>>,
    statements: HashMap<TableName, Arc<Statements>>,
}

/// Handles one call, and returns JSON.
pub(super) async fn answer(comparisons: &Comparisons, from: NodeId, call: Call) -> Result<Bytes> {
    let session =
        comparisons.sessions.lock().entry(call.is_automatic.then_some(from)).or_default().clone();
    match call.ask {
        // This request needs no session and may take long.
        Request::Await { target } => json(&behind(comparisons, &target).await),
        Request::End => {
            comparisons.note_end(call.job);
            session.lock().await.take_if(|session| session.job == call.job);
            json(&())
        }
        _ => {
            if !call.is_automatic && is_held_by_failpoint() {
                hold_until_end(comparisons, call.job).await;
            }
            with_session(comparisons, &mut *session.lock().await, from, call).await
        }
    }
}

fn is_held_by_failpoint() -> bool {
    fail::fail_point!("verify::hold_request", |_| true);
    false
}

/// Lets the end of a comparison overtake one of its requests. Only tests reach this function.
async fn hold_until_end(comparisons: &Comparisons, job: Uuid) {
    tracing::info!("a failpoint holds a request of comparison {job}");
    while !comparisons.has_ended(job) {
        tokio::time::sleep(WAITER_CHECK_INTERVAL).await;
    }
    tracing::info!("a failpoint has released a request of comparison {job}");
}

fn json(answer: &impl Serialize) -> Result<Bytes> {
    Ok(Bytes::from(serde_json::to_vec(answer)?))
}

async fn with_session(
    comparisons: &Comparisons,
    slot: &mut Option<VerifySession>,
    from: NodeId,
    call: Call,
) -> Result<Bytes> {
    let job = call.job;
    if comparisons.has_ended(job) {
        bail!("the comparison has ended");
    }
    if let Some(other) = slot.as_ref().filter(|open| open.job != job)
        && !call.is_automatic
        && other.used.elapsed() < IDLE_MAX
    {
        bail!(
            "another comparison, coordinated by node {}, is in progress; try again later",
            other.asked_by
        );
    }
    slot.take_if(|open| open.job != job || open.client.is_closed());
    let session = match slot.as_mut() {
        Some(session) => session,
        None => slot.insert(open(comparisons, from, &call).await?),
    };
    session.used = Instant::now();
    let answered = tokio::select! {
        answered = session.execute(comparisons, call.ask) => answered,
        Err(error) = yield_to_waiters(comparisons), if call.is_automatic => Err(error),
    };
    session.used = Instant::now();
    answered
}

/// Cancels the long statements of automatic comparisons when another session waits for their locks, as autovacuum does.
async fn yield_to_waiters(comparisons: &Comparisons) -> Result<()> {
    loop {
        tokio::time::sleep(WAITER_CHECK_INTERVAL).await;
        comparisons
            .node
            .shared_sql()
            .await?
            .query_again(include_str!("sql/cancel_blocking.sql"), &[])
            .await?;
    }
}

async fn open(comparisons: &Comparisons, asked_by: NodeId, call: &Call) -> Result<VerifySession> {
    comparisons.node.scope.server.check_recovered()?;
    // Below the default deadlock_timeout, so that no client becomes the victim of a background comparison.
    let lock_timeout = call.is_automatic.then_some(("lock_timeout", "100ms"));
    let purpose = if call.is_automatic { "background verify" } else { "verify" };
    let client = connect(comparisons, purpose, lock_timeout.as_slice()).await?;
    Ok(VerifySession {
        job: call.job,
        asked_by,
        used: Instant::now(),
        client,
        repair: None,
        level: call.level,
        definitions: None,
        statements: HashMap::new(),
    })
}

/// Opens a session that uses no parallel workers and reads ranges by index, with further settings.
pub(super) async fn connect(
    comparisons: &Comparisons,
    purpose: &str,
    further: &[(&str, &str)],
) -> Result<Client> {
    let limit = comparisons.node.config.verify.statement_timeout_ms.to_string();
    let mut settings = vec![
        ("max_parallel_workers_per_gather", "0"),
        ("enable_seqscan", "off"),
        ("jit", "off"),
        ("idle_session_timeout", "5min"),
        ("statement_timeout", limit.as_str()),
    ];
    settings.extend(further);
    Ok(comparisons.node.sql_with(purpose, &settings).await?)
}

/// Whether the server's storage layer has reported corruption. Any role's code can raise the same SQLSTATEs, for
/// example in the constraint of a domain, but cannot choose the source file.
fn is_corruption(error: &anyhow::Error) -> bool {
    const SOURCE_PREFIXES: [&str; 9] =
        ["buf", "detoast", "gist", "heap", "md.c", "multixact", "nbt", "pruneheap", "toast"];
    let error = error.downcast_ref().and_then(tokio_postgres::Error::as_db_error);
    let file = error
        .filter(|error| matches!(error.code().code(), "XX001" | "XX002"))
        .and_then(|error| error.file());
    file.is_some_and(|file| SOURCE_PREFIXES.iter().any(|prefix| file.starts_with(prefix)))
}

impl VerifySession {
    /// Executes a request. If a read reports corruption twice, this node becomes suspect.
    async fn execute(&mut self, comparisons: &Comparisons, request: Request) -> Result<Bytes> {
        let Some(table) = request.read_table().map(TableName::table) else {
            return self.ask(comparisons, request).await;
        };
        let first = self.ask(comparisons, request.clone()).await;
        if !first.as_ref().is_err_and(is_corruption) {
            return first;
        }
        let second = self.ask(comparisons, request).await;
        if second.as_ref().is_err_and(is_corruption) {
            differences::record(comparisons, &table, DifferenceKind::Corrupt).await?;
        }
        second
    }

    async fn ask(&mut self, comparisons: &Comparisons, ask: Request) -> Result<Bytes> {
        match ask {
            Request::Tables { wanted } => json(&self.tables(wanted).await?),
            Request::Digest { table, range } => {
                let sql = self.statements(&table).await?.digest(&range);
                let row = self.client.query_one(&sql, &[]).await?;
                let rows = u64::try_from(row.get::<_, i64>(0))?;
                json(&Digest { rows, sum: row.get(1) })
            }
            Request::NextBound { table, range, rows } => {
                let sql = self.statements(&table).await?.next_bound(&range, rows.saturating_sub(1));
                let row = self.client.query_opt(&sql, &[]).await?;
                json(&row.map(|row| row.get::<_, Key>(0)))
            }
            Request::Bounds { table, range, rows } => {
                let sql = self.statements(&table).await?.bounds(&range, rows.max(1));
                let rows = self.client.query(&sql, &[]).await?;
                json(&rows.iter().map(|row| row.get::<_, Key>(0)).collect::<Vec<_>>())
            }
            Request::Rows { table, range, limit } => {
                let sql = self.statements(&table).await?.rows(&range, limit);
                self.list(&sql).await
            }
            Request::Buckets { table } => {
                let sql = self.statements(&table).await?.buckets();
                let rows = self.client.query(&sql, &[]).await?;
                let digest = |row: &Row| Digest {
                    rows: row.get::<_, i64>(1).unsigned_abs(),
                    sum: row.get(2),
                };
                json(
                    &rows.iter().map(|row| (row.get(0), digest(row))).collect::<BTreeMap<i64, _>>(),
                )
            }
            Request::BucketRows { table, buckets } => {
                let sql = self.statements(&table).await?.bucket_rows(&buckets);
                self.list(&sql).await
            }
            Request::Look { table, keys } => {
                let sql = self.statements(&table).await?.look(&keys);
                let rows = self.by_keys(&sql, &keys).await?;
                json(&rows.iter().map(|row| state(row, 0)).collect::<Vec<_>>())
            }
            Request::Fetch { table, keys } => {
                let sql = self.statements(&table).await?.fetch(&keys);
                let rows = self.by_keys(&sql, &keys).await?;
                json(&rows.iter().map(fetched).collect::<Vec<_>>())
            }
            Request::Position => json(&position(comparisons, &self.client).await?),
            Request::Set { table, from, rows } => {
                let statements = &self.statements(&table).await?;
                json(
                    &repair::set(comparisons, &mut self.repair, statements, &table, from, rows)
                        .await?,
                )
            }
            Request::Await { .. } | Request::End => {
                Err(anyhow!("unexpected request for a verification session"))
            }
        }
    }

    async fn list(&self, sql: &str) -> Result<Bytes> {
        let rows = self.client.query(sql, &[]).await?;
        json(&rows.iter().map(|row| (row.get(0), state(row, 1))).collect::<Vec<(Key, _)>>())
    }

    async fn statements(&mut self, table: &TableName) -> Result<Arc<Statements>> {
        if let Some(statements) = self.statements.get(table) {
            return Ok(statements.clone());
        }
        if self.definitions.is_none() {
            // The session was reopened in the middle of the comparison.
            self.tables(None).await?;
        }
        let definition =
            self.definitions.as_ref().and_then(|definitions| definitions.get(table)).with_context(
                || {
                    format!(
                        "table {}.{} did not exist when the comparison started",
                        table.schema, table.name
                    )
                },
            )?;
        let mut references = Vec::new();
        if self.level >= Level::CONTAINMENT {
            let sql = include_str!("sql/reference_columns.sql");
            let rows = self.client.query_again(sql, &[&table.schema, &table.name]).await?;
            references.extend(rows.iter().map(|row| row.get::<_, String>(0)));
        }
        let order = KeyOrder::load(&self.client, definition).await?;
        let statements = Arc::new(Statements::new(definition, order, references));
        self.statements.insert(table.clone(), statements.clone());
        Ok(statements)
    }

    async fn tables(&mut self, wanted: Option<String>) -> Result<Vec<TableDefinition>> {
        let rows = self.client.query(include_str!("sql/verify_tables.sql"), &[&wanted]).await?;
        let (mut tables, definitions) = (Vec::new(), self.definitions.get_or_insert_default());
        self.statements.clear();
        for row in rows {
            let described = TableDefinition {
                table: TableName {
                    schema: row.get(0),
                    name: row.get(1),
                    part: row.get::<_, Option<&str>>(5).map(serde_json::from_str).transpose()?,
                },
                columns: serde_json::from_str(row.get(2))?,
                generated: serde_json::from_str(if self.level >= Level::GAPS {
                    row.get(6)
                } else {
                    "[]"
                })?,
                key: serde_json::from_str(row.get(3))?,
                kind: match row.get::<_, &str>(7) {
                    "table" => TableKind::Ordinary,
                    _ if self.level < Level::CONTAINMENT => continue,
                    "view" => TableKind::MaterializedView,
                    _ => TableKind::ExtensionMember,
                },
                is_excluded: self.level >= Level::CONTAINMENT && row.get::<_, bool>(8),
            };
            definitions.insert(described.table.clone(), described.clone());
            tables.extend(row.get::<_, bool>(4).then_some(described));
        }
        Ok(tables)
    }

    /// Runs a query that returns one row for each key.
    async fn by_keys(&self, sql: &str, keys: &[Key]) -> Result<Vec<Row>> {
        let rows = self.client.query(sql, &[]).await?;
        if rows.len() != keys.len() {
            bail!(
                "{} rows were found for {} keys: the primary key is not unique",
                rows.len(),
                keys.len()
            );
        }
        Ok(rows)
    }
}

fn state(row: &Row, column: usize) -> Option<RowState> {
    let content: Option<String> = row.get(column);
    Some(RowState { content: content?, version: row.get(column + 1) })
}

fn fetched(row: &Row) -> Option<FetchedRow> {
    Some(FetchedRow { state: state(row, 0)?, values: row.get(2), commit_time: row.get(3) })
}

/// The positions of everything committed and applied here so far. A visible transaction has its commit record in the
/// WAL, and a later commit by the agent makes the publisher pass that record.
async fn position(comparisons: &Comparisons, client: &Client) -> Result<BarrierPosition> {
    let row = client.query_one("select pg_current_wal_insert_lsn()::text", &[]).await?;
    let before: Lsn = row.get::<_, String>(0).parse()?;
    let (node, boot) =
        (i32::from(comparisons.node.identity.node.get()), comparisons.node.boot.to_string());
    client.execute(queries::WRITE_PROBE, &[&node, &boot]).await?;
    let (_, spool) = comparisons
        .recent
        .spools
        .get(comparisons.node.identity.node)
        .context("the local spool is not open")?;
    let mut tail = spool.tail_watch();
    if comparisons.node.activity.has_lost_slot() {
        // Commits that are not in the spool reach other nodes only through a repair from this node.
        return Ok(BarrierPosition {
            published: *tail.borrow(),
            visible: comparisons.node.applied.visible(),
        });
    }
    let limit = Duration::from_millis(comparisons.node.config.verify.barrier_timeout_ms);
    let published = match timeout(limit, tail.wait_for(|tail| *tail >= before)).await {
        Ok(tail) => *tail.context("the local spool was closed")?,
        Err(_) => {
            bail!("the WAL up to {before} was not published within {} ms", limit.as_millis())
        }
    };
    // A commit that waits for other members is visible on them before it is visible here.
    let visible = comparisons.recent.own_commits.wait_visible(&comparisons.node, published);
    timeout(limit, visible).await.context("a local commit is still waiting for other nodes")??;
    Ok(BarrierPosition { published, visible: comparisons.node.applied.visible() })
}

/// Waits until this node has applied `target`, and longer while it makes progress. On timeout, returns what is missing.
async fn behind(comparisons: &Comparisons, target: &VersionVector) -> Option<String> {
    let here = comparisons.node.identity.node;
    let lacking = |visible: &VersionVector| progress::lacking(here, target, visible);
    let limit = Duration::from_millis(comparisons.node.config.verify.barrier_timeout_ms);
    let begun = Instant::now();
    let mut visible = comparisons.node.applied.watch_visible();
    let mut nearest = lacking(&comparisons.node.applied.visible())?;
    loop {
        let waited = timeout(limit, visible.wait_for(|visible| lacking(visible).is_none())).await;
        if matches!(waited, Ok(Ok(_))) {
            return None;
        }
        let lacks = lacking(&comparisons.node.applied.visible())?;
        let (origin, lsn, applied) = lacks;
        if lacks == nearest || begun.elapsed() >= limit * BARRIER_LIMITS {
            let waited_ms = begun.elapsed().as_millis();
            return Some(format!(
                "has applied the transactions of node {origin} only up to {applied}, not up to {lsn}, after \
                 {waited_ms} ms"
            ));
        }
        nearest = lacks;
    }
}
