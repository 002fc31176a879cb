//! The steps of a `TRUNCATE` that the fast path and the slow path share.

use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_core::change::Change;

use crate::catalog::Catalog;
use crate::failure::ApplyResult;
use crate::pipeline::Pipeline;
use crate::session::Parameter;

/// The tables of a `TRUNCATE`.
pub(crate) struct TruncatedTables {
    pub(crate) plans: Vec<usize>,
    /// The tables as an SQL list.
    list: String,
}

impl TruncatedTables {
    /// Returns `None` if the statement affects no replicated table.
    pub(crate) async fn new(
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        relations: &[u32],
    ) -> ApplyResult<Option<Self>> {
        let (mut plans, mut names) = (Vec::new(), Vec::new());
        for relation in relations {
            // The publisher omits the tables of the internal schema.
            if pipeline.plans.named(*relation).is_some() {
                let plan = catalog.plan(pipeline, *relation).await?;
                let only = if pipeline.plans[plan].is_partitioned { "" } else { "only " };
                names.push(format!("{only}{}", pipeline.plans[plan].table()));
                plans.push(plan);
            }
        }
        Ok((!plans.is_empty()).then(|| Self { plans, list: names.join(", ") }))
    }

    /// Locks the tables without delaying their readers.
    pub(crate) async fn lock(
        &self,
        pipeline: &mut Pipeline<'_>,
        relations: &[u32],
    ) -> ApplyResult<()> {
        let reset = r#"select synapsedb.archive_entry($1::text::regclass, '{"reset": -1}')"#;
        for plan in self.plans.iter().map(|plan| &pipeline.plans[*plan]) {
            if plan.filter.is_some() {
                pipeline.session.queue(reset, &[Parameter::Text(plan.table().as_bytes())])?;
            }
        }
        pipeline.session.prepare("", include_str!("sql/lock_tables.sql"))?;
        let number = relations.first().map_or(0, |relation| *relation as usize);
        pipeline.await_locks(number, "", &[Parameter::Text(self.list.as_bytes())]).await
    }

    /// The statement to send next. It omits `RESTART IDENTITY`, because each node generates different values.
    pub(crate) fn statement(&self, pipeline: &mut Pipeline<'_>) -> String {
        let table = |plan: &usize| pipeline.plans[*plan].table();
        let sql = format!("truncate {}", self.list);
        let first = OwnerStatement::new(table(&self.plans[0]), &sql, &[]);
        let all = self.plans[1..].iter().fold(first, |all, plan| all.also(table(plan)));
        pipeline.session.owner_statement(all).count()
    }
}

/// A `TRUNCATE` as the conflict history records it.
pub(crate) fn truncate_change(relations: &[u32]) -> Change<'static> {
    Change::Truncate { relations: relations.to_vec(), cascade: false, restart_identity: false }
}
