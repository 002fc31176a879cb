//! Verifies foreign keys and deferrable constraints after all rows are written. PostgreSQL checks them with triggers,
//! which do not fire in a replica session.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::postgres::as_owner;
use synapsedb_cluster::transaction_service::{CommitFailure, Violation};
use synapsedb_pg::quote;

use super::batch::ROWS_MAX;
use super::check_queue::CheckQueue;
use super::refusal::{Refusal, violated};
use super::session::{Access, Session, TextRow, text};
use super::staging::LargeValues;
use super::target::{
    Check, DeferrableConstraint, ForeignKey, ForeignKeySide, Target, without_domain,
};

/// Index scans, and the entries that they returned.
#[derive(Clone, Copy, PartialEq, Eq)]
struct IndexReads {
    scans: u64,
    entries: u64,
}

/// Runs the queued checks on the tables of a transaction.
///
/// # Errors
/// A constraint is violated, or the server reports an error.
pub(super) async fn verify(
    session: &mut Session,
    tables: &[Arc<Target>],
    queue: CheckQueue,
) -> Result<()> {
    let mut waited = BTreeSet::new();
    for entry in queue.drain()? {
        let ((table, check), values) = entry?;
        let (target, check) = (&tables[table], tables[table].checks[check]);
        for values in values.chunks(ROWS_MAX) {
            match check {
                Check::Referencing(key) | Check::Referenced(key) => {
                    let key = &target.definition.foreign_keys[key];
                    verify_foreign_key(session, key, check, values).await?;
                }
                Check::Deferrable(constraint) => {
                    let constraint = &target.definition.deferrable[constraint];
                    let is_conclusive = probe(session, target, constraint, values).await?;
                    if !is_conclusive && waited.insert(table) {
                        wait_for_writers(session, target).await?;
                        probe(session, target, constraint, values).await?;
                    }
                }
            }
        }
    }
    Ok(())
}

/// Verifies that each value has a referenced row, which it locks, or no referencing row. A transaction that inserts a
/// referencing row holds the same lock, so the removal of the referenced row has already waited for it.
async fn verify_foreign_key(
    session: &mut Session,
    key: &ForeignKey,
    check: Check,
    values: &[String],
) -> Result<()> {
    let (mut in_parent, mut in_child) = (Vec::new(), Vec::new());
    for (number, (parent, child)) in (2..).zip(key.parent.columns.iter().zip(&key.child.columns)) {
        let (value, collation) = (format!("v.column{number}"), parent.collation.as_deref());
        let [referenced, referencing] =
            [parent, child].map(|column| format!("t.{}", quote::ident(&column.name)));
        // The value has the type of the side that it came from.
        if matches!(check, Check::Referenced(_)) {
            in_parent.push(parent.equal.apply(&referenced, &value, collation));
            in_child.push(child.parent_equals_child.apply(&value, &referencing, collation));
        } else {
            in_parent.push(parent.parent_equals_child.apply(&referenced, &value, collation));
            in_child.push(child.equal.apply(&referencing, &value, collation));
        }
    }
    let (parents, children) = (matching(&key.parent, &in_parent), matching(&key.child, &in_child));
    let source = if matches!(check, Check::Referenced(_)) { &key.parent } else { &key.child };
    let list = value_list(&typed_nulls(key, source, &key.parent)?, values.iter());
    let sql =
        format!("select v.column1::text from {list} where not exists ({parents} for key share)");
    let mut missing = Vec::new();
    for row in query_side(session, &key.parent, &sql).await? {
        let number: usize = text(&row, 0)?.parse()?;
        missing.push(values.get(number).context("the server returned an unknown value")?);
    }
    if missing.is_empty() {
        return Ok(());
    }
    let list = value_list(&typed_nulls(key, source, &key.child)?, missing.into_iter());
    // With LIMIT, the planner would scan a table without an index once per value.
    let sql = format!(
        "select ''::text from {list} where exists ({children}) having pg_catalog.count(*) > 0"
    );
    if !query_side(session, &key.child, &sql).await?.is_empty() {
        let (name, table) = (&key.name, quote::qualified(&key.child.schema, &key.child.name));
        bail!(Refusal::Conflict(format!("it would violate foreign key \"{name}\" of {table}")));
    }
    Ok(())
}

/// Null values that give the values from `source` their types in a query on `queried`.
///
/// The query has the privileges of the owner of `queried`, so it must not use a domain, a cast or even the name of a
/// type that the other owner controls. It uses only built-in types and those of its own columns.
fn typed_nulls(
    key: &ForeignKey,
    source: &ForeignKeySide,
    queried: &ForeignKeySide,
) -> Result<String> {
    let table = quote::qualified(&queried.schema, &queried.name);
    let mut nulls = Vec::new();
    for (from, own) in source.columns.iter().zip(&queried.columns) {
        nulls.push(match (&from.built_in_type, &own.built_in_type) {
            (Some(name), Some(_)) => format!("null::{name}"),
            _ if from.base_type == own.base_type => {
                without_domain(&format!("(null::{table}).{}", quote::ident(&own.name)))
            }
            _ => bail!(Refusal::Unsupported(format!(
                "foreign key \"{}\" cannot be checked because it compares a user-defined type with another type",
                key.name
            ))),
        });
    }
    Ok(nulls.join(", "))
}

/// Lists of literals as a table `v`, whose first column is their number. They get the types of `nulls`.
fn value_list<'v>(nulls: &str, values: impl Iterator<Item = &'v String>) -> String {
    let rows = values.enumerate().map(|(number, value)| format!("({number}, {value})"));
    format!("(values (null, {nulls}), {} offset 1) v", rows.collect::<Vec<_>>().join(", "))
}

fn matching(side: &ForeignKeySide, conditions: &[String]) -> String {
    let only = if side.is_partitioned { "" } else { "only " };
    let table = quote::qualified(&side.schema, &side.name);
    format!("select from {only}{table} t where {}", conditions.join(" and "))
}

async fn query_side(
    session: &mut Session,
    side: &ForeignKeySide,
    sql: &str,
) -> Result<Vec<TextRow>> {
    let table = quote::qualified(&side.schema, &side.name);
    let access = Access::new(&side.schema, &table);
    session.query_table(access, sql, &LargeValues::default(), 1).await
}

/// Verifies that no visible row conflicts with the rows at these locations. Returns whether uncommitted rows can be
/// ruled out as well.
///
/// A query cannot see uncommitted rows, but an index scan reads and counts their entries. If the scan has read only the
/// entries of visible rows, there is no conflicting transaction, and any later one will find this transaction's
/// entries.
async fn probe(
    session: &mut Session,
    target: &Target,
    constraint: &DeferrableConstraint,
    locations: &[String],
) -> Result<bool> {
    let sql = probe_sql(target, constraint, locations);
    let before = index_reads(session, constraint).await?;
    let rows = session.query_table(target.access(), &sql, &LargeValues::default(), 4).await?;
    let row = rows.first().context("the check of a constraint returned no row")?;
    if let Some(key) = row.try_get(2)? {
        if target.filter.is_some() {
            bail!(violation(target, constraint, key, text(row, 3)?));
        }
        let (name, table) = (&constraint.name, &target.table);
        bail!(Refusal::Conflict(format!("it would violate constraint \"{name}\" of {table}")));
    }
    let (scans, entries): (u64, u64) = (text(row, 0)?.parse()?, text(row, 1)?.parse()?);
    let expected = IndexReads { scans: before.scans + scans, entries: before.entries + entries };
    // The search for null values can take several scans, of other indexes too.
    Ok(!constraint.nulls_equal && index_reads(session, constraint).await? == expected)
}

/// The error that PostgreSQL reports for a key that conflicts with an `existing` one.
fn violation(
    target: &Target,
    constraint: &DeferrableConstraint,
    key: &str,
    existing: &str,
) -> CommitFailure {
    let columns: Vec<_> = constraint.elements.iter().map(|element| &*element.expression).collect();
    let (columns, name) = (columns.join(", "), &constraint.name);
    let (sqlstate, message, cause) = match constraint.is_exclusion {
        true => (
            "23P01",
            "conflicting key value violates exclusion constraint",
            format!("conflicts with existing key ({columns})=({existing})"),
        ),
        false => {
            ("23505", "duplicate key value violates unique constraint", "already exists".to_owned())
        }
    };
    let violation = Violation {
        schema: target.relation.schema.clone(),
        table: target.relation.name.clone(),
        constraint: name.clone(),
        detail: Some(format!("Key ({columns})=({key}) {cause}.")),
    };
    violated(sqlstate, format!("{message} \"{name}\""), violation)
}

fn probe_sql(target: &Target, constraint: &DeferrableConstraint, locations: &[String]) -> String {
    let predicate = format!("({})", constraint.predicate.as_deref().unwrap_or("true"));
    let (mut elements, mut conflicts) = (Vec::new(), Vec::new());
    let (mut key, mut existing) = (Vec::new(), Vec::new());
    let mut is_constrained = predicate.clone();
    // The table cannot have an alias, because an expression may refer to its whole row by name.
    let alias = if target.relation.name == "written" { "written_row" } else { "written" };
    for (number, element) in constraint.elements.iter().enumerate() {
        let (expression, written) = (&element.expression, format!("{alias}.e{number}"));
        elements.push(format!("{expression} as e{number}"));
        for (values, value) in [(&mut key, &written), (&mut existing, expression)] {
            values.push(format!(
                "{value}, case pg_catalog.num_nulls({value}) when 1 then 'null' end"
            ));
        }
        let conflict = element.operator.apply(expression, &written, element.collation.as_deref());
        if constraint.nulls_equal {
            let nulls = format!("pg_catalog.num_nulls({expression}, {written}) = 2");
            conflicts.push(format!("({conflict} or {expression} is null and {nulls})"));
        } else {
            conflicts.push(conflict);
            is_constrained.push_str(&format!(" and pg_catalog.num_nulls({expression}) = 0"));
        }
    }
    let locations = quote::literal(&as_owner::array(locations.iter().map(Some)));
    let parts: [(&str, &str); 9] = [
        ("key", &key.join(", ")),
        ("existing", &existing.join(", ")),
        ("written", alias),
        ("table", &target.table),
        ("locations", &locations),
        ("elements", &elements.join(", ")),
        ("is_constrained", &is_constrained),
        ("predicate", &predicate),
        ("conflicts", &conflicts.join(" and ")),
    ];
    quote::fill(include_str!("sql/probe_index.sql"), &parts)
}

async fn index_reads(session: &Session, constraint: &DeferrableConstraint) -> Result<IndexReads> {
    let index = constraint.index.to_string();
    let sql = quote::fill(include_str!("sql/index_reads.sql"), &[("index", &index)]);
    let rows = session.query(&sql).await?;
    let row = rows.first().context("the query for index statistics returned no row")?;
    Ok(IndexReads { scans: text(row, 0)?.parse()?, entries: text(row, 1)?.parse()? })
}

/// Waits until the other transactions that have written the table have ended, without keeping a lock.
async fn wait_for_writers(session: &Session, target: &Target) -> Result<()> {
    let table = &target.table;
    let sql = format!(
        "savepoint writers; lock table only {table} in share mode; rollback to writers; release writers"
    );
    session.query(&sql).await.map(drop)
}
