//! Handles a replicated statement that creates an object whose name is already in use on this node.
//!
//! If the existing object has every property that the statement would give it, the statement was run on both nodes, and
//! is skipped. Otherwise it is quarantined, together with the changes of its transaction to that table: they belong to
//! the origin's table, not to this node's.

use synapsedb_core::change::Change;
use synapsedb_core::lsn::Lsn;
use synapsedb_ddl::{Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::sql::CreatedObject;

use super::quarantine::undo_change;
use crate::catalog::Catalog;
use crate::failure::{ChangeError, ChangeResult};
use crate::pipeline::Pipeline;
use crate::session::{Parameter, text};

/// The SQLSTATE of a change that is quarantined because of a clash: `object_not_in_prerequisite_state`.
const HELD_BACK: &str = "55000";

/// The tables whose creation has failed because a different table has their name.
#[derive(Default)]
pub(super) struct NameClashes {
    clashes: Vec<NameClash>,
    /// The open transaction, unless it is a replay.
    open: Option<Lsn>,
}

struct NameClash {
    /// The transaction of the statement.
    commit_lsn: Lsn,
    table: CreatedObject,
    /// Whether the table's rows precede the statement in the stream, as for `CREATE TABLE AS`.
    follows_rows: bool,
    /// Whether the current attempt has reached the statement.
    is_reached: bool,
}

impl NameClashes {
    /// Resets the state for a new attempt, which finds the clashes again.
    pub(super) fn begin(&mut self, open: Option<Lsn>) {
        self.open = open;
        self.clashes.retain(|clash| clash.follows_rows);
        self.clashes.iter_mut().for_each(|clash| clash.is_reached = false);
    }

    /// Succeeds if a statement that failed with the error `duplicate` has already taken effect on this node. The
    /// savepoint `change` must have been rolled back, and is rolled back again.
    pub(super) async fn accept_existing(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        catalog: &mut Catalog,
        ddl: &Ddl,
        duplicate: ChangeError,
    ) -> ChangeResult<()> {
        if ddl.tag.starts_with("DROP ") {
            return Ok(());
        }
        let statement = ddl.statement().ok().flatten().unwrap_or_default();
        let Some(object) = CreatedObject::of(&statement) else {
            // No rows depend on the other kinds of objects. The comparison of schemas reports them if they differ.
            return if ddl.tag.ends_with(" TABLE") { Err(duplicate) } else { Ok(()) };
        };
        if is_equivalent(pipeline, catalog, ddl, &object).await? {
            return Ok(());
        }
        let is_new = object.defines_table && self.record_clash(object, ddl.creates.is_some());
        if is_new && ddl.creates.is_some() {
            return Err(ChangeError::unmet("rows were written to a different table of that name"));
        }
        Err(duplicate)
    }

    /// Whether the open transaction has failed to create a table.
    pub(super) fn has_name_clash(&self) -> bool {
        self.name_clashes().next().is_some()
    }

    /// Fails if a change is intended for a table that its transaction has failed to create.
    pub(super) fn check(&self, pipeline: &Pipeline<'_>, message: &Message<'_>) -> ChangeResult<()> {
        for clash in self.name_clashes() {
            if is_intended_for(pipeline, clash, message)? {
                let reason = format!(
                    "the transaction could not define table \"{}\" because this node has a different definition",
                    clash.table.name
                );
                return Err(ChangeError::Row { reason, sqlstate: Some(HELD_BACK.to_owned()) });
            }
        }
        Ok(())
    }

    /// Records a name clash, and returns whether the clash was unknown when this attempt began.
    fn record_clash(&mut self, table: CreatedObject, follows_rows: bool) -> bool {
        let Some(commit_lsn) = self.open else { return false };
        let clashes = &mut self.clashes;
        clashes.retain(|clash| clash.commit_lsn == commit_lsn);
        if let Some(known) = clashes.iter_mut().find(|clash| clash.table == table) {
            known.is_reached = true;
            return false;
        }
        clashes.push(NameClash { commit_lsn, table, follows_rows, is_reached: true });
        true
    }

    fn name_clashes(&self) -> impl Iterator<Item = &NameClash> {
        self.clashes.iter().filter(|clash| Some(clash.commit_lsn) == self.open)
    }
}

/// Fails if the quarantined change `id` was held back for a statement that is still in quarantine.
pub(super) async fn check_awaited_statement(
    pipeline: &mut Pipeline<'_>,
    id: &str,
) -> ChangeResult<()> {
    let parameters = [id, HELD_BACK].map(|text| Parameter::Text(text.as_bytes()));
    let awaited = pipeline.query(include_str!("sql/awaits_statement.sql"), &parameters).await?;
    let Some(row) = awaited.rows.first() else { return Ok(()) };
    Err(ChangeError::row(format!(
        "the change depends on quarantined statement {}: retry or skip that statement first",
        text(row, 0)?
    )))
}

/// Compares the existing object with the statement's, by replacing it in a subtransaction that is rolled back.
async fn is_equivalent(
    pipeline: &mut Pipeline<'_>,
    catalog: &mut Catalog,
    ddl: &Ddl,
    object: &CreatedObject,
) -> ChangeResult<bool> {
    let Some(query) = object.replacement.clone() else { return Ok(false) };
    let settings = Some(ddl.settings.clone().unwrap_or_default());
    let replacement =
        Ddl { query, settings, creates: None, fills: Vec::new(), concurrent: None, ..ddl.clone() };
    let is_equivalent =
        match replace_and_compare(pipeline, catalog, &replacement, &object.name).await {
            Ok(is_equivalent) => is_equivalent,
            // For example, the object is of another kind, or belongs to another role.
            Err(ChangeError::Row { .. }) => false,
            Err(error @ ChangeError::Transaction(_)) => return Err(error),
        };
    undo_change(pipeline).await?;
    Ok(is_equivalent)
}

async fn replace_and_compare(
    pipeline: &mut Pipeline<'_>,
    catalog: &mut Catalog,
    replacement: &Ddl,
    name: &str,
) -> ChangeResult<bool> {
    let (sql, name) = (include_str!("sql/definitions_named.sql"), name.as_bytes());
    let before = pipeline.query(sql, &[Parameter::Text(name), Parameter::Null]).await?;
    let existing = before.rows.first().and_then(|row| row.first()?.clone());
    let Some(existing) = existing else { return Ok(false) };
    catalog.apply_ddl(pipeline, replacement).await?;
    let after = pipeline.query(sql, &[Parameter::Text(name), Parameter::Text(&existing)]).await?;
    Ok(after.rows.first().is_some_and(|row| matches!(text(row, 1), Ok("t"))))
}

/// Whether a message is intended for the table of a clash. Returns true in case of doubt, because a quarantined change
/// can be retried.
fn is_intended_for(
    pipeline: &Pipeline<'_>,
    clash: &NameClash,
    message: &Message<'_>,
) -> ChangeResult<bool> {
    let CreatedObject { schema, name, .. } = &clash.table;
    let relations = match message {
        Message::Change(Change::Truncate { relations, .. }) => relations.clone(),
        Message::Change(change) => vec![change.relation()],
        Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } if clash.is_reached => {
            let name = name.replace('"', "\"\"").to_lowercase();
            let mentions = |ddl: Ddl| ddl.query.to_lowercase().contains(&name);
            return Ok(Ddl::parse(content).is_ok_and(mentions));
        }
        _ => Vec::new(),
    };
    for (raw, _) in relations.into_iter().filter_map(|relation| pipeline.plans.named(relation)) {
        if let Message::Relation(relation) = pipeline.input.decode(raw)?
            && relation.name == *name
            && schema.as_ref().is_none_or(|schema| relation.schema == *schema)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
