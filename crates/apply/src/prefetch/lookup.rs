//! Builds the statements that look up keys in the indexes of a table.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use serde::Deserialize;
use synapsedb_core::change::Relation;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::ThisNode;
use tokio_postgres::types::{Kind, Type};

/// A statement that takes one array for each key column of an index.
#[derive(Default)]
pub(super) struct Lookup {
    pub(super) sql: String,
    /// The types of the arrays. They are passed by OID, so no cast or domain is involved.
    pub(super) types: Vec<Type>,
    /// The positions of the key columns in the origin's tuples.
    pub(super) columns: Vec<usize>,
    /// Set when the statement has failed, so that the table is described again.
    pub(super) has_failed: AtomicBool,
}

/// A key column as `synapsedb.prefetch_indexes()` describes it.
#[derive(Deserialize)]
struct KeyColumn {
    name: String,
    array_type: u32,
    /// The column's enum type, or the enum on which its domain is based, as SQL.
    enum_type: Option<String>,
    /// The index's collation, as SQL.
    collation: Option<String>,
}

/// The lookups for a table of the origin. The first one also reads the row and its commit timestamp.
pub(super) async fn describe(node: &ThisNode, relation: &Relation) -> Result<Vec<Arc<Lookup>>> {
    let table = quote::qualified(&relation.schema, &relation.name);
    let client = node.shared_sql().await?;
    let rows = client.query_again(include_str!("sql/indexes.sql"), &[&table]).await?;
    let Some(row) = rows.first() else { return Ok(Vec::new()) };
    let indexes: Vec<Vec<KeyColumn>> = serde_json::from_str(row.get(0))?;
    let position =
        |key: &KeyColumn| relation.columns.iter().position(|column| column.name == key.name);
    let array_type =
        |key: &KeyColumn| Type::new(String::new(), key.array_type, Kind::Simple, String::new());
    let mut lookups = Vec::new();
    for key in indexes {
        if let Some(columns) = key.iter().map(position).collect::<Option<Vec<_>>>() {
            let sql = statement(&table, row.get(1), &key, lookups.is_empty());
            let types = key.iter().map(array_type).collect();
            lookups.push(Arc::new(Lookup { sql, types, columns, ..Lookup::default() }));
        }
    }
    Ok(lookups)
}

fn statement(table: &str, guard: &str, key: &[KeyColumn], reads_row: bool) -> String {
    let (mut arrays, mut names, mut conditions) = (Vec::new(), Vec::new(), Vec::new());
    for (number, column) in (1..).zip(key) {
        arrays.push(format!("pg_catalog.unnest(${number})"));
        names.push(format!("v{number}"));
        // A domain over an enum has no equality operator of its own.
        let cast = column.enum_type.as_ref().map(|name| format!("::{name}")).unwrap_or_default();
        let collate = column.collation.as_ref().map(|name| format!(" collate {name}"));
        let (name, collate) = (quote::ident(&column.name), collate.unwrap_or_default());
        conditions.push(format!("t.{name}{cast} operator(pg_catalog.=) k.v{number}{collate}"));
    }
    quote::fill(
        include_str!("sql/lookup.sql"),
        &[
            ("table", table),
            ("arrays", &arrays.join(", ")),
            ("names", &names.join(", ")),
            ("conditions", &conditions.join(" and ")),
            ("value", if reads_row { "pg_catalog.pg_xact_commit_timestamp(t.xmin)" } else { "1" }),
            ("guard", &quote::literal(guard)),
        ],
    )
}
