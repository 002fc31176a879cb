//! A local table, matched by column names with the relation that a transaction's changes describe.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;
use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::change::{Relation, ReplicaIdentity};
use synapsedb_pg::quote;
use synapsedb_replica::placement::filter::{LocalShards, RowFilter};
use synapsedb_replica::queries;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::equality::Equality;
use synapsedb_replica::recent::keys::{self, LocalKeys, RowKeys};
use synapsedb_replica::writer_settings::WriterSettings;
use tokio_postgres::types::Type;

use super::refusal::Refusal;
use super::session::{Access, Session};

/// See the [module](self). A *place* is the position of a column in the relation's tuples.
pub(super) struct Target {
    pub(super) relation: Relation,
    /// Quoted and qualified.
    pub(super) table: String,
    pub(super) definition: Definition,
    /// See [`signatures`]. It was read before the definition.
    pub(super) signature: String,
    /// For each place, the position in [`Definition::columns`].
    positions: Vec<usize>,
    /// The local columns that the relation lacks, other than generated columns.
    added: Vec<usize>,
    /// The places of the key; `None` if rows are identified by all their values.
    pub(super) key: Option<Vec<usize>>,
    /// Without a key, the places and operators of an index that narrows the search, if any.
    pub(super) search_index: Vec<(usize, Option<Equality>)>,
    pub(super) local_keys: LocalKeys,
    /// Computes the digests by which the conflict history knows the rows.
    pub(super) row_keys: Option<RowKeys>,
    /// The checks that must run after the rows are written.
    pub(super) checks: Vec<Check>,
    /// The condition that prepared statements on the table need; `None` if the table cannot have such statements.
    pub(super) guard: Option<String>,
    /// Present if the table is partially stored.
    pub(super) filter: Option<Arc<RowFilter>>,
}

/// The result of `target.sql`.
#[derive(PartialEq, Deserialize)]
pub(super) struct Definition {
    /// Includes dropped columns.
    pub(super) columns_ever: i16,
    /// `None` if the table has user code.
    plain_signature: Option<String>,
    /// Whether the table's columns contain domains, at any depth.
    pub(super) has_domains: bool,
    /// Whether the table's expressions can depend on the [`WriterSettings`].
    pub(super) uses_writer_settings: bool,
    /// The generated columns with such expressions, and the columns that they read.
    generated_inputs: Vec<(String, Vec<String>)>,
    shards: Option<LocalShards>,
    /// Whether a trigger or rule runs in a replica session, and could observe the order of changes.
    pub(super) fires: bool,
    /// The number of unique and exclusion indexes that are checked as each row is written.
    pub(super) immediate_indexes: usize,
    columns: Vec<Column>,
    pub(super) foreign_keys: Vec<ForeignKey>,
    pub(super) deferrable: Vec<DeferrableConstraint>,
}

#[derive(PartialEq, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    type_id: u32,
    /// The name of the type, without a type modifier. The assignment applies the modifier.
    pub(super) type_name: String,
    /// The name of the type for use as the target of a cast from text.
    pub(super) input_type: String,
    /// The equality operator of the primary key or of the replica identity.
    pub(super) equal: Option<Operator>,
    /// The collation of that index, if it is not the collation of the column.
    pub(super) key_collation: Option<String>,
    /// Whether the column is part of a primary key that is not deferrable.
    in_primary_key: bool,
    /// Whether equal values have the same text.
    pub(super) has_unique_text: bool,
    pub(super) is_generated: bool,
    pub(super) is_always_identity: bool,
    /// The column's value in the rows from before the column was added.
    pub(super) missing: Option<String>,
    /// The column is null in those rows, although it may have a default by now.
    pub(super) is_initially_null: bool,
}

/// An operator, with the casts that select it whatever the types of its operands are. A polymorphic operand has none.
#[derive(PartialEq, Deserialize)]
pub(super) struct Operator {
    left_cast: String,
    name: String,
    right_cast: String,
}

/// A foreign key from or to the table.
#[derive(PartialEq, Deserialize)]
pub(super) struct ForeignKey {
    pub name: String,
    pub parent: ForeignKeySide,
    pub child: ForeignKeySide,
    is_temporal: bool,
}

/// The referenced or the referencing table of a foreign key.
#[derive(PartialEq, Deserialize)]
pub(super) struct ForeignKeySide {
    pub(super) schema: String,
    pub(super) name: String,
    pub(super) is_partitioned: bool,
    /// Whether this side is the described table or its ancestor. False for a child whose parents some nodes lack:
    /// its writer updates them instead.
    is_this: bool,
    pub(super) columns: Vec<ForeignKeyColumn>,
}

#[derive(PartialEq, Deserialize)]
pub(super) struct ForeignKeyColumn {
    pub(super) name: String,
    /// The OID of its type, or of the type under all its domains.
    pub(super) base_type: u32,
    /// The name of that type, if it came with the server.
    pub(super) built_in_type: Option<String>,
    /// Compares two values of this side.
    pub(super) equal: Operator,
    pub(super) parent_equals_child: Operator,
    /// The collation of the referenced column, if it is not deterministic.
    pub(super) collation: Option<String>,
}

/// A deferrable primary key, unique constraint or exclusion constraint.
#[derive(PartialEq, Deserialize)]
pub(super) struct DeferrableConstraint {
    pub(super) name: String,
    /// The OID of its index.
    pub(super) index: u32,
    pub(super) is_exclusion: bool,
    pub(super) nulls_equal: bool,
    pub(super) predicate: Option<String>,
    pub(super) elements: Vec<IndexElement>,
    /// The columns that its elements and its predicate read.
    pub(super) columns: Vec<String>,
}

/// Two rows conflict if the operators of all elements return true.
#[derive(PartialEq, Deserialize)]
pub(super) struct IndexElement {
    /// Refers to columns by unqualified names.
    pub(super) expression: String,
    pub(super) operator: Operator,
    pub(super) collation: Option<String>,
}

/// A constraint, by its position in the [`Definition`], and the values for which it is verified.
#[derive(Clone, Copy)]
pub(super) enum Check {
    /// The values that were added to the referencing columns of a foreign key.
    Referencing(usize),
    /// The values that were removed from the referenced columns of a foreign key.
    Referenced(usize),
    /// The locations of the rows that have new values in a deferrable constraint.
    Deferrable(usize),
}

impl Operator {
    /// SQL that applies the operator.
    pub(super) fn apply(&self, left: &str, right: &str, collation: Option<&str>) -> String {
        let Self { left_cast, name, right_cast } = self;
        let collate = collation.map(|name| format!(" collate {name}")).unwrap_or_default();
        let [left, right] = [(left, left_cast), (right, right_cast)].map(|(operand, cast)| {
            if cast.is_empty() { without_domain(operand) } else { format!("({operand}){cast}") }
        });
        format!("{left} {name} ({right}{collate})")
    }
}

/// SQL for a value in the type under its domains, without naming that type. The planner removes the `CASE`.
pub(super) fn without_domain(value: &str) -> String {
    format!("(case when true then {value} end)")
}

/// For each of these quoted names, a text that changes with the table's constraints, indexes, triggers and rules.
pub(super) async fn signatures(session: &Session, tables: &[&str]) -> Result<Vec<String>> {
    let rows = session.client.query_again(include_str!("sql/signatures.sql"), &[&tables]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

impl Definition {
    /// Reads the definition of a relation's table. The caller must hold a lock on the table.
    pub(super) async fn load(session: &Session, relation: &Relation) -> Result<Self> {
        let Relation { schema, name, .. } = relation;
        let sql = include_str!("sql/target.sql");
        let rows = session.client.query_again(sql, &[schema, name]).await?;
        let Some(row) = rows.first() else {
            bail!(Refusal::redefined(&quote::qualified(schema, name)));
        };
        serde_json::from_str(row.get(0)).context("could not parse the description of a table")
    }

    fn checks(&self) -> Vec<Check> {
        let mut checks = Vec::new();
        for (position, key) in self.foreign_keys.iter().enumerate() {
            checks.extend(key.child.is_this.then_some(Check::Referencing(position)));
            checks.extend(key.parent.is_this.then_some(Check::Referenced(position)));
        }
        checks.extend((0..self.deferrable.len()).map(Check::Deferrable));
        checks
    }
}

impl Target {
    /// Locks and describes the table.
    pub(super) async fn load(
        recent: &RecentWrites,
        session: &Session,
        relation: &Relation,
    ) -> Result<Self> {
        let Relation { schema, name, .. } = relation;
        let table = quote::qualified(schema, name);
        session.query(&format!("lock table only {table} in row exclusive mode")).await?;
        let signature = signatures(session, &[&table]).await?.concat();
        let definition = Definition::load(session, relation).await?;
        if let Some(key) = definition.foreign_keys.iter().find(|key| key.is_temporal) {
            let name = &key.name;
            bail!(Refusal::Unsupported(format!(
                "temporal foreign key \"{name}\" cannot be checked"
            )));
        }
        let position = |name: &str| definition.columns.iter().position(|it| it.name == name);
        let positions = relation.columns.iter().map(|column| position(&column.name));
        let positions: Vec<_> =
            positions.collect::<Option<_>>().ok_or_else(|| Refusal::redefined(&table))?;
        let is_added =
            |at: &usize| !definition.columns[*at].is_generated && !positions.contains(at);
        let local_keys = keys::load(recent, &session.client, schema, name).await?;
        let mut target = Self {
            added: (0..definition.columns.len()).filter(is_added).collect(),
            row_keys: RowKeys::new(relation, &local_keys),
            checks: definition.checks(),
            relation: relation.clone(),
            key: None,
            filter: RowFilter::of(definition.shards.as_ref(), relation)?,
            guard: None,
            search_index: Vec::new(),
            table,
            definition,
            signature,
            positions,
            local_keys,
        };
        (target.key, target.guard) = (target.find_key()?, target.find_guard());
        // A borrowed row can be older than the origin's position, so all of its values must match.
        if let Some(key) = target.key.take_if(|_| target.filter.is_some()) {
            let primary = target.local_keys.indexes.iter().find(|index| index.is_primary);
            let equality = |place: usize| primary?.equality(&relation.columns[place].name).cloned();
            target.search_index = key.into_iter().map(|place| (place, equality(place))).collect();
        } else if target.key.is_none() {
            target.search_index = target.find_search_index(session).await?;
        }
        Ok(target)
    }

    /// The local column at a place.
    pub(super) fn column(&self, place: usize) -> &Column {
        &self.definition.columns[self.positions[place]]
    }

    /// The places and their local columns.
    pub(super) fn columns(&self) -> impl Iterator<Item = (usize, &Column)> {
        (0..self.positions.len()).map(|place| (place, self.column(place)))
    }

    /// The local columns for which the changes have no values.
    pub(super) fn added_columns(&self) -> impl Iterator<Item = &Column> {
        self.added.iter().map(|position| &self.definition.columns[*position])
    }

    pub(super) fn access(&self) -> Access<'_> {
        // The default of an omitted column is the owner's code too.
        let uses_default = self.added_columns().any(|column| column.missing.is_none());
        let has_user_code = self.definition.plain_signature.is_none() || uses_default;
        Access { has_user_code, ..Access::new(&self.relation.schema, &self.table) }
    }

    /// The places whose assignment would recompute a generated column that the writer's update has not recomputed.
    pub(super) fn unassigned_inputs(&self, settings: &WriterSettings) -> Vec<usize> {
        let kept =
            self.definition.generated_inputs.iter().filter(|(name, _)| !settings.recomputes(name));
        let inputs: Vec<_> = kept.flat_map(|(_, inputs)| inputs).collect();
        self.columns()
            .filter(|(_, column)| inputs.contains(&&column.name))
            .map(|(place, _)| place)
            .collect()
    }

    /// SQL for a column of the row `t` as the stream has it.
    pub(super) fn text_sql(&self, column: &str) -> String {
        match self.definition.uses_writer_settings {
            true => format!("synapsedb.stream_text(t.{})", quote::ident(column)),
            false => keys::text_sql("t", column),
        }
    }

    /// The guard for prepared statements on the table, if they are possible. All column types must be built in, because
    /// the name of any other type could later denote a domain.
    fn find_guard(&self) -> Option<String> {
        let is_built_in = |column: &Column| Type::from_oid(column.type_id).is_some();
        let signature = self.definition.plain_signature.as_deref()?;
        (!self.access().has_user_code && self.definition.columns.iter().all(is_built_in))
            .then(|| as_owner::plain_table_guard(&self.table, signature))
    }

    /// The places of the key. If the changes contain whole rows, the primary key is used provided that they include it.
    fn find_key(&self) -> Result<Option<Vec<usize>>> {
        let places = |is_key: &dyn Fn(usize, &Column) -> bool| -> Vec<usize> {
            let key = self.columns().filter(|(place, column)| is_key(*place, column));
            key.map(|(place, _)| place).collect()
        };
        if self.relation.identity == ReplicaIdentity::Full {
            let key = places(&|_, column| column.in_primary_key);
            let local = self.definition.columns.iter().filter(|column| column.in_primary_key);
            return Ok((!key.is_empty() && key.len() == local.count()).then_some(key));
        }
        let key = places(&|place, _| self.relation.columns[place].in_key);
        let is_unique = self.local_keys.indexes.iter().any(|index| {
            let is_in_key = |name: &String| key.iter().any(|at| self.column(*at).name == *name);
            index.columns.iter().all(is_in_key)
        });
        if !key.is_empty() && !is_unique {
            bail!(Refusal::redefined(&self.table));
        }
        Ok((!key.is_empty()).then_some(key))
    }

    async fn find_search_index(&self, session: &Session) -> Result<Vec<(usize, Option<Equality>)>> {
        let Relation { schema, name, columns, .. } = &self.relation;
        let sql = queries::KEYLESS_INDEXES;
        let rows = session.client.query_again(sql, &[schema, name]).await?;
        let Some(row) = rows.first() else { return Ok(Vec::new()) };
        let indexed: Vec<(String, Option<Equality>)> = serde_json::from_str(row.get(0))?;
        let place = |name: &String| columns.iter().position(|column| column.name == *name);
        Ok(indexed
            .into_iter()
            .map_while(|(name, equality)| Some((place(&name)?, equality)))
            .collect())
    }
}
