//! Prepares the local catalogs for row changes: builds the plans of tables, and executes replicated DDL.

mod ddl;
mod skipped_checks;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_core::change::Relation;
use synapsedb_core::history::Visibility;
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::quote;
use synapsedb_replica::recent::foreign_keys::{ForeignKeyRole, ForeignKeys};
use synapsedb_replica::recent::keys::{LocalKeys, UniqueIndex, table_digest};
use synapsedb_replica::recent::relation_id;

use crate::failure::{ApplyError, ApplyResult};
use crate::pipeline::Pipeline;
use crate::plan::Plan;
use crate::plan::cache::PlanCache;
use crate::plan::column::{Access, Expressions, LocalColumn, LocalTable};
use crate::plan::version_check::VersionCheck;
use crate::session::{Parameter, text};
use ddl::DdlState;
use skipped_checks::SkippedChecks;

/// A column that was dropped on this node.
struct DroppedColumn {
    name: String,
    seen: bool,
}

/// An apply worker's metadata about the local tables, in addition to their definitions.
pub(crate) struct Catalog {
    check: VersionCheck,
    ddl: DdlState,
    /// The tables whose indexes or checks call functions that use unqualified names, which the client's `search_path`
    /// resolved on the origin. Statements on such a table search its schema and `public`.
    search_path: BTreeSet<String>,
    skipped_checks: SkippedChecks,
}

impl Catalog {
    pub(crate) fn new(check: VersionCheck) -> Self {
        let (ddl, search_path, skipped_checks) = Default::default();
        Self { check, ddl, search_path, skipped_checks }
    }

    /// Resets the state for a new transaction.
    pub(crate) fn begin(&mut self, pipeline: &mut Pipeline<'_>) {
        self.ddl = DdlState::default();
        pipeline.begin();
    }

    /// Records that a change has failed. Returns whether the next plan of the change's table may avoid the error.
    pub(crate) fn learn(&mut self, plans: &PlanCache, raw: &[u8], sqlstate: Option<&str>) -> bool {
        if !matches!(raw.first(), Some(b'I' | b'U' | b'D')) {
            return false;
        }
        let Some((_, Some(plan))) = plans.named(relation_id(raw)) else { return false };
        // No such function, table, type or schema.
        let is_undefined = matches!(sqlstate, Some("42883" | "42P01" | "42704" | "3F000"));
        is_undefined && self.search_path.insert(plans[plan].table().to_owned())
            || self.skipped_checks.learn(&plans[plan], sqlstate)
    }

    /// Skips the checks of a plan's table, starting with the next change.
    pub(crate) fn skip_checks(&mut self, plans: &mut PlanCache, plan: usize) {
        self.skipped_checks.insert(plans[plan].table());
        plans.invalidate_all();
    }

    /// The number of tables whose checks are skipped.
    pub(crate) fn unchecked_tables(&self) -> usize {
        self.skipped_checks.count()
    }

    pub(crate) fn expire_skipped_checks(&mut self, plans: &mut PlanCache) {
        if self.skipped_checks.expire() {
            plans.invalidate();
        }
    }

    /// The plan for a relation that the open transaction has described. It is built on first use.
    pub(crate) async fn plan(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        relation: u32,
    ) -> ApplyResult<usize> {
        if let Some(plan) = self.find_plan(pipeline, relation).await? {
            return Ok(plan);
        }
        let creation = self.find_creation(pipeline, relation)?;
        Box::pin(self.create_ahead(pipeline, relation, &creation)).await
    }

    /// Like [`Self::plan`], but returns `None` if the table does not exist.
    pub(crate) async fn find_plan(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        relation: u32,
    ) -> ApplyResult<Option<usize>> {
        if let Some((_, Some(plan))) = pipeline.plans.named(relation) {
            return Ok(Some(plan));
        }
        let (raw, described) = description(pipeline, relation)?;
        let Some(mut local) = local_table(pipeline, &described).await? else { return Ok(None) };
        if !local.columns.iter().any(|column| column.in_primary_key) {
            for row in look_up(pipeline, "keyless_indexes", &described).await? {
                local.search_indexes.push(serde_json::from_str(text(&row, 0)?)?);
            }
        }
        let number = pipeline.plans.len();
        let keys = local_keys(pipeline, &described).await?;
        if keys.policy.is_some() && !pipeline.recent.node.activity.has_lost_slot() {
            // The policy may have just changed here. A write that had not seen the change uses the previous policy.
            pipeline.await_decoded().await?;
        }
        let concerns = foreign_keys(pipeline, &described).await?;
        let dropped = self.check_alterations(pipeline, &described, &keys).await?;
        let is_here = |name: &str| local.columns.iter().any(|found| found.name == name);
        // A writer that had not seen the drop refers to the old column, not to a re-created one.
        let ignored = dropped.iter().filter(|column| !column.seen || !is_here(&column.name));
        local.dropped = ignored.map(|column| column.name.clone()).collect();
        let is_recreated = dropped.iter().any(|column| is_here(&column.name));
        let table = quote::qualified(&described.schema, &described.name);
        let skips_checks = self.skipped_checks.contains(&table);
        if skips_checks {
            local.skip_checks();
        }
        let mut plan = Plan::new(number, &described, &local, keys, self.check.clone())
            .map_err(|error| pipeline.input.refuse(error.to_string()))?;
        plan.searches_schema = self.search_path.contains(plan.table());
        plan.skips_checks = skips_checks;
        plan.foreign = ForeignKeys::new(&described, &concerns);
        // If a column was re-created, the next transaction may need a different plan.
        Ok(Some(pipeline.plans.add(plan, raw, !is_recreated)))
    }

    /// The recently dropped columns, and whether the open transaction had seen each drop. The table is verified later
    /// if the transaction had not seen another alteration that can give its rows different values on this node.
    async fn check_alterations(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        relation: &Relation,
        keys: &LocalKeys,
    ) -> ApplyResult<Vec<DroppedColumn>> {
        let node = self.check.without_origin("r");
        let sql = include_str!("sql/alterations.sql").replace("{without_origin}", &node);
        pipeline.session.prepare("", &sql)?;
        let rows = look_up(pipeline, "", relation).await?;
        let is_relevant =
            |name| keys.policy.is_some() || relation.columns.iter().any(|it| it.name == name);
        let mut dropped = Vec::new();
        for row in &rows {
            let (change, seen) = (text(row, 0)?, self.has_seen_alteration(pipeline, row).await?);
            if let Some(name) = change.strip_prefix('-') {
                dropped.push(DroppedColumn { name: name.to_owned(), seen });
            } else if !seen && change.strip_prefix('=').is_none_or(is_relevant) {
                let table = (relation.schema.clone(), relation.name.clone());
                pipeline.recent.node.late_rows.send_if_modified(|tables| tables.insert(table));
            }
        }
        Ok(dropped)
    }

    /// Whether the open transaction had seen the transaction in a row of `alterations.sql`.
    async fn has_seen_alteration(
        &self,
        pipeline: &mut Pipeline<'_>,
        row: &[Option<Bytes>],
    ) -> Result<bool> {
        let (Some(_), Some(header)) = (&row[3], pipeline.input.header()) else { return Ok(true) };
        let (xid, roident, unix_us): (u32, u32, i64) =
            (text(row, 1)?.parse()?, text(row, 2)?.parse()?, text(row, 3)?.parse()?);
        let writer = match roident {
            0 => NodeId::new(text(row, 4)?.parse()?),
            roident => self.check.node(roident),
        };
        let here = pipeline.recent.node.identity.node;
        let Some(writer) = writer.filter(|writer| *writer != pipeline.source.origin) else {
            return Ok(true);
        };
        let xid = (writer == here && roident == 0).then_some(xid);
        let (vector, time) = (&header.vector, Timestamp::from_unix_us(unix_us));
        let seen = pipeline.flusher.seen(pipeline.recent, vector, writer, time, xid).await?;
        Ok(seen == Visibility::Covered)
    }
}

fn missing_table(pipeline: &Pipeline<'_>, Relation { schema, name, .. }: &Relation) -> ApplyError {
    pipeline.input.refuse(format!(
        "table {schema}.{name} does not exist on this node; create it as on the origin to resume replication"
    ))
}

/// The Relation message that the open transaction has sent for a relation, raw and decoded.
fn description(pipeline: &Pipeline<'_>, relation: u32) -> ApplyResult<(Bytes, Relation)> {
    let Some((raw, _)) = pipeline.plans.named(relation) else {
        return Err(pipeline
            .input
            .refuse(format!("the stream has not described relation {relation}")));
    };
    let Message::Relation(described) = pipeline.input.decode(raw)? else {
        return Err(pipeline.input.refuse("invalid Relation message in the spool"));
    };
    Ok((raw.clone(), described))
}

/// Runs a prepared catalog query about a table.
async fn look_up(
    pipeline: &mut Pipeline<'_>,
    statement: &str,
    relation: &Relation,
) -> ApplyResult<Vec<Vec<Option<Bytes>>>> {
    let names = [&relation.schema, &relation.name].map(|name| Parameter::Text(name.as_bytes()));
    pipeline.lookup(statement, &names).await
}

async fn local_table(
    pipeline: &mut Pipeline<'_>,
    relation: &Relation,
) -> ApplyResult<Option<LocalTable>> {
    let rows = look_up(pipeline, "table", relation).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let expressions: Expressions = serde_json::from_str(text(row, 16)?)?;
    let columns = rows.iter().filter(|row| row[1].is_some()).map(|row| {
        Ok(LocalColumn {
            name: text(row, 1)?.to_owned(),
            type_name: text(row, 2)?.to_owned(),
            input_type: text(row, 18)?.to_owned(),
            has_guarded_type: row[12].is_some() && text(row, 17)? == "t",
            always_identity: text(row, 3)? == "t",
            generated: text(row, 4)? == "t",
            in_primary_key: text(row, 5)? == "t",
            equality: row[15].as_deref().map(serde_json::from_slice).transpose()?,
            uses_settings: expressions.uses_settings,
            missing: row[6].as_ref().map(|_| text(row, 6).map(str::to_owned)).transpose()?,
            is_initially_null: text(row, 13).is_ok_and(|value| value == "t"),
        })
    });
    let columns = columns.collect::<Result<_>>()?;
    let total_columns =
        text(row, 7)?.parse().context("could not parse the column count of a table")?;
    let is = |at: usize| text(row, at).map(|value| value == "t");
    Ok(Some(LocalTable {
        columns,
        total_columns,
        dropped: Vec::new(),
        has_other_constraints: is(8)?,
        has_triggers: is(9)?,
        key_is_deferrable: is(10)?,
        is_partitioned: is(11)?,
        search_indexes: Vec::new(),
        expressions,
        shards: row[14].as_deref().map(serde_json::from_slice).transpose()?,
        access: match &row[12] {
            Some(_) => Access::Guarded(text(row, 12)?.to_owned()),
            None => Access::Owner,
        },
    }))
}

async fn local_keys(pipeline: &mut Pipeline<'_>, relation: &Relation) -> ApplyResult<LocalKeys> {
    let rows = look_up(pipeline, "keys", relation).await?;
    let indexes = rows.iter().map(|row| {
        let flags = [text(row, 1)? == "t", text(row, 2)? == "t", text(row, 3)? == "t"];
        UniqueIndex::new(text(row, 0)?, flags, text(row, 4)?, text(row, 6)?)
    });
    let indexes = indexes.collect::<Result<_>>()?;
    let policy = rows.first().and_then(|row| text(row, 5).ok());
    let table = table_digest(&relation.schema, &relation.name);
    let history = pipeline.recent.history();
    Ok(LocalKeys::new(indexes, policy).changing(history.has_policy_changes(table)))
}

async fn foreign_keys(
    pipeline: &mut Pipeline<'_>,
    relation: &Relation,
) -> ApplyResult<Vec<ForeignKeyRole>> {
    let rows = look_up(pipeline, "foreign_keys", relation).await?;
    let concern = |row: &Vec<_>| {
        ForeignKeyRole::new(text(row, 0)?, text(row, 1)? == "t", text(row, 2)? == "t")
    };
    Ok(rows.iter().map(concern).collect::<Result<_>>()?)
}
