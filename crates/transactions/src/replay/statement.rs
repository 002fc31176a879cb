//! Generates the statement that writes a batch of changes.
//!
//! Each row of its result has one column per [`Check`] of the table, with the value to verify or null. For an update
//! or a delete there follow the number of the change, the [`StoredVersion`] of the replaced row, and the old values
//! that [`Shape::Delete`] requests.

use std::borrow::Cow;

use anyhow::{Result, bail};
use synapsedb_core::change::Value;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::quote;
use synapsedb_replica::recent::equality;

use super::batch::{RowChange, Shape};
use super::refusal::Refusal;
use super::session::{TextRow, text};
use super::staging::LargeValues;
use super::target::{Check, ForeignKeySide, Target};

const BYTEWISE: &str = "collate pg_catalog.\"C\"";

/// The largest number of rows in a prepared statement. Each number of rows needs a statement of its own.
pub(super) const PREPARED_ROWS_MAX: usize = 8;
/// The maximum size of a prepared statement's values. The client keeps a buffer of that size.
const PREPARED_BYTES_MAX: usize = 64 << 10;

/// How the values of a statement reach the server.
pub(super) enum Values<'a> {
    /// For [`Session::query_table`](super::session::Session::query_table).
    Literals(LargeValues<'a>),
    /// For [`Session::query_prepared`](super::session::Session::query_prepared).
    Parameters(Vec<Option<&'a str>>),
}

/// A statement that writes rows.
pub(super) struct Statement<'a> {
    pub(super) sql: String,
    pub(super) values: Values<'a>,
    /// The number of columns in its result.
    pub(super) width: usize,
}

/// The server's record of the last writer of a row.
#[derive(Clone, Copy, Debug)]
pub struct StoredVersion {
    /// The row's `xmin`, which may be a subtransaction.
    pub(super) xid: u32,
    /// The local number of the writer's replication origin; 0 for none.
    pub origin: u32,
    /// `None` for a row that the open transaction wrote, or that is very old.
    pub commit_time: Option<Timestamp>,
    /// Whether the writer only rewrote the table or reverted orphans, and so hides an earlier writer.
    pub(super) is_rewritten: bool,
}

impl StoredVersion {
    /// The number of columns of [`StoredVersion::sql`].
    pub(super) const WIDTH: usize = 4;

    /// A select list for the version of a row of `table` whose `xmin` is this expression.
    pub(super) fn sql(table: &str, xmin: &str) -> String {
        let parts = [("xmin", xmin), ("table", &quote::literal(table))];
        quote::fill(include_str!("sql/stored_version.sql"), &parts)
    }

    /// Reads these columns, starting at `first`.
    pub(super) fn parse(row: &TextRow, first: usize) -> Result<Self> {
        let commit_us: Option<i64> = row.try_get(first + 2)?.map(str::parse).transpose()?;
        Ok(Self {
            xid: text(row, first)?.parse()?,
            origin: row.try_get(first + 1)?.unwrap_or("0").parse()?,
            commit_time: commit_us.map(Timestamp::from_unix_us),
            is_rewritten: text(row, first + 3)? == "true",
        })
    }
}

impl<'a> Statement<'a> {
    /// Generates the statement for a batch. An update skips a change that gives an identity column another value, which
    /// only an insert can do; the result is `None` if the table has no assignable column. An update does not assign the
    /// `unassigned` places, and skips a change of their values.
    pub(super) fn new(
        target: &Target,
        shape: &Shape,
        rows: &[RowChange<'a>],
        unassigned: &[usize],
        may_prepare: bool,
    ) -> Result<Option<Self>> {
        let guard = target.guard.as_deref();
        let guard = guard.filter(|_| may_prepare && is_worth_preparing(target, shape, rows));
        let mut values = match guard {
            Some(_) => Values::Parameters(Vec::new()),
            None => Values::Literals(LargeValues::default()),
        };
        let mut results: Vec<_> = checked_values(target, shape);
        let mut width = results.len();
        let table = &target.table;
        let shaped = format!(
            "synapsedb.shaped({}::pg_catalog.regclass, {}){}",
            quote::literal(table),
            target.definition.columns_ever,
            guard.unwrap_or_default()
        );
        // If the row was changed while the statement waited for its lock, the second condition fails.
        let same_row = format!("{shaped} and t.ctid = o.location and t.xmin = o.writer");
        let mut sql = match shape {
            Shape::Insert => format!("{} where {shaped}", insert(target, rows, &mut values)?),
            Shape::Update(sent) => {
                let Some((set, same_values)) = assignments(target, sent, unassigned) else {
                    return Ok(None);
                };
                let old = find(target, sent, rows, "for no key update", &mut values)?;
                format!(
                    "update only {table} t set {set} from ({old}) o where {same_row}{same_values}"
                )
            }
            Shape::Delete(_) => {
                let old = find(target, &[], rows, "for update", &mut values)?;
                format!("delete from only {table} t using ({old}) o where {same_row}")
            }
        };
        if *shape != Shape::Insert {
            results.extend(["o.n::text".to_owned(), StoredVersion::sql(table, "o.writer")]);
            width += 1 + StoredVersion::WIDTH;
        }
        if let Shape::Delete(returned) = shape {
            results
                .extend(returned.iter().map(|place| target.text_sql(&target.column(*place).name)));
            width += returned.len();
        }
        if width > 0 {
            sql.push_str(" returning ");
            sql.push_str(&results.join(", "));
        }
        Ok(Some(Self { sql, values, width }))
    }
}

/// Whether planning would cost more than the execution. The search for a row without a key needs a current plan.
fn is_worth_preparing(target: &Target, shape: &Shape, rows: &[RowChange<'_>]) -> bool {
    let values = rows.iter().flat_map(|row| row.old.into_iter().chain(row.new).flatten());
    let size = |value: &Value<'_>| if let Value::Text(text) = value { text.len() } else { 0 };
    rows.len() <= PREPARED_ROWS_MAX
        && (target.key.is_some() || *shape == Shape::Insert)
        && values.map(size).sum::<usize>() <= PREPARED_BYTES_MAX
}

impl<'a> Values<'a> {
    /// Adds a value, and returns the SQL for it, which has no type yet.
    fn push(&mut self, text: Option<&'a str>) -> String {
        match self {
            Self::Literals(large) => large.literal(text.map(Cow::Borrowed)),
            Self::Parameters(parameters) => {
                parameters.push(text);
                format!("${}", parameters.len())
            }
        }
    }
}

fn insert<'a>(target: &Target, rows: &[RowChange<'a>], bound: &mut Values<'a>) -> Result<String> {
    let (mut places, mut names, mut values) = (Vec::new(), Vec::new(), Vec::new());
    for (place, column) in target.columns().filter(|(_, column)| !column.is_generated) {
        places.push(place);
        names.push(quote::ident(&column.name));
        values.push(format!("s.c{place}"));
    }
    for column in target.added_columns() {
        let null = column.is_initially_null.then(|| "null".to_owned());
        let Some(value) = column.missing.as_deref().map(quote::literal).or(null) else { continue };
        names.push(quote::ident(&column.name));
        values.push(format!("{value}::{}", column.type_name));
    }
    let names = if names.is_empty() { String::new() } else { format!("({})", names.join(", ")) };
    let (values, changes) = (values.join(", "), changes(target, &places, rows, bound)?);
    let table = &target.table;
    Ok(format!(
        "insert into {table} as t {names} overriding system value select {values} from {changes}"
    ))
}

/// The SET list, and the conditions that the identity columns and the `unassigned` places keep their values.
fn assignments(target: &Target, sent: &[usize], unassigned: &[usize]) -> Option<(String, String)> {
    let (mut set, mut same_values) = (Vec::new(), String::new());
    for place in sent {
        let column = target.column(*place);
        let name = quote::ident(&column.name);
        match column.is_always_identity {
            true => same_values.push_str(&format!(" and t.{name} = o.c{place}")),
            false if unassigned.contains(place) => same_values.push_str(&format!(
                " and synapsedb.stream_text(t.{name}) {BYTEWISE} \
                 is not distinct from synapsedb.stream_text(o.c{place})"
            )),
            false => set.push(format!("{name} = o.c{place}")),
        }
    }
    if set.is_empty() {
        // The row still needs a new version.
        let assignable =
            target.columns().filter(|(_, it)| !it.is_generated && !it.is_always_identity);
        let (_, column) = assignable
            .min_by_key(|(place, column)| (unassigned.contains(place), column.equal.is_some()))?;
        let name = quote::ident(&column.name);
        set.push(format!("{name} = t.{name}"));
    }
    Some((set.join(", "), same_values))
}

/// A query for the changes, each with the `location` and the `writer` of its row and the old values of the checks.
fn find<'a>(
    target: &Target,
    sent: &[usize],
    rows: &[RowChange<'a>],
    lock: &str,
    bound: &mut Values<'a>,
) -> Result<String> {
    let changes = changes(target, sent, rows, bound)?;
    let old = target.checks.iter().enumerate();
    let old = old.map(|(number, check)| format!(", {} as w{number}", watched(target, *check)));
    let old: String = old.collect();
    let (template, search) = match &target.key {
        Some(key) => (include_str!("sql/find_by_key.sql"), ("same_key", same_key(target, key)?)),
        None => (include_str!("sql/find_by_values.sql"), ("candidates", candidates(target, rows))),
    };
    let parts: [(&str, &str); 5] = [
        ("changes", &changes),
        ("table", &target.table),
        ("old", &old),
        ("lock", lock),
        (search.0, &search.1),
    ];
    Ok(quote::fill(template, &parts))
}

fn same_key(target: &Target, key: &[usize]) -> Result<String> {
    let mut conditions = Vec::new();
    for place in key {
        let column = target.column(*place);
        let Some(equal) = &column.equal else { bail!(Refusal::redefined(&target.table)) };
        let name = format!("t.{}", quote::ident(&column.name));
        conditions.push(equal.apply(
            &name,
            &format!("s.k{place}"),
            column.key_collation.as_deref(),
        ));
    }
    Ok(conditions.join(" and "))
}

/// A query for the values and the location of every row that a change in `s` may replace.
fn candidates(target: &Target, rows: &[RowChange<'_>]) -> String {
    let values =
        target.columns().map(|(_, it)| format!("{} {BYTEWISE}", target.text_sql(&it.name)));
    let (values, table) = (values.collect::<Vec<_>>().join(", "), &target.table);
    let scan =
        format!("select array[{values}]::text[] as key, t.ctid as location from only {table} t");
    // The operator finds no null values.
    let is_present =
        |place: usize| rows.iter().all(|row| row.old.is_some_and(|old| old[place] != Value::Null));
    let (mut wanted, mut equal) = (Vec::new(), Vec::new());
    for (place, by) in target.search_index.iter().take_while(|(place, _)| is_present(*place)) {
        let column = target.column(*place);
        wanted.push(format!("key[{}] as v{place}", place + 1));
        let (name, value) = (
            format!("t.{}", quote::ident(&column.name)),
            format!("d.v{place}::{}", column.input_type),
        );
        equal.push(equality::equal(by.as_ref(), &name, &value, &column.type_name));
    }
    if wanted.is_empty() {
        return scan;
    }
    let (wanted, equal) = (wanted.join(", "), equal.join(" and "));
    format!(
        "select distinct on (t.location) t.* from (select distinct {wanted} from s) d, \
         lateral ({scan} where {equal} offset 0) t"
    )
}

/// The changes as a table `s`. Its columns are the number `n`, the old key as `k0`… or the old row as the array `key`,
/// and the new values of the `sent` places as `c0`…. The first row gives the columns their types.
fn changes<'a>(
    target: &Target,
    sent: &[usize],
    rows: &[RowChange<'a>],
    bound: &mut Values<'a>,
) -> Result<String> {
    let (mut sql, mut names) = ("(values ".to_owned(), "n".to_owned());
    for (number, row) in rows.iter().enumerate() {
        sql.push_str(if number == 0 { "(" } else { ", (" });
        sql.push_str(&number.to_string());
        if let Some(old) = row.old.filter(|_| target.key.is_none()) {
            let values = old.iter().map(|value| literal(target, *value, bound));
            let values = values.collect::<Result<Vec<_>>>()?.join(", ");
            sql.extend([", array[", &values, "]::text[]"]);
            names.push_str(if number == 0 { ", key" } else { "" });
        }
        let key = target.key.as_deref().unwrap_or_default();
        for (prefix, places, values) in [('k', key, row.old), ('c', sent, row.new)] {
            let Some(values) = values else { continue };
            for place in places {
                sql.extend([", ", &literal(target, values[*place], bound)?]);
                if number == 0 {
                    sql.extend(["::", &target.column(*place).type_name]);
                    names.push_str(&format!(", {prefix}{place}"));
                }
            }
        }
        sql.push(')');
    }
    sql.extend([") s (", &names, ")"]);
    Ok(sql)
}

fn literal<'a>(target: &Target, value: Value<'a>, bound: &mut Values<'a>) -> Result<String> {
    let problem = match value {
        Value::Null => return Ok(bound.push(None)),
        Value::Text(text) => match std::str::from_utf8(text) {
            Ok(text) => return Ok(bound.push(Some(text))),
            Err(_) => "is not valid UTF-8",
        },
        Value::Unchanged => "is missing from the changes",
        Value::Binary(_) => "is in binary format",
    };
    bail!(Refusal::Unsupported(format!("a value for table {} {problem}", target.table)))
}

/// For each check, SQL for the value that a written row `t` gives it to verify, or null. `o` has the old values.
fn checked_values(target: &Target, shape: &Shape) -> Vec<String> {
    let value = |(number, check): (usize, &Check)| {
        let (new, old) = (watched(target, *check), format!("o.w{number}"));
        match (check, shape) {
            (Check::Referencing(_), Shape::Insert) => new,
            (Check::Referencing(_), Shape::Update(_)) => format!("nullif({new}, {old})"),
            (Check::Referenced(_), Shape::Update(_)) => format!("nullif({old}, {new})"),
            (Check::Referenced(_), Shape::Delete(_)) => old,
            (Check::Deferrable(_), Shape::Insert) => "t.ctid::text".to_owned(),
            // An earlier version that this transaction wrote may be waiting for its check under the old location.
            (Check::Deferrable(_), Shape::Update(_)) => format!(
                "case when {new} <> {old} or pg_catalog.pg_xact_commit_timestamp(o.writer) is null \
                 then t.ctid::text end"
            ),
            (Check::Referenced(_), Shape::Insert)
            | (Check::Referencing(_) | Check::Deferrable(_), Shape::Delete(_)) => {
                "null::text".to_owned()
            }
        }
    };
    target.checks.iter().enumerate().map(value).collect()
}

/// SQL for the values of the row `t` on which a check depends, as one text.
fn watched(target: &Target, check: Check) -> String {
    let definition = &target.definition;
    match check {
        Check::Referencing(key) => key_literals(target, &definition.foreign_keys[key].child),
        Check::Referenced(key) => key_literals(target, &definition.foreign_keys[key].parent),
        Check::Deferrable(constraint) => {
            let columns = definition.deferrable[constraint].columns.iter();
            let columns: Vec<_> = columns.map(|name| format!("t.{}", quote::ident(name))).collect();
            format!("pg_catalog.format('%s', row({})) {BYTEWISE}", columns.join(", "))
        }
    }
}

/// SQL for the values of a foreign key as a list of untyped literals, or null if one of them is null.
fn key_literals(target: &Target, side: &ForeignKeySide) -> String {
    let names = side.columns.iter().map(|column| format!("t.{}", quote::ident(&column.name)));
    let names = names.collect::<Vec<_>>().join(", ");
    let texts: Vec<_> = side
        .columns
        .iter()
        .map(|column| format!("{} {BYTEWISE}", target.text_sql(&column.name)))
        .collect();
    let texts = texts.join(", ");
    let pattern = vec!["%L"; side.columns.len()].join(", ");
    format!(
        "case pg_catalog.num_nulls({names}) when 0 then pg_catalog.format('{pattern}', {texts}) {BYTEWISE} end"
    )
}
