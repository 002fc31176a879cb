//! The SQL that finds rows by all their values.
//!
//! Values are compared in their text form, which exists for every type and distinguishes whatever the stream does. An
//! index only narrows the search.

use synapsedb_pg::quote;
use synapsedb_replica::recent::equality::{Equality, equal};

use super::set::ChangeSet;
use crate::plan::Plan;
use crate::plan::column::PlanColumn;
use crate::plan::element::Element;
use crate::plan::shape::ValueSource;

/// A column that identifies rows, and its position among the identifying columns.
type KeyColumn<'p> = (usize, &'p PlanColumn);

/// An identifying column that is part of an index, with its position and the index's equality.
type IndexColumn<'p> = (usize, &'p PlanColumn, Option<&'p Equality>);

/// The condition that `t` is one of the rows with the given values, whose parameter numbers start at `first`.
pub(crate) fn find_one(plan: &Plan, first: usize, source: ValueSource) -> String {
    let value = |position: usize| format!("{}::text", source.value(first + position, "text"));
    let same = key_columns(plan).map(|(position, column)| {
        format!("{} is not distinct from {}", text(column), value(position))
    });
    let same = join(same, " and ").unwrap_or_else(|| "true".to_owned());
    // A statement updates each of several equal rows once.
    let oldest = " order by pg_catalog.age(k.xmin) desc, k.cmin::text::bigint";
    let order = if plan.has_hidden_values() { oldest } else { "" };
    let search = |index: &[IndexColumn<'_>]| {
        let equal = index.iter().map(|column| matches(column, &value(column.0)) + " and ");
        let equal: String = equal.collect();
        format!(
            "(select k.ctid from only {} as k where {equal}{same}{order} limit 1)",
            plan.table()
        )
    };
    let mut indexes = indexes(plan);
    if indexes.len() > 1 {
        // With conditions for all indexes, the planner chooses by its current statistics.
        let all = indexes.concat();
        indexes.insert(0, all);
    }
    // The operator finds no null values.
    let branches = indexes.iter().filter_map(|index| {
        let present =
            index.iter().map(|(position, ..)| format!("{} is not null", value(*position)));
        Some(format!("when {} then {}", join(present, " and ")?, search(index)))
    });
    match join(branches, " ") {
        Some(branches) => format!("t.ctid = case {branches} else {} end", search(&[])),
        None => format!("t.ctid = {}", search(&[])),
    }
}

/// The statement that applies a set, whose arrays are its parameters. It returns the number of missing rows, or fails
/// on a missing row if the table `has_gap`.
pub(crate) fn apply_set(plan: &Plan, set: &ChangeSet, has_gap: bool) -> String {
    let table = plan.table();
    let change = match set.is_update {
        true => {
            let columns = || (2..).zip(plan.columns.iter().filter(|column| column.updatable()));
            let arrays = columns().map(|(number, column)| {
                let element = Element::of(&column.local.type_name).sql();
                format!(", unnest(${number}::{element}[]) as c{number}")
            });
            let assigned = columns().filter(|(_, column)| !plan.is_unassigned(column));
            let assignments = assigned.map(|(number, column)| {
                let value = column.local.value(ValueSource::Many, number);
                format!("{} = {value}", quote::ident(&column.local.name))
            });
            format!(
                "update only {table} as t set {} from (select unnest((table found)) as location{}) as s \
                 where {} and t.ctid = s.location",
                plan.set_list(assignments),
                arrays.collect::<String>(),
                plan.shaped()
            )
        }
        false => format!(
            "delete from only {table} as t using (select unnest((table found)) as location) as s \
             where t.ctid = s.location{}",
            plan.guard()
        ),
    };
    format!(
        include_str!("sql/keyless_set.sql"),
        candidates = candidates(plan),
        change = change,
        rows = set.rows,
        required = if set.is_chained || has_gap { set.rows } else { 0 },
    )
}

/// A query for the key and the location of every row that may be wanted.
fn candidates(plan: &Plan) -> String {
    let key = join(key_columns(plan).map(|(_, column)| text(column)), ", ").unwrap_or_default();
    let scan =
        format!("select array[{key}] as key, k.ctid as location from only {} as k", plan.table());
    let Some(index) = indexes(plan).into_iter().next() else { return scan };
    let list = |part: fn(usize, &IndexColumn<'_>) -> String, separator| {
        join(index.iter().map(|column| part(column.0 + 1, column)), separator).unwrap_or_default()
    };
    let values = list(|at, _| format!("key[{at}] as v{at}"), ", ");
    let equal = list(|at, column| matches(column, &format!("d.v{at}")), " and ");
    let null = list(|at, _| format!("key[{at}] is null"), " or ");
    let any_null = format!("exists (select from wanted where {null})");
    // Different texts can be equal for the index, and then find the same rows.
    format!(
        "select distinct k.* from (select distinct {values} from wanted) as d, \
         lateral ({scan} where {equal} offset 0) as k where not {any_null} union all {scan} where {any_null}"
    )
}

fn key_columns(plan: &Plan) -> impl Iterator<Item = KeyColumn<'_>> {
    plan.columns.iter().filter(|column| column.key).enumerate()
}

/// For each usable index, its leading columns for which the stream has values.
fn indexes(plan: &Plan) -> Vec<Vec<IndexColumn<'_>>> {
    let leading = plan.search_indexes.iter().map(|index| {
        let columns = index.iter().map_while(|(name, equality)| {
            let (position, column) = key_columns(plan).find(|(_, it)| it.local.name == *name)?;
            Some((position, column, equality.as_ref()))
        });
        columns.collect::<Vec<_>>()
    });
    leading.filter(|index| !index.is_empty()).collect()
}

/// The condition that a column of `k` equals a value in text form.
fn matches((_, column, equality): &IndexColumn<'_>, text: &str) -> String {
    let name = format!("k.{}", quote::ident(&column.local.name));
    let value = format!("{text}::{}", column.local.input_type);
    equal(*equality, &name, &value, &column.local.type_name)
}

/// The text form of a column of `k`. The column's own collation might consider different texts equal.
fn text(column: &PlanColumn) -> String {
    format!("{} collate pg_catalog.\"C\"", column.text_in("k"))
}

fn join(parts: impl Iterator<Item = String>, separator: &str) -> Option<String> {
    Some(parts.collect::<Vec<_>>().join(separator)).filter(|joined| !joined.is_empty())
}
