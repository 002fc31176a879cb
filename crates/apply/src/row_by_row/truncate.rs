//! Applies a `TRUNCATE` on the slow path. It removes the rows that its writer had seen, and keeps rows that were
//! written concurrently.

use std::collections::HashMap;

use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::change::Value;
use synapsedb_core::group::Span;
use synapsedb_core::history::Digest;
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::recent::truncated;

use super::conflict_log::{Conflict, log_conflict};
use super::reader::wraparound::{Attribution, Stamp, attribution, unwritten_keyless_rows};
use super::reader::{RowReader, writer_of};
use super::target::Target;
use super::{Resolver, statement};
use crate::catalog::Catalog;
use crate::failure::{ChangeError, ChangeResult};
use crate::input::delivery::sql_bound;
use crate::pipeline::Pipeline;
use crate::session::{Parameter, text};
use crate::truncate::{TruncatedTables, truncate_change};

/// The SQLSTATE of a `TRUNCATE` on a table that a foreign key references.
const REFERENCED: &str = "0A000";
/// The SQLSTATE for insufficient privileges.
const DENIED: &str = "42501";

impl Resolver {
    pub(super) async fn truncate(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        relations: &[u32],
    ) -> ChangeResult<()> {
        let Some(tables) = TruncatedTables::new(pipeline, catalog, relations).await? else {
            return Ok(());
        };
        tables.lock(pipeline, relations).await?;
        // The following statements may scan whole tables.
        pipeline.session.limit_statements(0)?;
        for plan in &tables.plans {
            self.record_in_history(pipeline, *plan, &truncate_change(relations));
        }
        pipeline.await_decoded().await?;
        if pipeline.input.has_seen_all() {
            pipeline.query("savepoint emptied", &[]).await?;
            let truncate = tables.statement(pipeline);
            match pipeline.query(&truncate, &[]).await {
                // An unlisted table, such as an unlogged table, references the tables, or no single owner may truncate
                // all of them.
                Err(ChangeError::Row { sqlstate: Some(code), .. })
                    if code == REFERENCED || code == DENIED =>
                {
                    pipeline.query("rollback to savepoint emptied", &[]).await?;
                    for plan in tables.plans {
                        let target =
                            &mut Target::new(pipeline, plan, self.replay, &mut self.streak)?;
                        delete_where(target, "true", &[]).await?;
                    }
                }
                result => drop(result?),
            }
            return Ok(pipeline.session.restore_timeout()?);
        }
        let header =
            pipeline.input.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
        let bound = pipeline.input.truncate_bound(header);
        for plan in tables.plans {
            let target = &mut Target::new(pipeline, plan, self.replay, &mut self.streak)?;
            delete_seen(target, self.rows.reader(), &sql_bound(bound)).await?;
        }
        Ok(pipeline.session.restore_timeout()?)
    }
}

/// The latest write to a row that a concurrent `TRUNCATE` has removed. An earlier write must not restore the row on
/// this node only.
pub(super) async fn truncated_write(
    target: &Target<'_>,
    row: Digest,
) -> ChangeResult<Option<RowVersion>> {
    let Some(keys) = &target.plan.keys else {
        return Ok(None);
    };
    let writer = target.writer();
    let (table, mut latest) = (keys.table, None);
    let taken_away = target.recent.history().taken_away(table, &writer);
    for taken in taken_away {
        let writers =
            truncated::writers(target.recent, table, target.plan.spool_table(), taken).await;
        latest = latest.max(writers?.of(row));
    }
    Ok(latest)
}

async fn delete_where(
    target: &mut Target<'_>,
    condition: &str,
    parameters: &[Parameter<'_>],
) -> ChangeResult<()> {
    let plan = target.plan;
    let sql = format!("delete from only {} as t where {condition}{}", plan.table(), plan.guard());
    target.query_table(&sql, parameters, 0).await.map(drop)
}

/// Deletes the rows of a table without a key whose writers the truncate had seen, whatever their commit times.
async fn delete_by_writer(target: &mut Target<'_>) -> ChangeResult<()> {
    let plan = target.plan;
    let (node, guard) = (plan.check.without_origin("t"), plan.guard());
    let parts = [
        ("table", plan.table()),
        ("node", &node),
        ("guard", &guard),
        ("has_wrapped", statement::HAS_WRAPPED),
    ];
    let sql = quote::fill(include_str!("sql/table_writers.sql"), &parts);
    let (mut seen, mut uncertain) = (Vec::new(), HashMap::new());
    for row in target.query_table(&sql, &[], statement::VALUES_FROM).await?.rows {
        let (version, is_concurrent, _) = writer_of(target, &row).await?;
        let xmin = text(&row, 0)?.to_owned();
        if !is_concurrent {
            seen.push(xmin);
            continue;
        }
        let unseen = version.and_then(|stamp| unseen_part_of_group(target, stamp));
        match attribution(target, &row, version).await? {
            Attribution::Right => uncertain.extend(unseen.map(|unseen| (xmin, unseen))),
            Attribution::Wrong => seen.push(xmin),
            Attribution::Uncertain(stamp, span) => {
                uncertain.insert(xmin, unseen.unwrap_or((stamp, span)));
            }
        }
    }
    delete_among(target, "t.xmin in (select pg_catalog.unnest($1::pg_catalog.xid[]))", seen)
        .await?;
    if uncertain.is_empty() {
        return Ok(());
    }
    let rows = unwritten_keyless_rows(target, &uncertain).await?;
    delete_among(target, "t.ctid in (select pg_catalog.unnest($1::pg_catalog.tid[]))", rows).await
}

/// The part of the group with this stamp that the truncate had not seen; `None` unless the truncate had seen only the
/// beginning of the group's span.
fn unseen_part_of_group(target: &Target<'_>, stamp: RowVersion) -> Option<(Stamp, Span)> {
    let RowVersion { origin, commit_time, .. } = stamp;
    let group = target.recent.history().span_at(origin, commit_time)?;
    let after = target.header.vector.get(origin);
    let is_remote = origin != target.recent.node.identity.node;
    (is_remote && group.after < after && after < group.through)
        .then_some(((origin, commit_time), Span { after, ..group }))
}

/// Deletes the rows that match a condition whose parameter is the array of `values`.
async fn delete_among(
    target: &mut Target<'_>,
    condition: &str,
    values: Vec<String>,
) -> ChangeResult<()> {
    if values.is_empty() {
        return Ok(());
    }
    let values = as_owner::array(values.into_iter().map(Some));
    delete_where(target, condition, &[Parameter::Text(values.as_bytes())]).await
}

/// Deletes the rows of a locked table whose writers the truncate had seen.
async fn delete_seen(
    target: &mut Target<'_>,
    reader: &mut RowReader,
    bound: &str,
) -> ChangeResult<()> {
    let table = target.plan.table();
    let mut seen = target.plan.seen("$1::timestamptz");
    if target.plan.keys.is_none() {
        // After a table rewrite, the writer of a row without a key cannot be determined.
        let name = quote::literal(table);
        seen =
            format!("({seen} or t.xmin = any (synapsedb.rewriters({name}::pg_catalog.regclass)))");
    }
    let parameters = [Parameter::Text(bound.as_bytes())];
    delete_where(target, &seen, &parameters).await?;
    if target.plan.keys.is_none() {
        return delete_by_writer(target).await;
    }
    let rest = statement::read(target.plan, "true");
    let rest = reader.read_all(target, &rest).await?;
    let mut survivors = 0;
    for row in rest {
        if row.concurrent {
            survivors += 1;
            let conflict = Conflict::new("truncate", "keep_local").local(Some(&row));
            let key: Vec<Value<'_>> = row.tuple();
            log_conflict(target, conflict.remote(&key)).await?;
        } else {
            target.delete_row(&row.tuple()).await?;
        }
    }
    tracing::info!(%table, survivors, "TRUNCATE kept rows that were written concurrently");
    Ok(())
}
