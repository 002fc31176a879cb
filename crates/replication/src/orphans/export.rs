//! Writes a discarded orphan as SQL that an operator can review and run.

use anyhow::Result;
use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::change::{Change, Relation, ReplicaIdentity, Value};
use synapsedb_ddl::{self as ddl, Ddl};
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;
use synapsedb_replica::recent::old_values;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_transactions::replay::staging::{self, LargeValues};

/// The size at which a part of the SQL text is complete.
const PART_BYTES: usize = 256 << 10;

/// Consecutive statements of an orphan.
pub(super) struct Part {
    pub(super) text: String,
    /// An SQL expression for a final statement whose large values are staged in the server.
    pub(super) last: Option<String>,
    /// The number of changes.
    pub(super) changes: i64,
}

/// The next part of the current transaction; `None` after the last part.
///
/// # Errors
/// The spool cannot be read, or the server reports an error.
pub(super) async fn next_part(client: &Client, reader: &mut ChangeReader) -> Result<Option<Part>> {
    let (mut text, mut changes) = (String::new(), 0);
    while text.len() < PART_BYTES
        && let Some(raw) = reader.next_message().await?
    {
        let mut large = LargeValues::default();
        let statement = match pgoutput::decode(&raw)? {
            Message::Change(change) => change_sql(reader, &change, &mut large)?,
            Message::LogicalMessage { prefix: ddl::PREFIX, content, .. } => {
                let Ddl { query, search_path, .. } = Ddl::parse(content)?;
                let path = quote::literal(&search_path);
                // The statement may end in a comment.
                format!("select pg_catalog.set_config('search_path', {path}, true);\n{query}\n")
            }
            _ => continue,
        };
        let statement = client.portable_sql(statement);
        changes += 1;
        let staged = large.stage(client).await?;
        if !staged.is_empty() {
            let last = as_owner::bind(&format!("{statement};\n"), &staging::arguments(&staged));
            return Ok(Some(Part { text, last: Some(last), changes }));
        }
        text.push_str(&statement);
        text.push_str(";\n");
    }
    Ok((changes > 0).then_some(Part { text, last: None, changes }))
}

fn change_sql<'a>(
    reader: &mut ChangeReader,
    change: &Change<'a>,
    large: &mut LargeValues<'a>,
) -> Result<String> {
    let relation = reader.relation(change.relation())?;
    let table = quote::qualified(&relation.schema, &relation.name);
    Ok(match change {
        Change::Insert { new, .. } if new.is_empty() => {
            format!("insert into {table} default values")
        }
        Change::Insert { new, .. } => {
            let (names, values): (Vec<_>, Vec<_>) =
                present(&relation, new, large).into_iter().unzip();
            let (names, values) = (names.join(", "), values.join(", "));
            format!("insert into {table} ({names}) overriding system value values ({values})")
        }
        Change::Update { old, new, .. } => {
            // An unchanged key is omitted, because an identity column cannot be assigned.
            let is_assigned =
                |(place, value): (usize, &Value<'_>)| match old.as_ref().map(old_values) {
                    _ if !relation.columns[place].in_key => true,
                    before => before.is_some_and(|before| before.get(place) != Some(value)),
                };
            let mut assigned = new.clone();
            if new.iter().enumerate().any(is_assigned) {
                let omitted = new.iter().enumerate().filter(|column| !is_assigned(*column));
                omitted.for_each(|(place, _)| assigned[place] = Value::Unchanged);
            }
            let set = present(&relation, &assigned, large)
                .into_iter()
                .map(|(name, value)| format!("{name} = {value}"));
            let key = old.as_ref().map_or(new.as_slice(), old_values);
            let filter = filter(&table, &relation, key, large);
            format!("update only {table} set {} where {filter}", set.collect::<Vec<_>>().join(", "))
        }
        Change::Delete { old, .. } => {
            let filter = filter(&table, &relation, old_values(old), large);
            format!("delete from only {table} where {filter}")
        }
        Change::Truncate { relations, .. } => {
            let mut names = Vec::new();
            for id in relations {
                let relation = reader.relation(*id)?;
                names.push(format!("only {}", quote::qualified(&relation.schema, &relation.name)));
            }
            format!("truncate {}", names.join(", "))
        }
    })
}

/// The quoted column names and the literals of the values that the row contains.
fn present<'a>(
    relation: &Relation,
    row: &[Value<'a>],
    large: &mut LargeValues<'a>,
) -> Vec<(String, String)> {
    let columns = relation.columns.iter().zip(row);
    columns
        .filter_map(|(column, value)| Some((quote::ident(&column.name), literal(*value, large)?)))
        .collect()
}

fn literal<'a>(value: Value<'a>, large: &mut LargeValues<'a>) -> Option<String> {
    match value {
        Value::Null => Some("NULL".to_owned()),
        Value::Unchanged => None,
        Value::Text(text) | Value::Binary(text) => {
            Some(large.literal(Some(String::from_utf8_lossy(text))))
        }
    }
}

/// The condition for one row. Whole rows are compared as text, since not every type has an equality operator.
fn filter<'a>(
    table: &str,
    relation: &Relation,
    row: &[Value<'a>],
    large: &mut LargeValues<'a>,
) -> String {
    let is_full = relation.identity == ReplicaIdentity::Full;
    let key = relation.columns.iter().zip(row).filter(|(column, _)| column.in_key);
    let conditions = key.filter_map(|(column, value)| {
        let (name, literal) = (quote::ident(&column.name), literal(*value, large)?);
        Some(match (value, is_full) {
            (Value::Null, _) => format!("{name} is null"),
            (_, true) => {
                format!("{name} is distinct from null and format('%s', {name}) = {literal}")
            }
            (_, false) => format!("{name} = {literal}"),
        })
    });
    let conditions =
        conditions.reduce(|all, one| all + " and " + &one).unwrap_or("true".to_owned());
    match is_full {
        true => format!("ctid = (select ctid from only {table} where {conditions} limit 1)"),
        false => conditions,
    }
}
