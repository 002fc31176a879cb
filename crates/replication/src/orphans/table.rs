//! A local table, and the SQL that finds its rows by key.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_core::change::{Relation, ReplicaIdentity};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::terms::rows::{Key, RowSet};
use synapsedb_replica::this_node::ThisNode;
use synapsedb_transactions::replay::staging::{self, literal};
use tokio_postgres::types::ToSql;

/// The table metadata needed for a revert.
#[derive(Debug, Deserialize)]
pub(super) struct Table {
    pub(super) schema: String,
    pub(super) name: String,
    has_identity_index: bool,
    pub(super) has_policy: bool,
    /// Whether the table's checks and generated columns can evaluate differently than they did for a row's writer.
    depends_on_session: bool,
    /// Whether a domain can reject a stored value, such as a null, so that a whole row cannot serve as a search key.
    has_skippable_domains: bool,
    columns: Vec<Column>,
    #[serde(skip)]
    places: HashMap<String, usize>,
}

/// A column of a table.
#[derive(Debug, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    type_name: String,
    /// An indexable equality condition on this column of the rows `t` and `k`. If `None`, values are compared as text.
    equal: Option<String>,
    in_primary_key: bool,
    is_generated: bool,
    is_virtual: bool,
}

impl Column {
    /// SQL for the literal as the server itself prints it.
    fn normalized(&self, literal: &str) -> String {
        format!("pg_catalog.format('%L', {literal}::{})", self.type_name)
    }
}

impl Table {
    /// The table with this OID, if it exists.
    pub(super) async fn by_oid(client: &Client, oid: u32) -> Result<Option<Self>> {
        Self::load(client, Some(oid), "", "").await
    }

    /// The table with this name, if it exists.
    pub(super) async fn by_name(client: &Client, schema: &str, name: &str) -> Result<Option<Self>> {
        Self::load(client, None, schema, name).await
    }

    async fn load(
        client: &Client,
        oid: Option<u32>,
        schema: &str,
        name: &str,
    ) -> Result<Option<Self>> {
        let row = client.query_opt(include_str!("sql/table.sql"), &[&oid, &schema, &name]).await?;
        let Some(row) = row else { return Ok(None) };
        let mut table: Self = serde_json::from_str(row.get(0))?;
        let names = table.columns.iter().map(|column| column.name.clone());
        table.places = names.zip(0..).collect();
        Ok(Some(table))
    }

    /// The quoted and qualified name.
    pub(super) fn quoted(&self) -> String {
        quote::qualified(&self.schema, &self.name)
    }

    /// The column with this name.
    pub(super) fn column(&self, name: &str) -> Result<&Column> {
        let missing = || format!("column \"{name}\" of table {} does not exist", self.quoted());
        Ok(&self.columns[*self.places.get(name).with_context(missing)?])
    }

    /// The names of the columns that [`Table::insert`] needs.
    pub(super) fn copied_columns(&self) -> Vec<String> {
        let is_copied = |column: &&Column| {
            !column.is_generated || self.depends_on_session && !column.is_virtual
        };
        self.columns.iter().filter(is_copied).map(|column| column.name.clone()).collect()
    }

    /// Inserts rows of another node, each a list of literals. A single row can be given as `$1`, which stands for the
    /// result of the expression in `staged`. The caller must hold an exclusive lock, and end the transaction with
    /// [`commit`].
    pub(super) async fn insert(
        &self,
        client: &Client,
        rows: &[String],
        staged: &[String],
    ) -> Result<()> {
        let quoted = self.quoted();
        let sql = insert(&quoted, &self.copied_columns(), rows);
        if !self.depends_on_session {
            return execute(client, staging::statement(&quoted, &sql, staged)).await;
        }
        let statement = match staged.first().zip(sql.strip_suffix("$1)")) {
            Some((row, start)) => format!("{} || {row} || ')'", quote::literal(start)),
            None => quote::literal(&sql),
        };
        let name = quote::literal(&quoted);
        let call = format!(
            "select synapsedb.move_rows({name}, {statement}, synapsedb.table_search_path({name}))"
        );
        Ok(client.batch_execute(&call).await?)
    }

    /// The names of the columns that are not generated.
    fn stored_columns(&self) -> Vec<String> {
        let stored = self.columns.iter().filter(|column| !column.is_generated);
        stored.map(|column| column.name.clone()).collect()
    }

    /// Whether the names are all of the table's columns, in order. Only PostgreSQL 18 and later publish generated
    /// columns.
    pub(super) fn has_columns<'n>(&self, names: impl Iterator<Item = &'n String>) -> bool {
        let is_generated = |name: &str| self.column(name).is_ok_and(|column| column.is_generated);
        names.filter(|name| !is_generated(name)).cloned().eq(self.stored_columns())
    }

    /// The columns by which the rows in changes of `relation` are found here. Where the changes contain whole rows,
    /// the primary key is used if there is one.
    pub(super) fn key_columns(&self, relation: &Relation) -> Vec<String> {
        let key: Vec<_> = self.columns.iter().filter(|column| column.in_primary_key).collect();
        let is_usable = !key.is_empty() && key.iter().all(|column| !column.is_generated);
        match relation.identity == ReplicaIdentity::Full && is_usable {
            true => key.iter().map(|column| column.name.clone()).collect(),
            false => RowSet::identity(relation),
        }
    }

    /// Whether `columns` still identify the rows as they did in `relation`, despite any DDL since.
    pub(super) fn is_identified_by(&self, relation: &Relation, columns: &[String]) -> bool {
        let is_current = |name: &String| {
            self.column(name).is_ok_and(|column| {
                column.in_primary_key || self.has_identity_index || !self.has_primary_key()
            })
        };
        (&self.schema, &self.name) == (&relation.schema, &relation.name)
            && columns.iter().all(is_current)
            && (self.has_primary_key()
                || self.has_identity_index
                || !self.has_skippable_domains && self.has_columns(columns.iter()))
    }

    /// Whether the table has a primary key that the replication stream contains.
    pub(super) fn has_primary_key(&self) -> bool {
        let mut key = self.columns.iter().filter(|column| column.in_primary_key).peekable();
        key.peek().is_some() && key.all(|column| !column.is_generated)
    }

    /// SQL that is true for the rows `t` that have one of `keys`.
    pub(super) fn has_key_in(&self, columns: &[String], keys: &[Key]) -> Result<String> {
        let columns: Vec<_> =
            columns.iter().map(|name| self.column(name)).collect::<Result<_>>()?;
        let has_operators = columns.iter().all(|column| column.equal.is_some());
        let row = |key: &Key| {
            let values = columns.iter().zip(key).map(|(column, value)| match has_operators {
                true => format!("{}::{}", literal(value.as_deref()), column.type_name),
                false => column.normalized(&literal(value.as_deref())),
            });
            let values = values.collect::<Vec<_>>().join(", ");
            if has_operators { format!("({values})") } else { format!("(array[{values}])") }
        };
        let rows = keys.iter().map(row).collect::<Vec<_>>().join(", ");
        if !has_operators {
            let names = columns.iter().map(|column| column.name.as_str());
            return Ok(format!("{} in (values {rows})", literals_of(names)));
        }
        let equal: Vec<_> = columns.iter().filter_map(|column| column.equal.as_deref()).collect();
        let names: Vec<_> = columns.iter().map(|column| quote::ident(&column.name)).collect();
        let (equal, names) = (equal.join(" and "), names.join(", "));
        Ok(format!("exists (select from (values {rows}) k ({names}) where {equal})"))
    }
}

/// SQL for a column of the row `t`, printed as a literal by the type's output function.
fn literal_of(column: &str) -> String {
    format!("pg_catalog.format('%L', t.{})", quote::ident(column))
}

/// SQL for an array of such literals.
pub(super) fn literals_of<'n>(columns: impl Iterator<Item = &'n str>) -> String {
    format!("array[{}]::text[]", columns.map(literal_of).collect::<Vec<_>>().join(", "))
}

/// An INSERT of `rows`, each a list of literals, under the alias `t`.
fn insert(table: &str, columns: &[String], rows: &[String]) -> String {
    if columns.is_empty() {
        let count = rows.len();
        return format!(
            "insert into {table} as t select from pg_catalog.generate_series(1, {count})"
        );
    }
    let names = columns.iter().map(|name| quote::ident(name)).collect::<Vec<_>>().join(", ");
    let rows = rows.join("), (");
    format!("insert into {table} as t ({names}) overriding system value values ({rows})")
}

/// Opens a session in which triggers and foreign keys are disabled, as in an apply worker.
pub(super) async fn connect(node: &ThisNode, purpose: &str) -> Result<Client> {
    let settings = [("session_replication_role", "replica"), ("lock_timeout", "5s")];
    Ok(node.sql_with(purpose, &settings).await?)
}

/// Runs a statement that returns no rows. The transaction must end with [`commit`].
pub(super) async fn execute(client: &Client, statement: OwnerStatement) -> Result<()> {
    let sql = statement.deferred().count();
    Ok(client.batch_execute(&sql).await?)
}

/// Runs the owners' deferred triggers, and then `last` with its parameters, and commits.
pub(super) async fn commit(
    client: &Client,
    last: &str,
    parameters: &[&(dyn ToSql + Sync)],
) -> Result<()> {
    // An owner's code that fails may have replaced a prepared statement.
    client.batch_execute(as_owner::FINISH).await.inspect_err(|_| client.forget_prepared())?;
    client.query(last, parameters).await?;
    Ok(client.batch_execute("commit").await?)
}
