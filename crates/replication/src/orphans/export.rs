//! Writes a discarded orphan as SQL that an operator can review and run.

use anyhow::Result;
use synapsedb_core::change::{Change, Relation, ReplicaIdentity, Value};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;

use crate::ddl::{self, Ddl};
use crate::recent::old_values;
use crate::terms::changes::ChangeReader;

/// The size at which a part of the SQL text is complete.
const PART_BYTES: usize = 256 << 10;

/// The next part of the current transaction, and the number of changes in it; `None` after the last part.
///
/// # Errors
/// The spool cannot be read.
pub(super) async fn next_part(reader: &mut ChangeReader) -> Result<Option<(String, i64)>> {
    let (mut text, mut changes) = (String::new(), 0);
    while text.len() < PART_BYTES
        && let Some(raw) = reader.next_message().await?
    {
        let statement = match pgoutput::decode(&raw)? {
            Message::Change(change) => change_sql(reader, &change)?,
            Message::LogicalMessage { prefix: ddl::PREFIX, content, .. } => {
                let Ddl { query, search_path, .. } = Ddl::parse(content)?;
                let path = quote::literal(&search_path);
                // The statement may end in a comment.
                format!("select pg_catalog.set_config('search_path', {path}, true);\n{query}\n")
            }
            _ => continue,
        };
        text.push_str(&statement);
        text.push_str(";\n");
        changes += 1;
    }
    Ok((changes > 0).then_some((text, changes)))
}

fn change_sql(reader: &mut ChangeReader, change: &Change<'_>) -> Result<String> {
    let relation = reader.relation(change.relation())?;
    let table = quote::qualified(&relation.schema, &relation.name);
    Ok(match change {
        Change::Insert { new, .. } if new.is_empty() => {
            format!("insert into {table} default values")
        }
        Change::Insert { new, .. } => {
            let (names, values): (Vec<_>, Vec<_>) = present(&relation, new).unzip();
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
            let set =
                present(&relation, &assigned).map(|(name, value)| format!("{name} = {value}"));
            let filter = filter(&table, &relation, old.as_ref().map_or(new.as_slice(), old_values));
            format!("update only {table} set {} where {filter}", set.collect::<Vec<_>>().join(", "))
        }
        Change::Delete { old, .. } => {
            format!("delete from only {table} where {}", filter(&table, &relation, old_values(old)))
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

/// The quoted names and the literals of the values that the row contains.
fn present(relation: &Relation, row: &[Value<'_>]) -> impl Iterator<Item = (String, String)> {
    let columns = relation.columns.iter().zip(row);
    columns.filter_map(|(column, value)| Some((quote::ident(&column.name), literal(value)?)))
}

fn literal(value: &Value<'_>) -> Option<String> {
    match value {
        Value::Null => Some("NULL".to_owned()),
        Value::Unchanged => None,
        Value::Text(text) | Value::Binary(text) => {
            Some(quote::literal(&String::from_utf8_lossy(text)))
        }
    }
}

/// The condition for one row. Whole rows are compared as text, since not every type has an equality operator.
fn filter(table: &str, relation: &Relation, row: &[Value<'_>]) -> String {
    let is_full = relation.identity == ReplicaIdentity::Full;
    let key = relation.columns.iter().zip(row).filter(|(column, _)| column.in_key);
    let conditions = key.filter_map(|(column, value)| {
        let (name, literal) = (quote::ident(&column.name), literal(value)?);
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
