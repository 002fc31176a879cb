//! Matches the columns of an origin's relation with the local columns of the same names, which may have been added or
//! dropped since.

use serde::Deserialize;
use synapsedb_pg::quote;
use synapsedb_replica::placement::filter::LocalShards;
use synapsedb_replica::recent::equality::Equality;
use synapsedb_replica::recent::keys;

use super::generated::GeneratedColumn;
use super::shape::ValueSource;

/// The leading columns of an index, each with the equality by which the index compares the column.
pub(crate) type SearchIndex = Vec<(String, Option<Equality>)>;

/// A column of the local table.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalColumn {
    pub(crate) name: String,
    /// The type with its modifier, as SQL.
    pub(crate) type_name: String,
    /// The target of a cast from text (`synapsedb.input_type()`). A string type has no length limit here.
    pub(crate) input_type: String,
    /// Whether the type is an enum or a domain that has no user code now, but whose owner can attach user code.
    pub(crate) has_guarded_type: bool,
    /// `GENERATED ALWAYS AS IDENTITY`: cannot be updated.
    pub(crate) always_identity: bool,
    /// `GENERATED ALWAYS AS (…) STORED`: computed here.
    pub(crate) generated: bool,
    pub(crate) in_primary_key: bool,
    /// The equality by which the primary key compares the column.
    pub(crate) equality: Option<Equality>,
    /// Whether statements on the column's table run with the writer's settings.
    pub(crate) uses_settings: bool,
    /// The column's value, as text, in rows that predate the column.
    pub(crate) missing: Option<String>,
    /// Whether the column is null in the rows that predate it, although it may have a default by now.
    pub(crate) is_initially_null: bool,
}

impl LocalColumn {
    /// Whether user code may run if the origin lacks this column. Its default is such code, and so is a literal of a
    /// guarded type, which the server converts before it runs the guard.
    pub(super) fn is_filled_by_user_code(&self) -> bool {
        !self.generated && (self.missing.is_none() || self.has_guarded_type)
    }

    /// SQL for the value with this number.
    pub(crate) fn value(&self, source: ValueSource, number: usize) -> String {
        match source {
            // The server would run the checks of a parameter's domain before it repeats the statement's guard.
            ValueSource::Statement if self.has_guarded_type => {
                format!("${number}::text::{}", self.input_type)
            }
            _ => source.value(number, &self.input_type),
        }
    }
}

/// The definition of the local table.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalTable {
    pub(crate) columns: Vec<LocalColumn>,
    /// The number of columns, including dropped columns.
    pub(crate) total_columns: i16,
    /// Recently dropped columns. Their values are ignored, because the origin will drop the columns too.
    pub(crate) dropped: Vec<String>,
    /// Whether the table has a unique or exclusion index other than the primary key.
    pub(crate) has_other_constraints: bool,
    /// Whether a user's trigger or rule fires for replicated changes.
    pub(crate) has_triggers: bool,
    /// Whether the primary key is `DEFERRABLE`, so that two rows can temporarily have the same key.
    pub(crate) key_is_deferrable: bool,
    pub(crate) is_partitioned: bool,
    /// Without a primary key: the columns of the indexes that can find its rows, the most selective index first.
    pub(crate) search_indexes: Vec<SearchIndex>,
    pub(crate) access: Access,
    /// The shards that this node stores, if the table is only partially stored here.
    pub(crate) shards: Option<LocalShards>,
    pub(crate) expressions: Expressions,
}

/// The conditions that a table's expressions need in order to have the same results as on the origin.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Expressions {
    /// Whether the expressions can depend on the writer's settings.
    pub(crate) uses_settings: bool,
    /// Whether a check can reject a row that the origin has accepted.
    pub(crate) has_skippable_checks: bool,
    /// The generated columns that can get another value from the same inputs.
    pub(crate) generated: Vec<GeneratedColumn>,
}

/// The role whose privileges are used for statements on a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Access {
    /// The table has no user code. Statements run as the agent, and fail unless the table still has this signature.
    Guarded(String),
    /// Statements run as the table's owner.
    #[default]
    Owner,
}

impl LocalTable {
    /// Describes the table as it is after `synapsedb.skip_checks()`.
    pub(crate) fn skip_checks(&mut self) {
        self.access = Access::Owner;
        if !self.expressions.generated.is_empty() {
            self.columns.iter_mut().for_each(|column| column.always_identity = false);
        }
    }

    /// The same table without its primary key. The key's index is still used to find rows.
    pub(super) fn without_key(&self) -> Self {
        let key = self.columns.iter().filter(|column| column.in_primary_key);
        let search_indexes =
            vec![key.map(|column| (column.name.clone(), column.equality.clone())).collect()];
        let mut without = Self { key_is_deferrable: false, search_indexes, ..self.clone() };
        without.columns.iter_mut().for_each(|column| column.in_primary_key = false);
        without
    }
}

/// One column of the origin's relation, matched by name with the local one.
pub(crate) struct PlanColumn {
    pub(crate) local: LocalColumn,
    /// Whether the column is part of the key that identifies a row.
    pub(crate) key: bool,
    /// Whether the column was dropped on this node.
    pub(crate) dropped: bool,
}

impl PlanColumn {
    /// A column that was dropped on this node.
    pub(crate) fn dropped(name: &str) -> Self {
        let local = LocalColumn { name: name.to_owned(), ..LocalColumn::default() };
        Self { local, key: false, dropped: true }
    }

    /// SQL for the column's value in the row `t`, in the text form that the stream uses.
    pub(crate) fn text_sql(&self) -> String {
        if self.dropped { "null::text".to_owned() } else { self.text_in("t") }
    }

    /// Like [`Self::text_sql`], for the row with this alias. The column must not have been dropped.
    pub(super) fn text_in(&self, row: &str) -> String {
        let LocalColumn { name, type_name, uses_settings, .. } = &self.local;
        let has_one_text =
            matches!(type_name.as_str(), "text" | "integer" | "bigint" | "uuid" | "boolean");
        match *uses_settings && !has_one_text {
            true => format!("synapsedb.stream_text({row}.{})", quote::ident(name)),
            false => keys::text_sql(row, name),
        }
    }

    /// Whether an insert can set the column.
    pub(crate) fn insertable(&self) -> bool {
        !self.local.generated && !self.dropped
    }

    /// Whether an update can set the column.
    pub(crate) fn updatable(&self) -> bool {
        self.insertable() && !self.local.always_identity
    }

    /// Whether the column is a parameter of an update, which either assigns or compares it.
    pub(super) fn is_update_parameter(&self) -> bool {
        self.updatable() || self.compared()
    }

    /// Whether an update must check that the value is unchanged: it cannot be assigned, and is not part of the key.
    pub(super) fn compared(&self) -> bool {
        self.insertable() && self.local.always_identity && !self.key
    }
}
