//! Applies a `TRUNCATE` on the slow path. It removes the rows that its writer had seen, and keeps rows that were
//! written concurrently.

use std::collections::HashMap;

use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::change::{Change, Value};
use synapsedb_core::history::{Digest, Writer};
use synapsedb_core::version::RowVersion;
use synapsedb_pg::quote;
use synapsedb_replica::recent::truncated;

use super::conflict_log::Conflict;
use super::wraparound::Attribution;
use super::{ChangeError, ChangeResult, column, statement};
use crate::delivery::sql_bound;
use crate::session::Parameter;
use crate::truncate::{table_list, truncate_statement};
use crate::worker::ApplyWorker;

/// The code with which PostgreSQL refuses to truncate a table to which others refer.
const REFERENCED: &str = "0A000";
/// The code for insufficient privileges.
const DENIED: &str = "42501";

impl ApplyWorker<'_> {
    pub(super) async fn truncate_row_by_row(&mut self, relations: &[u32]) -> ChangeResult<()> {
        let plans = self.truncated(relations).await?;
        let Some(tables) = table_list(&self.plans, &plans) else { return Ok(()) };
        self.lock_for_truncate(relations, &tables).await?;
        // Many rows may be looked at.
        self.session.limit_statements(0)?;
        for plan in &plans {
            let relations = relations.to_vec();
            let (cascade, restart_identity) = (false, false);
            let all = Change::Truncate { relations, cascade, restart_identity };
            self.record_in_history(*plan, &all);
        }
        self.await_decoded().await?;
        if self.has_seen_all() {
            self.query("savepoint emptied", &[]).await?;
            let truncate = truncate_statement(&mut self.session, &self.plans, &plans, &tables);
            match self.query(&truncate, &[]).await {
                // A table refers to them that the truncate did not name, such as an unlogged one; or no single owner
                // may truncate all of them.
                Err(ChangeError::Row { sqlstate: Some(code), .. })
                    if code == REFERENCED || code == DENIED =>
                {
                    self.query("rollback to savepoint emptied", &[]).await?;
                    for plan in plans {
                        self.delete_where(plan, "true", &[]).await?;
                    }
                }
                answer => drop(answer?),
            }
            return Ok(self.session.limit_statements(self.recent.node.config.row_timeout_ms)?);
        }
        let header =
            self.cursor.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
        let bound = self.truncate_bound(header);
        for plan in plans {
            self.empty(plan, &sql_bound(bound)).await?;
        }
        Ok(self.session.limit_statements(self.recent.node.config.row_timeout_ms)?)
    }

    /// The latest write on a row that was taken away by a truncate which the open transaction had not seen: an earlier
    /// one must not bring the row back here alone.
    pub(super) async fn truncated_write(
        &mut self,
        plan: usize,
        row: Digest,
    ) -> ChangeResult<Option<RowVersion>> {
        let (Some(header), Some(keys)) = (self.cursor.header(), &self.plans[plan].keys) else {
            return Ok(None);
        };
        let writer = Writer { version: self.incoming()?, vector: &header.vector };
        let (table, mut latest) = (keys.table, None);
        let taken_away = self.recent.history().taken_away(table, &writer);
        for taken in taken_away {
            let writers =
                truncated::writers(self.recent, table, self.plans[plan].spool_table(), taken).await;
            latest = latest.max(writers.map_err(ChangeError::from)?.of(row));
        }
        Ok(latest)
    }

    async fn delete_where(
        &mut self,
        plan: usize,
        condition: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<()> {
        let described = &self.plans[plan];
        let sql = format!(
            "delete from only {} as t where {condition}{}",
            described.table(),
            described.guard()
        );
        self.query_table(plan, &sql, parameters, 0).await.map(drop)
    }

    /// Deletes the rows of a table without a key whose writers the truncate had seen, whatever their commit times.
    async fn delete_by_writer(&mut self, plan: usize) -> ChangeResult<()> {
        let described = &self.plans[plan];
        let (node, guard) = (described.check.without_origin("t"), described.guard());
        let parts = [
            ("table", described.table()),
            ("node", &node),
            ("guard", &guard),
            ("has_wrapped", statement::HAS_WRAPPED),
        ];
        let sql = quote::fill(include_str!("sql/table_writers.sql"), &parts);
        let (mut seen, mut uncertain) = (Vec::new(), HashMap::new());
        for row in self.query_table(plan, &sql, &[], statement::VALUES_FROM).await?.rows {
            let (version, is_concurrent, _) = self.writer_of(plan, &row)?;
            let xmin = column(&row, 0)?.to_owned();
            if !is_concurrent {
                seen.push(xmin);
                continue;
            }
            match self.attribution(&row, version).await? {
                Attribution::Right => {}
                Attribution::Wrong => seen.push(xmin),
                Attribution::Uncertain(stamp, span) => drop(uncertain.insert(xmin, (stamp, span))),
            }
        }
        self.delete_among(plan, "t.xmin in (select pg_catalog.unnest($1::pg_catalog.xid[]))", seen)
            .await?;
        if uncertain.is_empty() {
            return Ok(());
        }
        let frozen = self.frozen_keyless_rows(plan, &uncertain).await?;
        self.delete_among(
            plan,
            "t.ctid in (select pg_catalog.unnest($1::pg_catalog.tid[]))",
            frozen,
        )
        .await
    }

    /// Deletes the rows that match a condition whose parameter is the array of `values`.
    async fn delete_among(
        &mut self,
        plan: usize,
        condition: &str,
        values: Vec<String>,
    ) -> ChangeResult<()> {
        if values.is_empty() {
            return Ok(());
        }
        let values = as_owner::array(values.into_iter().map(Some));
        self.delete_where(plan, condition, &[Parameter::Text(values.as_bytes())]).await
    }

    /// Deletes the rows of a locked table whose writers the truncate had seen.
    async fn empty(&mut self, plan: usize, bound: &str) -> ChangeResult<()> {
        let table = self.plans[plan].table().to_owned();
        let mut seen = self.plans[plan].seen("$1::timestamptz");
        if self.plans[plan].keys.is_none() {
            // Of a row without a key nothing tells who had written it before its table was rewritten.
            let name = quote::literal(&table);
            seen = format!(
                "({seen} or t.xmin = any (synapsedb.rewriters({name}::pg_catalog.regclass)))"
            );
        }
        let parameters = [Parameter::Text(bound.as_bytes())];
        self.delete_where(plan, &seen, &parameters).await?;
        if self.plans[plan].keys.is_none() {
            return self.delete_by_writer(plan).await;
        }
        let rest = statement::read(&self.plans[plan], "true");
        let rest = self.read_all(plan, &rest).await?;
        let mut survivors = 0;
        for row in rest {
            if row.concurrent {
                survivors += 1;
                let conflict = Conflict::new("truncate", "keep_local").local(Some(&row));
                let key: Vec<Value<'_>> = row.tuple();
                self.log(plan, conflict.remote(&key)).await?;
            } else {
                self.delete_here(plan, &row.tuple()).await?;
            }
        }
        tracing::info!(%table, survivors, "TRUNCATE kept rows that were written concurrently");
        Ok(())
    }
}
