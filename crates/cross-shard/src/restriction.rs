//! Keeps a statement that borrows rows from using only part of a concurrent commit.
//!
//! Under `READ COMMITTED`, the statement takes its snapshot only after the rows are borrowed. If its conditions alone
//! determine its rows, it is restricted to the rows of one cut: the other nodes supply them, and the keys of the local
//! rows are read at the cut too. Other statements are checked afterwards (`concurrent_inserts.sql`).

use synapsedb_core::shard::schema::Table;
use synapsedb_pg::quote;

use crate::expression::{local, remote};
use crate::references::{Access, Reference};
use crate::tokens::{Edit, Tokens};

/// The clauses that can follow WHERE in a query that changes or locks rows.
const CLAUSES: &str = "returning window order limit offset fetch for ;";

/// The mechanism that keeps the borrowed rows consistent with everything else that a statement sees.
#[derive(Debug, PartialEq, Eq)]
pub enum Agreement {
    /// Nothing is needed.
    Implied,
    /// The statement reads other nodes, so its node holds commits from the cut at which it borrows until its snapshot.
    Held,
    /// The statement borrows at a cut, and runs with restrictions.
    Restricted {
        /// The statement.
        text: String,
        /// The expressions that prepare the restrictions, like those of [`crate::Execution::borrowing`].
        selection: String,
    },
    /// The statement fails unless the replicas still have the same rows after it has run.
    Checked,
}

/// A router's information about an execution.
#[derive(Clone, Copy, Default)]
pub struct Circumstances {
    /// The statement reads other nodes.
    pub reads: bool,
    /// The statement names a user's routine, which can read other tables in its snapshot.
    pub calls_routine: bool,
    /// The execution's portal has a name. A later statement would replace its restrictions while it is suspended.
    pub has_portal_name: bool,
}

/// Whether a reference chooses the rows to change or lock. False if its subquery chooses them instead.
pub(crate) fn chooses_rows(reference: &Reference) -> bool {
    matches!(reference.access, Access::Change | Access::Lock)
        && reference.planned.as_ref().is_none_or(|rows| rows.condition != "false")
}

/// Whether the reference's conditions specify the complete primary key, or the position of a cursor.
pub(crate) fn has_one_row(reference: &Reference) -> bool {
    let is_constant = |name: &str| {
        let equality = format!("(t.{} = ", quote::ident(name));
        let mut operands = reference.filters.iter().filter_map(|it| it.sql.strip_prefix(&equality));
        operands
            .any(|it| !it.starts_with("any ") && !it.starts_with("all ") && !it.contains("t.\""))
    };
    reference.is_current_row
        || reference.table.as_ref().is_some_and(|table| table.primary_key().all(is_constant))
}

/// The expressions that record the local rows `t` that satisfy the condition, or else its fallback. The first gives the
/// parameters their types.
pub(crate) fn selection(
    reference: &Reference,
    table: &Table,
    number: usize,
    conditions: &[String; 2],
) -> String {
    let (name, [condition, fallback]) = (&reference.sql, conditions);
    format!(
        ", exists (select from {name} t where false and {}), synapsedb.select_rows({number}, {}, {}, {}, {})",
        local(condition),
        quote::literal(name),
        quote::literal(&key_hash(table, "t")),
        remote(condition),
        remote(fallback)
    )
}

/// The edits that restrict the query of a reference to the selected and the borrowed rows. `None` if the query has no
/// WHERE clause of its own, or if the role may be unable to read the table. Borrowing by a condition also requires that
/// privilege.
pub(crate) fn edits(
    tokens: &Tokens<'_>,
    reference: &Reference,
    number: usize,
) -> Option<Vec<Edit>> {
    let table = reference.table.as_ref().filter(|_| !reference.renames_columns)?;
    let name = tokens.at(reference.location);
    let query = tokens.enclosing(name);
    let is_key_word = |at: &usize, words| {
        tokens.is(*at, words) && !tokens.is(at.wrapping_sub(1), ". as collation")
    };
    tokens.outside(query.start..name).find(|at| is_key_word(at, "select update delete"))?;
    let end = tokens
        .outside(name + 1..query.end)
        .find(|at| is_key_word(at, CLAUSES))
        .unwrap_or(query.end);
    let filter = tokens.outside(name + 1..end).find(|at| is_key_word(at, "where"));
    if reference.is_restricted && reference.filters.is_empty() {
        return None;
    }
    let (restriction, end) = (condition(reference, table, number), tokens.end(end - 1));
    Some(match filter.map(|at| tokens.start(at + 1)) {
        None => vec![(end..end, format!(" where {restriction}"))],
        Some(start) => {
            vec![(start..start, "(".to_owned()), (end..end, format!(") and {restriction}"))]
        }
    })
}

/// Whether a row is borrowed or selected. A version that the statement's snapshot lacks is the successor of such a row,
/// which the server checks again after a lock wait.
fn condition(reference: &Reference, table: &Table, number: usize) -> String {
    let parts: [(&str, &str); 6] = [
        ("number", &number.to_string()),
        ("table", &table.qualified),
        ("row", &reference.qualifier),
        ("key", &quote::ident(&table.key)),
        ("hash", &key_hash(table, &reference.qualifier)),
        ("other_hash", &key_hash(table, "synapsedb_version")),
    ];
    quote::fill(include_str!("restriction.sql").trim_end(), &parts)
}

fn key_hash(table: &Table, alias: &str) -> String {
    let columns =
        Vec::from_iter(table.primary_key().map(|name| format!("{alias}.{}", quote::ident(name))));
    format!(
        "pg_catalog.hashtextextended(row({})::pg_catalog.text collate pg_catalog.\"C\", 0)",
        columns.join(", ")
    )
}
