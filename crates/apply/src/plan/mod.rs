//! Generates the statements and parameters that write the changes of one relation to the local table of the same name.

pub(crate) mod array;
pub(crate) mod cache;
pub(crate) mod column;
pub(crate) mod element;
mod generated;
mod history;
pub(crate) mod keyless;
pub(crate) mod shape;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod version_check;

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use anyhow::{Result, bail};
use synapsedb_cluster::postgres::as_owner::{self, Argument, OwnerStatement};
use synapsedb_core::change::{Change, Relation, ReplicaIdentity, Value};
use synapsedb_core::history::Digest;
use synapsedb_pg::quote;
use synapsedb_replica::placement::filter::RowFilter;
use synapsedb_replica::recent::equality::equal;
use synapsedb_replica::recent::foreign_keys::ForeignKeys;
use synapsedb_replica::recent::keys::{LocalKeys, RowKeys, UniqueIndex, table_digest};
use synapsedb_replica::recent::old_values;
use synapsedb_replica::recent::policies::is_policy;
use synapsedb_replica::writer_settings::WriterSettings;

use crate::session::Parameter;
use crate::session::bind::SHARED_BYTES_MIN;
use array::Array;
use column::{Access, Expressions, LocalColumn, LocalTable, PlanColumn, SearchIndex};
use element::Element;
use shape::{RowChange, Shape, ValueSource};
use version_check::VersionCheck;

/// The statements for one relation as one origin describes it.
pub(crate) struct Plan {
    /// The plan's index in the [`cache`].
    pub(crate) number: usize,
    pub(crate) schema: String,
    pub(crate) name: String,
    table: String,
    /// The number of local columns, including dropped columns.
    total_columns: i16,
    pub(crate) columns: Vec<PlanColumn>,
    /// Columns that the origin does not have yet, and SQL for their values in rows that predate them.
    added: Vec<(String, String)>,
    primary_key: bool,
    /// Whether the table has a unique or exclusion index other than the primary key.
    pub(crate) has_other_constraints: bool,
    /// Whether a user's trigger or rule fires for replicated changes.
    pub(crate) has_triggers: bool,
    /// See [`LocalTable::search_indexes`].
    pub(crate) search_indexes: Vec<SearchIndex>,
    /// For a deferrable primary key: the plan that finds a row by all of its values.
    pub(crate) exact: Option<Box<Self>>,
    pub(crate) is_partitioned: bool,
    access: Access,
    /// Whether the table's functions need its schema and `public` in the `search_path`.
    pub(crate) searches_schema: bool,
    /// Whether the plan's statements run without the checks that can reject a row which the origin has accepted.
    pub(crate) skips_checks: bool,
    pub(crate) expressions: Expressions,
    /// The settings of the current rows' writer, if the table uses them.
    pub(crate) settings: Option<WriterSettings>,
    pub(crate) check: VersionCheck,
    prepared: HashMap<Shape, String>,
    /// How many statement names were assigned. A name is never reused, because any statement can be evicted.
    names_used: usize,
    /// The positions of the keys in the origin's tuples; `None` without a primary key.
    pub(crate) keys: Option<RowKeys>,
    /// The unique indexes of the local table.
    pub(crate) indexes: Vec<UniqueIndex>,
    /// The foreign keys from and to the local table.
    pub(crate) foreign: ForeignKeys,
    /// Identifies the table in the history of policy changes.
    pub(crate) digest: Digest,
    /// Whether this is the table that stores the conflict policies.
    pub(crate) is_policy: bool,
    /// Present if the table is partially stored.
    pub(crate) filter: Option<Arc<RowFilter>>,
}

impl Plan {
    /// Matches the origin's columns with the local table's.
    ///
    /// # Errors
    /// The local table lacks a column, or the origin does not send the whole local primary key.
    pub(crate) fn new(
        number: usize,
        relation: &Relation,
        described: &LocalTable,
        local_keys: LocalKeys,
        check: VersionCheck,
    ) -> Result<Self> {
        let exact = match described.key_is_deferrable {
            true => {
                let (local, keys) = (described.without_key(), LocalKeys::default());
                Some(Box::new(Self::new(number, relation, &local, keys, check.clone())?))
            }
            false => None,
        };
        let LocalTable { columns: local, total_columns, dropped, .. } = described;
        let name = format!("{}.{}", relation.schema, relation.name);
        let primary_key = local.iter().any(|column| column.in_primary_key);
        let columns = matched(relation, local, dropped)?;
        let is_sent = |local: &LocalColumn| {
            let is_it = |column: &PlanColumn| !column.dropped && column.local.name == local.name;
            columns.iter().any(is_it)
        };
        if let Some(key) = local.iter().find(|column| column.in_primary_key && !is_sent(column)) {
            bail!(
                "table {name} has key column \"{}\" here, the origin has none: make them alike",
                key.name
            );
        }
        let added = local.iter().filter(|column| !is_sent(column) && !column.generated);
        let added = added.filter_map(|column| {
            let null = column.is_initially_null.then(|| "null".to_owned());
            let value = column.missing.as_deref().map(quote::literal).or(null)?;
            Some((quote::ident(&column.name), format!("{value}::{}", column.type_name)))
        });
        let omits = |column: &LocalColumn| !is_sent(column) && column.is_filled_by_user_code();
        let access = if local.iter().any(omits) { Access::Owner } else { described.access.clone() };
        Ok(Self {
            number,
            access,
            searches_schema: false,
            skips_checks: false,
            expressions: described.expressions.clone(),
            settings: None,
            added: added.collect(),
            schema: relation.schema.clone(),
            name: relation.name.clone(),
            // A key with a generated column is not used, even if the stream has that column.
            keys: RowKeys::new(relation, &local_keys).filter(|_| primary_key),
            indexes: local_keys.indexes,
            foreign: ForeignKeys::default(),
            digest: table_digest(&relation.schema, &relation.name),
            is_policy: is_policy(&relation.schema, &relation.name),
            table: quote::qualified(&relation.schema, &relation.name),
            total_columns: *total_columns,
            columns,
            primary_key,
            has_other_constraints: described.has_other_constraints,
            has_triggers: described.has_triggers,
            search_indexes: described.search_indexes.clone(),
            exact,
            filter: RowFilter::of(described.shards.as_ref(), relation)?,
            is_partitioned: described.is_partitioned,
            check,
            prepared: HashMap::new(),
            names_used: 0,
        })
    }

    /// Whether statements run with the settings of the rows' writer.
    pub(crate) fn uses_settings(&self) -> bool {
        self.expressions.uses_settings && self.has_user_code()
    }

    /// Makes the following statements run with these settings, if the table uses them.
    pub(crate) fn adopt(&mut self, settings: Option<&WriterSettings>) {
        if self.uses_settings() {
            self.settings = settings.cloned();
            self.exact.iter_mut().for_each(|exact| exact.adopt(settings));
        }
    }

    /// The name of the prepared statement for `shape`, and its SQL if it is not prepared yet.
    pub(crate) fn statement(&mut self, shape: &Shape) -> (String, Option<String>) {
        if let Some(name) = self.prepared.get(shape) {
            return (name.clone(), None);
        }
        let name = format!("r{}_{}", self.number, self.names_used);
        self.names_used += 1;
        self.prepared.insert(shape.clone(), name.clone());
        (name, Some(self.sql(shape)))
    }

    /// The statement for this shape, with parameters.
    pub(crate) fn sql(&self, shape: &Shape) -> String {
        match shape {
            Shape::Insert | Shape::Update(_) | Shape::Delete => {
                let is_owners = self.has_user_code();
                self.row(
                    shape,
                    if is_owners { ValueSource::Uncast } else { ValueSource::Statement },
                )
            }
            Shape::InsertMany | Shape::UpdateMany(_) | Shape::DeleteMany => {
                self.row(shape, ValueSource::Many)
            }
        }
    }

    /// The statement for this shape, which reads its values from `place`.
    pub(crate) fn row(&self, shape: &Shape, place: ValueSource) -> String {
        match shape {
            Shape::Insert | Shape::InsertMany => self.insert(place),
            Shape::Update(present) | Shape::UpdateMany(present) => self.update(present, place),
            Shape::Delete | Shape::DeleteMany => self.delete(place),
        }
    }

    /// SQL for the input rows of a multi-row statement; `None` for a single-row statement.
    fn rows(&self, shape: &Shape, place: ValueSource) -> Option<String> {
        let elements = self.elements(shape);
        let numbered = || (1..).zip(&elements);
        // In the target list the rows are streamed, whereas in FROM they would be materialized.
        let (bound, arrays) = match place {
            ValueSource::Many => {
                let array = |(number, element): (usize, &Element)| {
                    format!("unnest(${number}::{}[])", element.sql())
                };
                (None, list(numbered().map(array)))
            }
            ValueSource::Group { kind, before } => {
                let slice = |array: String| format!("unnest({array}[f{kind}:t{kind}])");
                let bound = (*shape != Shape::InsertMany).then(|| slice(format!("b{kind}")));
                let values = numbered().map(|(number, _)| slice(format!("v{}", before + number)));
                (Some("b").filter(|_| bound.is_some()), list(bound.into_iter().chain(values)))
            }
            ValueSource::Statement
            | ValueSource::Uncast
            | ValueSource::Procedure(_)
            | ValueSource::Only { .. } => {
                return None;
            }
        };
        let names = numbered().map(|(number, _)| format!("c{number}"));
        let names = list(bound.map(str::to_owned).into_iter().chain(names));
        Some(format!("(select {arrays}) as s({names})"))
    }

    fn insert(&self, place: ValueSource) -> String {
        let written = self.columns.iter().filter(|column| column.insertable());
        let names = written.clone().map(|column| quote::ident(&column.local.name));
        let names = list(names.chain(self.added.iter().map(|(name, _)| name.clone())));
        let values = (1..).zip(written).map(|(number, column)| column.local.value(place, number));
        let values = list(values.chain(self.added.iter().map(|(_, value)| value.clone())));
        let names = if names.is_empty() { names } else { format!("({names})") };
        let into = format!("insert into {} as t {names} overriding system value", self.table);
        let shaped = self.shaped();
        match self.rows(&Shape::InsertMany, place) {
            Some(rows) => format!("{into} select {values} from {rows} where {shaped}"),
            None => format!("{into} select {values} where {shaped}"),
        }
    }

    /// SQL that fails the statement if a column was added since the plan was built, which the agent may not have
    /// noticed yet. It costs nothing once the server has planned the statement.
    pub(crate) fn shaped(&self) -> String {
        let table = quote::literal(&self.table);
        format!(
            "synapsedb.shaped({table}::pg_catalog.regclass, {}){}",
            self.total_columns,
            self.guard()
        )
    }

    /// A further condition for every statement that runs as the agent. It raises `SY001` before the statement is
    /// planned if the table has got user code in the meantime (see `user_code.sql`).
    pub(crate) fn guard(&self) -> String {
        let Access::Guarded(signature) = &self.access else { return String::new() };
        as_owner::plain_table_guard(&self.table, signature)
    }

    /// Removes the guard from a statement. The table's owner neither needs the guard nor has the privileges to run it.
    pub(crate) fn without_guard<'a>(&self, sql: &'a str) -> Cow<'a, str> {
        match self.guard() {
            guard if guard.is_empty() => Cow::Borrowed(sql),
            guard => Cow::Owned(sql.replace(&guard, "")),
        }
    }

    /// Whether the change can be part of a group that runs as the table's owner. Triggers, rules and generated
    /// columns must see the origin's boundaries, and a `DO` block cannot report rows that it has not found.
    pub(crate) fn fits_owner_block(&self, change: &Change<'_>) -> bool {
        let is_countable = self.has_versions() || matches!(change, Change::Insert { .. });
        let is_special = self.is_partitioned || self.skips_checks || self.searches_schema;
        is_countable && !is_special && !self.has_triggers && !self.has_hidden_values()
    }

    /// Whether the table is part of the copy of large objects.
    pub(crate) fn is_large_object_table(&self) -> bool {
        self.schema == "synapsedb" && self.name.starts_with("large_object")
    }

    /// Whether statements must run as the table's owner.
    pub(crate) fn has_user_code(&self) -> bool {
        self.access == Access::Owner
    }

    /// Whether the statements that resolve conflicts must run as the owner. Unlike those of [`Plan::sql`], they may
    /// contain literals and parameters of the columns' types.
    pub(crate) fn resolves_as_owner(&self) -> bool {
        self.has_user_code() || self.columns.iter().any(|column| column.local.has_guarded_type)
    }

    /// The statement as it runs with the privileges of the table's owner, and the large values, which stay parameters.
    ///
    /// # Errors
    /// A parameter is not text.
    pub(crate) fn for_owner<'a>(
        &self,
        sql: &str,
        parameters: &[Parameter<'a>],
    ) -> Result<(OwnerStatement, Vec<Parameter<'a>>)> {
        let texts =
            parameters.iter().copied().map(Parameter::to_text).collect::<Result<Vec<_>>>()?;
        let mut large = Vec::new();
        let arguments = texts.iter().zip(parameters).map(|(text, parameter)| match text {
            Some(text) if text.len() >= SHARED_BYTES_MIN => {
                large.push(*parameter);
                Argument::Parameter(large.len())
            }
            _ => Argument::Literal(text.as_deref()),
        });
        let arguments: Vec<_> = arguments.collect();
        let sql = self.without_guard(sql);
        let mut statement = OwnerStatement::with_arguments(&self.table, &sql, &arguments).always();
        if self.searches_schema {
            statement = statement.searching(&self.schema);
        }
        if self.skips_checks {
            statement = statement.skipping_checks();
        }
        if let Some(settings) = &self.settings {
            statement = settings.apply_to(statement);
        }
        Ok((statement, large))
    }

    /// SQL that finds the row; its parameters begin with number `first`.
    fn find(&self, first: usize, place: ValueSource) -> String {
        let keys = self.columns.iter().filter(|column| column.key);
        if self.primary_key {
            let matches = keys.enumerate().map(|(index, column)| {
                let LocalColumn { name, type_name, equality, .. } = &column.local;
                let value = column.local.value(place, first + index);
                equal(equality.as_ref(), &format!("t.{}", quote::ident(name)), &value, type_name)
            });
            let found = matches.collect::<Vec<_>>().join(" and ");
            if self.exact.is_none() {
                return found;
            }
            // While keys are being swapped, two rows have the same key. The change refers to the older row.
            return format!(
                "t.ctid = (select t.ctid from only {} as t where {found} order by case when t.xmin = \
                 pg_catalog.pg_current_xact_id()::xid then t.cmin::text::bigint else -1 end limit 1)",
                self.table
            );
        }
        keyless::sql::find_one(self, first, place)
    }

    /// Whether the value of a column is a parameter of an update.
    fn is_sent(&self, index: usize, present: &[bool]) -> bool {
        present.get(index).copied().unwrap_or(false) && self.columns[index].is_update_parameter()
    }

    /// Whether an update gives a column `generated always as identity` another value, which only an insert may do.
    pub(crate) fn renumbers(&self, change: &Change<'_>) -> bool {
        let Change::Update { old: Some(old), new, .. } = change else { return false };
        self.differs_in_identity(old_values(old), new)
    }

    /// Whether two rows differ in a `generated always as identity` column.
    pub(crate) fn differs_in_identity(&self, old: &[Value<'_>], new: &[Value<'_>]) -> bool {
        let both = self.columns.iter().zip(old.iter().zip(new));
        let mut numbers = both.filter(|(column, _)| column.insertable() && !column.updatable());
        // An old key does not contain the other columns.
        numbers.any(|(_, (old, new))| {
            !matches!((old, new), (Value::Null, _) | (_, Value::Unchanged)) && old != new
        })
    }

    fn update(&self, present: &[bool], place: ValueSource) -> String {
        let (mut sql, parameters) =
            self.update_found(present, place, &[], |column| self.is_unassigned(column));
        if self.primary_key {
            if let ValueSource::Group { .. } = place {
                // Skips a row that a later transaction of the group overwrites.
                sql.push_str(" and s.b > '-infinity'");
            }
            let _ = write!(sql, " and {}", self.seen(&place.bound(parameters + 1)));
            return place.require_rows(sql, parameters + 2);
        }
        sql
    }

    /// An update by key without a version check, and the number of its parameters. A column that `is_kept` is not
    /// assigned, and must have its value already.
    fn update_found(
        &self,
        present: &[bool],
        place: ValueSource,
        constants: &[(String, String)],
        is_kept: impl Fn(&PlanColumn) -> bool,
    ) -> (String, usize) {
        let updated: Vec<usize> =
            (0..self.columns.len()).filter(|index| self.is_sent(*index, present)).collect();
        let (mut sets, mut compared) = (Vec::new(), String::new());
        for (number, column) in (1..).zip(updated.iter().map(|index| &self.columns[*index])) {
            let LocalColumn { name, type_name, .. } = &column.local;
            let (name, value) = (quote::ident(name), column.local.value(place, number));
            if column.compared() {
                // An update cannot assign the column, so a row with another value takes the slow path.
                let _ = write!(compared, " and t.{name} = {value}");
            } else if is_kept(column) && !self.primary_key {
                // The old values that identify the row include this value. The parameter must still be used.
                let _ = write!(compared, " and pg_catalog.num_nulls({value}::text) >= 0");
            } else if is_kept(column) {
                // Not every type has an equality operator.
                let _ = write!(
                    compared,
                    " and pg_catalog.record_image_eq(row(t.{name}), row({value}::{type_name}))"
                );
            } else {
                sets.push(format!("{name} = {value}"));
            }
        }
        let constants = constants.iter().map(|(name, value)| format!("{name} = {value}"));
        let sets = self.set_list(sets.into_iter().chain(constants));
        let found = self.find(updated.len() + 1, place);
        let rows = self.rows(&Shape::UpdateMany(present.to_vec()), place);
        let from = rows.map(|rows| format!(" from {rows}")).unwrap_or_default();
        let shaped = self.shaped();
        let sql = format!(
            "update only {} as t set {sets}{from} where {shaped} and {found}{compared}",
            self.table
        );
        let keys = self.columns.iter().filter(|column| column.key).count();
        (sql, updated.len() + keys)
    }

    fn delete(&self, place: ValueSource) -> String {
        let found = self.find(1, place);
        let rows = self.rows(&Shape::DeleteMany, place);
        let using = rows.map(|rows| format!(" using {rows}")).unwrap_or_default();
        let sql =
            format!("delete from only {} as t{using} where {found}{}", self.table, self.guard());
        if self.primary_key {
            let keys = self.columns.iter().filter(|column| column.key).count();
            let check = self.seen(&place.bound(keys + 1));
            // Two nodes that unlink the same large object would otherwise resolve a conflict for each of its pages.
            if self.is_large_object_table() {
                return place.delete_if_present(&sql, &check, keys + 2);
            }
            return place.require_rows(format!("{sql} and {check}"), keys + 2);
        }
        sql
    }

    /// SQL that is true when the transaction has certainly seen the writer of the row `t`.
    pub(crate) fn seen(&self, bound: &str) -> String {
        self.check.seen(&self.table, "t", bound)
    }

    /// The statement for one row without a version check, and hence without the bound as a parameter.
    pub(crate) fn unchecked(&self, shape: &Shape) -> String {
        match shape {
            Shape::Insert | Shape::InsertMany => self.insert(ValueSource::Uncast),
            Shape::Update(present) | Shape::UpdateMany(present) => {
                self.update_found(present, ValueSource::Uncast, &[], |_| false).0
            }
            Shape::Delete | Shape::DeleteMany => {
                format!(
                    "delete from only {} as t where {}{}",
                    self.table,
                    self.find(1, ValueSource::Uncast),
                    self.guard()
                )
            }
        }
    }

    /// Like [`Plan::unchecked`], for a row that has won against a concurrent write. The loser may have set columns
    /// that the winner's origin did not have yet. They get the values that they have there.
    pub(crate) fn replacing(&self, shape: &Shape) -> String {
        let has_policy = self.keys.as_ref().is_some_and(|keys| keys.policy().is_some());
        if let Shape::Update(present) = shape
            && !has_policy
        {
            return self.update_found(present, ValueSource::Uncast, &self.added, |_| false).0;
        }
        self.unchecked(shape)
    }

    /// SQL that finds the row by its key; its parameters begin with number `first`.
    pub(crate) fn found(&self, first: usize) -> String {
        self.find(first, ValueSource::Uncast)
    }

    /// Evicts a statement that the server has not prepared.
    pub(crate) fn invalidate(&mut self, statement: &str) {
        self.prepared.retain(|_, name| name != statement);
    }

    /// One binary array per value of a multi-row statement; `None` if a value must be sent as text.
    ///
    /// # Errors
    /// A value is not in text format.
    pub(crate) fn arrays(
        &self,
        shape: &Shape,
        changes: &[Change<'_>],
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let mut arrays: Vec<_> = self.elements(shape).into_iter().map(Array::new).collect();
        for change in changes.iter().filter_map(RowChange::of) {
            for (array, value) in arrays.iter_mut().zip(self.values(&change)) {
                if !array.push(value)? {
                    return Ok(None);
                }
            }
        }
        Ok(Some(arrays.into_iter().map(Array::finish).collect()))
    }

    /// Like [`Plan::arrays`], in text form.
    pub(crate) fn text_arrays(
        &self,
        shape: &Shape,
        changes: &[Change<'_>],
    ) -> Option<Vec<Vec<u8>>> {
        let mut arrays = vec![Vec::new(); self.elements(shape).len()];
        for change in changes.iter().filter_map(RowChange::of) {
            for (array, value) in arrays.iter_mut().zip(self.values(&change)) {
                array.push(parameter(value).to_text().ok()?);
            }
        }
        Some(arrays.into_iter().map(|array| as_owner::array(array).into_bytes()).collect())
    }

    /// The parameters of the statement for one row. The statement with a version check needs a `bound`.
    pub(crate) fn parameters<'v>(
        &self,
        change: &RowChange<'_, 'v>,
        bound: Option<&'v [u8]>,
    ) -> Vec<Parameter<'v>> {
        let bound = bound.filter(|_| self.primary_key && !matches!(change, RowChange::Insert(_)));
        let values = self.values(change).map(parameter);
        values.chain(bound.map(Parameter::Text)).collect()
    }

    /// The row that a change updates or deletes, if it has a key.
    pub(crate) fn row_of(&self, change: &RowChange<'_, '_>) -> Option<Digest> {
        let keys = self.keys.as_ref()?;
        match change {
            RowChange::Insert(_) => None,
            RowChange::Update(row, _) | RowChange::Delete(row) => keys.row(row),
        }
    }

    /// Whether an insert runs no user code, and can conflict with other rows only by its primary key.
    pub(crate) fn holds_only_keys(&self) -> bool {
        let others = |keys: &RowKeys| keys.has_claims() || keys.policy().is_some();
        !self.is_policy
            && !self.has_user_code()
            && !self.has_other_constraints
            && self.foreign.is_empty()
            && !self.keys.as_ref().is_some_and(others)
    }

    /// Whether such changes to different rows can be combined into one statement. It writes them in the order that
    /// satisfied the origin's unique indexes. If the server reorders them and fails, they are applied row by row.
    pub(crate) fn takes_many(&self, change: &RowChange<'_, '_>) -> bool {
        let keys = self.keys.as_ref();
        match change {
            // Rows are counted by their values.
            RowChange::Insert(_) => self.columns.iter().any(PlanColumn::insertable),
            RowChange::Update(old, new) => {
                !(self.has_other_constraints && self.has_triggers)
                    && keys.is_some_and(|keys| {
                        std::ptr::eq(*old, *new) || keys.row(old) == keys.row(new)
                    })
            }
            RowChange::Delete(_) => keys.is_some(),
        }
    }

    /// Whether a group's rows of this shape can be written by one statement, before or after its other rows.
    pub(crate) fn can_group(&self, shape: &Shape) -> bool {
        let is_apart = match shape {
            Shape::Insert | Shape::InsertMany => self.columns.iter().any(PlanColumn::insertable),
            Shape::Update(_) | Shape::UpdateMany(_) => {
                self.keys.is_some() && !self.has_other_constraints
            }
            Shape::Delete | Shape::DeleteMany => self.keys.is_some(),
        };
        is_apart && !self.has_triggers
    }

    /// Whether rows have versions: then updates and deletes end with the bound as their last parameter.
    pub(crate) fn has_versions(&self) -> bool {
        self.primary_key
    }

    pub(crate) fn push_key<'a>(&self, row: &[Value<'a>], parameters: &mut Vec<Parameter<'a>>) {
        let keys = self.columns.iter().zip(row).filter(|(column, _)| column.key);
        parameters.extend(keys.map(|(_, value)| parameter(*value)));
    }

    /// The values of a statement for one row, in the order of its parameters. The commit time is not among them.
    pub(crate) fn values<'t, 'v>(
        &self,
        change: &'t RowChange<'t, 'v>,
    ) -> impl Iterator<Item = Value<'v>> {
        let (set, keys): (&[Value<'v>], &[Value<'v>]) = match change {
            RowChange::Insert(new) => (new, &[]),
            RowChange::Update(old, new) => (new, old),
            RowChange::Delete(old) => (&[], old),
        };
        let set = self.columns.iter().zip(set).filter(move |(column, value)| match change {
            RowChange::Insert(_) => column.insertable(),
            RowChange::Update(..) | RowChange::Delete(_) => {
                **value != Value::Unchanged && column.is_update_parameter()
            }
        });
        let keys = self.columns.iter().zip(keys).filter(|(column, _)| column.key);
        set.chain(keys).map(|(_, value)| *value)
    }

    /// How the values of a statement for one row are sent to a procedure.
    pub(crate) fn elements(&self, shape: &Shape) -> Vec<Element> {
        let of = |column: &PlanColumn| Element::of(&column.local.type_name);
        let written = self.columns.iter().filter(|column| column.insertable());
        let keys = self.columns.iter().filter(|column| column.key);
        // Rows without a key are compared as text.
        let keys = keys.map(|column| if self.primary_key { of(column) } else { Element::Text });
        match shape {
            Shape::Insert | Shape::InsertMany => written.map(of).collect(),
            Shape::Update(present) | Shape::UpdateMany(present) => (0..self.columns.len())
                .filter(|index| self.is_sent(*index, present))
                .map(|index| of(&self.columns[index]))
                .chain(keys)
                .collect(),
            Shape::Delete | Shape::DeleteMany => keys.collect(),
        }
    }

    /// The number of columns that the origin sends.
    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    /// The table, quoted, for TRUNCATE and for messages.
    pub(crate) fn table(&self) -> &str {
        &self.table
    }
}

/// Pairs each of the origin's columns with the local column of the same name.
fn matched(
    relation: &Relation,
    local: &[LocalColumn],
    dropped: &[String],
) -> Result<Vec<PlanColumn>> {
    let name = format!("{}.{}", relation.schema, relation.name);
    let primary_key = local.iter().any(|column| column.in_primary_key);
    let mut columns = Vec::with_capacity(relation.columns.len());
    for column in &relation.columns {
        if dropped.contains(&column.name) {
            columns.push(PlanColumn::dropped(&column.name));
            continue;
        }
        let Some(found) = local.iter().find(|found| found.name == column.name) else {
            bail!(
                "table {name} has no column \"{}\" here; add it as on the origin to resume replication",
                column.name
            );
        };
        let key = if primary_key { found.in_primary_key } else { column.in_key };
        if primary_key
            && found.in_primary_key
            && !column.in_key
            && relation.identity != ReplicaIdentity::Nothing
        {
            bail!(
                "the primary key of table {name} has column \"{}\" here, but not at the origin: \
                 make the keys identical to resume replication",
                column.name
            );
        }
        columns.push(PlanColumn { local: found.clone(), key, dropped: false });
    }
    Ok(columns)
}

fn list(parts: impl Iterator<Item = String>) -> String {
    parts.collect::<Vec<_>>().join(", ")
}

pub(crate) fn parameter(value: Value<'_>) -> Parameter<'_> {
    match value {
        Value::Null | Value::Unchanged => Parameter::Null,
        // Not text, but a `"char"`, which may hold any byte.
        Value::Text(bytes @ [128..=255]) => Parameter::Binary(bytes),
        Value::Text(bytes) => Parameter::Text(bytes),
        Value::Binary(bytes) => Parameter::Binary(bytes),
    }
}
