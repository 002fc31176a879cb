//! Applies a `TRUNCATE` on the fast path. If the tables have no concurrently written rows, all rows are removed with
//! one statement and the transaction continues normally. This covers nearly every bulk load that empties its table
//! first.

use synapsedb_cluster::postgres::as_owner::OwnerStatement;

use super::FastPath;
use crate::catalog::Catalog;
use crate::failure::ApplyResult;
use crate::input::delivery::sql_bound;
use crate::pipeline::Pipeline;
use crate::truncate::{TruncatedTables, truncate_change};

impl FastPath {
    /// Truncates the tables if the writer had seen all their rows. Otherwise, the transaction is applied row by row.
    pub(super) async fn truncate(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        relations: &[u32],
    ) -> ApplyResult<()> {
        let Some(tables) = TruncatedTables::new(pipeline, catalog, relations).await? else {
            return Ok(());
        };
        let plans = &tables.plans;
        if plans.iter().any(|plan| pipeline.plans[*plan].has_policy()) {
            return Err(pipeline
                .input
                .refuse("TRUNCATE affects a table with a non-default conflict policy"));
        }
        tables.lock(pipeline, relations).await?;
        for plan in plans {
            self.record(pipeline, *plan, &[truncate_change(relations)])?;
        }
        // The following statements may scan whole tables.
        pipeline.session.limit_statements(0)?;
        // Without the replication slot, local writes are not decoded.
        let is_decoded = !pipeline.recent.node.activity.has_lost_slot();
        if is_decoded {
            pipeline.await_decoded().await?;
        }
        // A partition that the `TRUNCATE` does not list was created concurrently.
        let has_partitions = plans.iter().any(|plan| pipeline.plans[*plan].is_partitioned);
        if !(is_decoded && pipeline.input.has_seen_all())
            && (has_partitions || holds_unseen(pipeline, plans).await?)
        {
            return Err(pipeline
                .input
                .refuse("TRUNCATE affects rows that were written concurrently"));
        }
        let truncate = tables.statement(pipeline);
        pipeline.session.queue(&truncate, &[])?;
        Ok(pipeline.session.restore_timeout()?)
    }
}

/// Whether there is a row whose writer the open transaction may not have seen.
async fn holds_unseen(pipeline: &mut Pipeline<'_>, plans: &[usize]) -> ApplyResult<bool> {
    // The bound is recomputed, because other sessions may have written to the table before it was locked.
    let Some(header) = pipeline.input.header() else { return Ok(true) };
    let bound = sql_bound(pipeline.input.truncate_bound(header));
    for plan in plans {
        let (table, seen) =
            (pipeline.plans[*plan].table(), pipeline.plans[*plan].seen("$1::timestamptz"));
        let unseen = format!("select from only {table} as t where ({seen}) is not true limit 1");
        let unseen = OwnerStatement::new(table, &unseen, &[Some(&bound)]);
        let unseen = pipeline.session.owner_statement(unseen).count();
        pipeline.session.prepare("", &unseen)?;
        if !pipeline.lookup("", &[]).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}
