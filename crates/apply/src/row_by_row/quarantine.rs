//! Quarantines a change that cannot be applied, with the reason. The transaction continues without the change.

use std::collections::BTreeSet;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::history::Digest;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_ddl::{Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::keys::{LocalKeys, RowKeys};
use synapsedb_replica::recent::old_values;
use synapsedb_replica::terms::TermTracker;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_replica::this_node::gaps;
use synapsedb_spool::LARGE_BYTES;

use super::replay::Replay;
use super::target::Target;
use crate::failure::{ApplyResult, ChangeResult};
use crate::pipeline::Pipeline;
use crate::session::{Parameter, text};

/// A change in human-readable form.
#[derive(Default)]
struct ChangeDescription {
    kind: &'static str,
    table: Option<(String, String)>,
    old: Option<String>,
    new: Option<String>,
    statement: Option<String>,
    /// The setting `synapsedb.refresh` of a statement that refreshes a materialized view.
    refresh: Option<String>,
    relation: Option<Bytes>,
}

impl ChangeDescription {
    /// Whether the node must not serve clients without the change.
    fn affects_results(&self) -> bool {
        if let Some(statement) = &self.statement {
            return !statement
                .split_whitespace()
                .take(2)
                .map(str::to_lowercase)
                .eq(["create", "index"]);
        }
        self.table
            .as_ref()
            .is_none_or(|(schema, name)| schema != "synapsedb" || name.starts_with("large_object"))
    }
}

pub(super) async fn undo_change(pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
    let unprepared = pipeline.session.reset().await?;
    pipeline.plans.evict_statements(&unprepared);
    pipeline.run_required("rollback to savepoint change", &[]).await.map(drop)
}

/// The transactions whose writes to a row are quarantined.
pub(super) async fn quarantined_writes(
    target: &mut Target<'_>,
    row: Digest,
) -> ChangeResult<BTreeSet<(NodeId, Lsn)>> {
    target.session.request_binary_results();
    let result = target.query_table_metadata(include_str!("sql/quarantined_for_table.sql")).await?;
    let mut quarantined = BTreeSet::new();
    for entry in &result.rows {
        let [_, _, Some(relation), Some(message)] = entry.as_slice() else { continue };
        let decoded = (pgoutput::decode(relation), pgoutput::decode(message));
        let (Ok(Message::Relation(relation)), Ok(Message::Change(change))) = decoded else {
            continue;
        };
        let indexes = target.plan.indexes.clone();
        let keys = RowKeys::new(&relation, &LocalKeys { indexes, policy: None });
        if keys.is_some_and(|keys| keys.affects(&change, row)) {
            let origin = text(entry, 0)?.parse().map_err(anyhow::Error::from)?;
            quarantined.insert((origin, text(entry, 1)?.parse().map_err(anyhow::Error::from)?));
        }
    }
    Ok(quarantined)
}

/// Rolls a failed change back to its savepoint and quarantines it, within the transaction that continues without it.
pub(super) async fn quarantine(
    pipeline: &mut Pipeline<'_>,
    replay: Replay,
    raw: &Bytes,
    position: u32,
    reason: &str,
    sqlstate: Option<&str>,
) -> ApplyResult<()> {
    undo_change(pipeline).await?;
    let described = describe(pipeline, raw)?;
    if let Some((schema, table)) = &described.table {
        let names = [Some(schema.as_str()), Some(table), None].map(Parameter::optional);
        pipeline.run_required(include_str!("sql/wait_for_index_drop.sql"), &names).await?;
    }
    let is_gap = Box::pin(announce_gap(pipeline, replay, &described, sqlstate)).await?;
    let header = pipeline.input.header().context("no transaction is open")?;
    let (lsn, time) = (header.commit_lsn.to_string(), sql_time(header.commit_time));
    let spool = pipeline.recent.spools.get(replay.origin(pipeline.source));
    let incarnation = spool.map_or(pipeline.source.incarnation, |(incarnation, _)| incarnation);
    let (origin, incarnation) =
        (replay.origin(pipeline.source).to_string(), incarnation.to_string());
    let position = position.to_string();
    let table = described.table.as_ref();
    let mut parameters: Vec<Parameter<'_>> = [
        Some(origin.as_str()),
        Some(&incarnation),
        Some(&lsn),
        Some(&time),
        Some(&position),
        table.map(|(schema, _)| schema.as_str()),
        table.map(|(_, name)| name.as_str()),
        Some(described.kind),
        described.old.as_deref(),
        described.new.as_deref(),
        described.statement.as_deref(),
        Some(reason),
        sqlstate,
    ]
    .map(Parameter::optional)
    .into();
    parameters.push(described.relation.as_deref().map_or(Parameter::Null, Parameter::Binary));
    parameters.push(Parameter::Binary(raw));
    parameters.push(Parameter::Text(if is_gap { b"t" } else { b"f" }));
    pipeline.run_required(include_str!("sql/insert_quarantine.sql"), &parameters).await?;
    let name = table.map_or("?".to_owned(), |(schema, name)| format!("{schema}.{name}"));
    tracing::error!(origin = %replay.origin(pipeline.source), lsn = %lsn, table = %name,
        "could not apply a change ({}): {reason}. The change was quarantined and replication continues. \
         Inspect it with `synapsedb repl quarantine`, fix the cause, then run `synapsedb repl retry`",
        described.kind);
    pipeline.recent.node.metrics.quarantined_rows.inc();
    Ok(())
}

/// Returns whether the node is incomplete without this change. If so, its readers are moved elsewhere first.
async fn announce_gap(
    pipeline: &mut Pipeline<'_>,
    replay: Replay,
    change: &ChangeDescription,
    sqlstate: Option<&str>,
) -> ApplyResult<bool> {
    if pipeline.source.is_restored || replay.is_active() || !change.affects_results() {
        return Ok(false);
    }
    if let Some(refresh) = &change.refresh {
        // The view keeps its previous rows until the next refresh.
        let view = [Parameter::Text(refresh.as_bytes())];
        if !pipeline
            .run_required(include_str!("sql/populated_view.sql"), &view)
            .await?
            .rows
            .is_empty()
        {
            return Ok(false);
        }
    }
    let (node, origin, lsn) =
        (&pipeline.recent.node, pipeline.source.origin, pipeline.input.current());
    if let Some(is_gap) = node.gaps.classified(origin, lsn) {
        return Ok(is_gap);
    }
    if pipeline.input.feed().is_open()? {
        pipeline.input.feed().whole().await?;
    }
    let is_gap =
        pipeline.is_copy(lsn) || TermTracker::is_from_endpoint(&pipeline.source.spool, lsn).await?;
    let cause = is_gap.then(|| gaps::cause(change.kind, change.table.as_ref(), sqlstate));
    gaps::announce(node, origin, lsn, cause).await;
    Ok(is_gap)
}

fn describe(pipeline: &Pipeline<'_>, raw: &Bytes) -> ApplyResult<ChangeDescription> {
    let mut described = ChangeDescription::default();
    match pgoutput::decode(raw).context("could not decode a spooled message")? {
        Message::Change(change) => {
            let known = pipeline.plans.named(change.relation()).map(|(raw, _)| raw.clone());
            let relation = match known.as_ref().map(|raw| pgoutput::decode(raw)).transpose() {
                Ok(Some(Message::Relation(relation))) => Some(relation),
                Ok(_) => None,
                Err(error) => return Err(anyhow!(error).into()),
            };
            describe_change(&change, relation.as_ref(), &mut described);
            described.relation = known;
        }
        Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } => {
            let ddl = Ddl::parse(content)?;
            described.kind = "ddl";
            described.refresh =
                ddl.settings.as_ref().and_then(|all| all.get("synapsedb.refresh")).cloned();
            described.statement = Some(ddl.statement().ok().flatten().unwrap_or(ddl.query));
        }
        Message::LogicalMessage { .. }
        | Message::Begin { .. }
        | Message::Commit { .. }
        | Message::Origin { .. }
        | Message::Relation(_)
        | Message::Type { .. } => described.kind = "other",
    }
    Ok(described)
}

fn describe_change(
    change: &Change<'_>,
    relation: Option<&Relation>,
    described: &mut ChangeDescription,
) {
    let json = |row: &[Value<'_>]| relation.map(|relation| json(relation, row));
    (described.kind, described.old, described.new) = match change {
        Change::Insert { new, .. } => ("insert", None, json(new)),
        Change::Update { old, new, .. } => {
            ("update", old.as_ref().and_then(|old| json(old_values(old))), json(new))
        }
        Change::Delete { old, .. } => ("delete", json(old_values(old)), None),
        Change::Truncate { .. } => ("truncate", None, None),
    };
    described.table = relation.map(|relation| (relation.schema.clone(), relation.name.clone()));
}

fn json(relation: &Relation, row: &[Value<'_>]) -> String {
    let entries = relation.columns.iter().zip(row).filter_map(|(column, value)| {
        let value = match value {
            Value::Null => serde_json::Value::Null,
            // The message is stored as well, and has the complete value.
            Value::Text(text) if text.len() >= LARGE_BYTES => {
                format!("({} bytes)", text.len()).into()
            }
            Value::Text(text) => String::from_utf8_lossy(text).into_owned().into(),
            Value::Unchanged | Value::Binary(_) => return None,
        };
        Some((column.name.clone(), value))
    });
    serde_json::Value::Object(entries.collect()).to_string()
}
