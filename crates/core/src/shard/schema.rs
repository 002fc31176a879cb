//! The partially stored tables of a database, and the objects through which a statement can reach them.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::key::KeyType;
use super::placement::Placements;

/// Objects are known by their unqualified names.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Schema {
    /// Where the tables are stored.
    pub placements: Placements,
    /// The tables; `None` if several relations have the name.
    pub tables: BTreeMap<String, Option<Table>>,
    /// The queries of the views that read the tables.
    pub views: BTreeMap<String, String>,
    /// The other objects that depend on the tables.
    pub dependents: BTreeMap<String, Vec<(Use, Need)>>,
    /// The server's digests of the tables, views and other dependents.
    pub digests: BTreeMap<String, i64>,
    /// For the objects with [`Need::Local`], the key types of the tables that they can reach.
    pub key_types: BTreeMap<String, Vec<KeyType>>,
    /// The sequences that alone keep a column unique, and their tables.
    pub serials: Vec<String>,
    /// Whether the server rejects unplanned reads. A 0.3.0 server does not, and does not report the following fields.
    #[serde(default)]
    pub is_guarded: bool,
    /// The fully stored tables that reference a partially stored table.
    #[serde(default)]
    pub children: Vec<String>,
    /// The aggregate functions.
    #[serde(default)]
    pub aggregates: Vec<String>,
    /// The operators and built-in functions whose names can denote user code that other nodes must not run.
    #[serde(default)]
    pub overloaded: Vec<String>,
    /// The dependents that may run `COPY table TO`; `None` if the server lacks `check_export()` and `check_rebuild()`.
    #[serde(default)]
    pub exporters: Option<BTreeMap<String, Vec<Use>>>,
}

impl Schema {
    /// Whether this use of an object may run `COPY table TO`, which the server's guard does not see.
    pub fn may_export(&self, name: &str, used: Use) -> bool {
        self.exporters.as_ref().and_then(|all| all.get(name)).is_some_and(|it| it.contains(&used))
    }

    /// The types in which a statement with these identifiers uses `synapsedb.shard_key`.
    pub fn key_types_of(&self, names: &[String]) -> Vec<KeyType> {
        names.iter().filter_map(|name| self.key_types.get(name)).flatten().copied().collect()
    }
}

/// A partially stored table.
#[derive(Clone, Debug, Deserialize)]
pub struct Table {
    /// The table's name in [`Placements`].
    pub qualified: String,
    /// The column of the shard key.
    pub key: String,
    /// The type of that column.
    pub r#type: KeyType,
    /// All columns, in order.
    pub columns: Vec<Column>,
    /// For each unique index, the columns in which a conflicting row equals the values of an `INSERT`.
    #[serde(default)]
    pub unique: Vec<Vec<String>>,
}

impl Table {
    /// The column with this name.
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// The names of the columns of the primary key.
    pub fn primary_key(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().filter(|column| column.is_primary).map(|column| column.name.as_str())
    }
}

/// A column of a table.
#[derive(Clone, Debug, Deserialize)]
pub struct Column {
    /// The column's name.
    pub name: String,
    /// Whether the column is generated.
    pub is_generated: bool,
    /// Whether the column is part of the primary key.
    pub is_primary: bool,
    /// The column's type as SQL, if that is built in or an enumeration.
    pub r#type: Option<String>,
    /// Whether `GROUP BY` may be unable to compare its values.
    #[serde(default)]
    pub lacks_equality: bool,
}

/// How a statement uses an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Use {
    /// The statement names a relation.
    Read,
    /// The statement writes to a relation.
    Write,
    /// The statement calls a routine.
    Call,
}

/// The requirement that follows from a statement's use of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Need {
    /// Triggers borrow the rows that reference the written ones.
    Children,
    /// The node must store the shards of the statement's keys.
    Local,
    /// The result could be incomplete.
    Refused,
}
