//! Recognizes a frozen row whose `xmin` has been reused after transaction ID wraparound.
//!
//! SQL does not show that a row is frozen, and the server reports the commit timestamp and origin of the recent
//! transaction with the same ID. That matters only if this transaction appears to be concurrent. It is then still in a
//! spool, which shows whether it wrote the row.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::group::Span;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;
use synapsedb_replica::recent::keys::RowKeys;
use synapsedb_replica::recent::writers::{self, Table};
use synapsedb_spool::Spool;

use super::RowReader;
use crate::failure::ChangeResult;
use crate::row_by_row::target::Target;
use crate::row_by_row::toast::completed;
use crate::session::text;

/// A transaction with more rows stays in the cache for as long as it can be concurrent.
const SMALL_ROWS_MAX: usize = 1_000;
/// The number of transactions above which the small ones are evicted.
const CACHED_MAX: usize = 256;

/// The origin and the commit time that the server reports for a row.
pub(crate) type Stamp = (NodeId, Timestamp);

/// The sorted digests of the rows that some transactions wrote to a table; `None` if the spool does not show them.
type WrittenRows = Option<Vec<u64>>;

/// The written rows by table, stamp and end of the span, so that a large transaction is not read once for each row.
#[derive(Default)]
pub(super) struct WrittenRowCache(HashMap<(String, Stamp, Lsn), WrittenRows>);

/// Whether the transaction that the server reports as the writer of a row has written it.
pub(crate) enum Attribution {
    Right,
    Wrong,
    /// The reported writer has written the row only if this span of the origin's spool contains the row.
    Uncertain(Stamp, Span),
}

impl RowReader {
    /// Whether the reported writer of a row with a primary key has certainly not written it.
    pub(super) async fn has_reused_xid(
        &mut self,
        target: &mut Target<'_>,
        row: &[Option<Bytes>],
        reported: Option<RowVersion>,
    ) -> ChangeResult<bool> {
        let (stamp, span) = match attribution(target, row, reported).await? {
            Attribution::Right => return Ok(false),
            Attribution::Wrong => return Ok(true),
            Attribution::Uncertain(stamp, span) => (stamp, span),
        };
        let key = (target.plan.table().to_owned(), stamp, span.through);
        let (recent, cache) = (target.recent, &mut self.written_rows.0);
        if !cache.contains_key(&key) {
            let has_room = cache.len() < CACHED_MAX;
            cache.retain(|(_, (origin, time), _), rows| match rows {
                Some(rows) if rows.len() > SMALL_ROWS_MAX => {
                    recent.history().span_at(*origin, *time).is_some()
                }
                Some(_) | None => has_room,
            });
            let (spools, table) = (writers::spools_of(recent, stamp.0), target.plan.spool_table());
            let rows = tokio::task::spawn_blocking(move || {
                let keys = |relation: &Relation| RowKeys::new(relation, &table.keys);
                written_rows(&spools, span, &table, keys, |keys, row| {
                    Some(keys.as_ref()?.row(row)?.0 as u64)
                })
            });
            cache.insert(key.clone(), rows.await.context("the spool reader task panicked")??);
        }
        Ok(cache[&key].as_ref().is_some_and(|rows| {
            let digest = target.plan.local_row_digest(row);
            digest.map_or(rows.is_empty(), |digest| rows.binary_search(&(digest.0 as u64)).is_err())
        }))
    }
}

/// Classifies the reported writer of a row without reading a spool.
pub(crate) async fn attribution(
    target: &mut Target<'_>,
    row: &[Option<Bytes>],
    reported: Option<RowVersion>,
) -> ChangeResult<Attribution> {
    let Some(RowVersion { origin, commit_time, lsn }) = reported else {
        return Ok(Attribution::Right);
    };
    let (is_rewritten, has_wrapped) = (text(row, 5)? == "true", text(row, 6)? == "true");
    let lacks_history = target.source.is_restored || target.replay.is_pruned();
    if !has_wrapped || is_rewritten || lacks_history {
        return Ok(Attribution::Right);
    }
    let is_local = origin == target.recent.node.identity.node;
    if is_local && lsn == Lsn::ZERO {
        target.await_decoded().await?;
    }
    let span = target.recent.history().span_at(origin, commit_time);
    Ok(match span {
        Some(span) => Attribution::Uncertain((origin, commit_time), span),
        // A local transaction without a replication origin is published if it wrote any replicated row.
        None if is_local && text(row, 1)? == "0" => Attribution::Wrong,
        None => Attribution::Right,
    })
}

/// The `ctid`s of the rows in a locked keyless table whose `xmin` is in `writers`, but that were not written by the
/// transactions in the spool span of that `xmin`.
pub(crate) async fn unwritten_keyless_rows(
    target: &mut Target<'_>,
    writers: &HashMap<String, (Stamp, Span)>,
) -> ChangeResult<Vec<String>> {
    let plan = target.plan;
    let names: Vec<_> = plan.columns.iter().map(|column| column.local.name.clone()).collect();
    let values: String = plan.columns.iter().map(|column| column.text_sql() + ", ").collect();
    let (guard, table) = (plan.guard(), plan.spool_table());
    let xids = writers.keys().map(String::as_str).collect::<Vec<_>>().join(",");
    let xids = quote::literal(&format!("{{{xids}}}"));
    let parts = [
        ("values", values.as_str()),
        ("table", plan.table()),
        ("writers", &xids),
        ("guard", &guard),
    ];
    let sql = quote::fill(include_str!("sql/table_rows.sql"), &parts);
    // Subtransactions have their own IDs, but share a stamp.
    let mut by_stamp = BTreeMap::new();
    for row in target.query_table(&sql, &[], names.len() + 2).await?.rows {
        if let Some(&(stamp, span)) = writers.get(text(&row, names.len())?) {
            let empty = || (writers::spools_of(target.recent, stamp.0), span, Vec::new());
            by_stamp.entry(stamp).or_insert_with(empty).2.push(row);
        }
    }
    let frozen = tokio::task::spawn_blocking(move || {
        let mut frozen = Vec::new();
        for (spools, span, rows) in by_stamp.into_values() {
            frozen.extend(unwritten(&spools, span, &table, &names, rows)?);
        }
        anyhow::Ok(frozen)
    });
    let frozen = frozen.await.context("the spool reader task panicked")??;
    frozen.iter().map(|row| Ok(text(row, row.len() - 1)?.to_owned())).collect()
}

/// The `rows` of a table without a key that a span has not written. Equal rows are interchangeable, and are counted.
fn unwritten(
    spools: &[Spool],
    span: Span,
    table: &Table,
    names: &[String],
    mut rows: Vec<Vec<Option<Bytes>>>,
) -> Result<Vec<Vec<Option<Bytes>>>> {
    // The writer may have had other columns. Only the common ones are compared, which can take a second pass.
    let mut common: Vec<usize> = (0..names.len()).collect();
    let written = loop {
        let width = common.len();
        let places = |relation: &Relation| {
            let place =
                |at: &usize| relation.columns.iter().position(|column| column.name == names[*at]);
            common.retain(|at| place(at).is_some());
            common.iter().filter_map(place).collect::<Vec<_>>()
        };
        let written = written_rows(spools, span, table, places, |places, row| {
            values_digest(places.iter().map(|at| row.get(*at).copied().unwrap_or(Value::Unchanged)))
        })?;
        if common.len() == width {
            break written;
        }
    };
    let Some(written) = written else { return Ok(Vec::new()) };
    let mut matched = HashMap::new();
    rows.retain(|row| {
        let values = common.iter().map(|at| row[*at].as_deref().map_or(Value::Null, Value::Text));
        values_digest(values).is_some_and(|digest| {
            let first = || written.partition_point(|other| *other < digest);
            written.get(*matched.entry(digest).and_modify(|at| *at += 1).or_insert_with(first))
                != Some(&digest)
        })
    });
    Ok(rows)
}

fn values_digest<'a>(values: impl Iterator<Item = Value<'a>>) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    for value in values {
        match value {
            Value::Text(text) => Some(text).hash(&mut hasher),
            Value::Null => None::<&[u8]>.hash(&mut hasher),
            Value::Unchanged | Value::Binary(_) => return None,
        }
    }
    Some(hasher.finish())
}

/// Reads the digests of the rows that a span wrote to a table. `describe` extracts from a Relation message the column
/// information that `digest` needs.
fn written_rows<C>(
    spools: &[Spool],
    span: Span,
    table: &Table,
    mut describe: impl FnMut(&Relation) -> C,
    digest: impl Fn(&C, &[Value<'_>]) -> Option<u64>,
) -> Result<WrittenRows> {
    let (mut rows, mut relations, mut last) = (Vec::new(), HashMap::new(), Lsn::ZERO);
    for spool in spools {
        let mut reader = spool.reader_after(span.after.max(spool.first_available()))?;
        while let Some(frame) = reader.try_next()? {
            match frame.header() {
                Some(header) if header.commit_lsn > span.through => break,
                Some(header) => last = header.commit_lsn,
                None => {}
            }
            for raw in
                frame.messages().filter(|raw| matches!(raw.first(), Some(b'R' | b'I' | b'U')))
            {
                let (id, message) =
                    (synapsedb_replica::recent::relation_id(&raw), pgoutput::decode(&raw)?);
                if let Message::Relation(relation) = &message
                    && (&relation.schema, &relation.name) == (&table.schema, &table.name)
                {
                    relations.insert(id, describe(relation));
                } else if let (Message::Change(change), Some(columns)) =
                    (&message, relations.get(&id))
                {
                    let row = match change {
                        Change::Insert { new, .. } => digest(columns, new),
                        Change::Update { old, new, .. } => {
                            digest(columns, &completed(old.as_ref(), new))
                        }
                        Change::Delete { .. } | Change::Truncate { .. } => continue,
                    };
                    let Some(row) = row else { return Ok(None) };
                    rows.push(row);
                }
            }
        }
    }
    rows.sort_unstable();
    Ok((last == span.through).then_some(rows))
}
