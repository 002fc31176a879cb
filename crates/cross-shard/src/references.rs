//! Finds every use of a partially stored table in a statement.

use std::collections::BTreeSet;

use pg_query::protobuf::{
    CmdType, LimitOption, LockClauseStrength, LockWaitPolicy, MergeMatchKind,
};
use serde_json::Value;
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::schema::{Need, Table, Use};
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text, variant};

use crate::expression::Filter;
use crate::grouping::Grouping;
use crate::names::{Names, is_cte};
use crate::origins::{self, Conflicts, Tracer};
use crate::parameters::Key;
use crate::plan::Selection;
use crate::refusal::Refusal;
use crate::scope::{self, Item, Scope};
use crate::system_columns::{self, SystemColumn};
use crate::tokens::{Edit, Tokens};

/// The functions in FROM that are known to add no scan to a plan.
const GENERATORS: &str = "generate_series generate_subscripts json_array_elements json_each json_to_recordset \
    jsonb_array_elements jsonb_array_elements_text jsonb_each jsonb_each_text jsonb_to_recordset regexp_matches \
    regexp_split_to_table string_to_table unnest";

/// How a statement accesses the rows of a relation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    #[default]
    Read,
    Change,
    Lock,
    Insert,
    /// The statement's new rows may conflict with the relation's rows.
    Upsert,
}

/// One occurrence of a partially stored table, or of a view that may read one.
#[derive(Debug, Default)]
pub(crate) struct Reference {
    pub(crate) name: String,
    /// The name as the statement qualifies it, quoted.
    pub(crate) sql: String,
    /// Absent for a view, and for a name that only the server can resolve.
    pub(crate) table: Option<Table>,
    /// The query of a view.
    pub(crate) query: Option<String>,
    pub(crate) location: usize,
    /// The clause after the replacement; `None` if no alias preserves the meaning of the statement's columns.
    pub(crate) alias_clause: Option<String>,
    /// The qualifier of the reference's columns: its alias or its name, quoted.
    pub(crate) qualifier: String,
    pub(crate) renames_columns: bool,
    pub(crate) access: Access,
    /// See [`crate::names::Relation`].
    pub(crate) is_restricted: bool,
    pub(crate) is_in_view: bool,
    /// The reference is in a view that is written or locked, so that it cannot be replaced.
    pub(crate) is_fixed: bool,
    pub(crate) keys: Option<Vec<Key>>,
    /// See [`Scope::filters`].
    pub(crate) filters: Vec<Filter>,
    /// Whether the reference is the only item of its query, and whether the filters are all conditions of that query.
    pub(crate) is_only_item: bool,
    pub(crate) has_exact_filters: bool,
    /// The reference is the target of `WHERE CURRENT OF`.
    pub(crate) is_current_row: bool,
    /// See [`Tracer::joins`], also for the next two fields.
    pub(crate) joins: Vec<Filter>,
    pub(crate) selected_by: Option<usize>,
    pub(crate) shared_columns: Vec<(usize, String)>,
    pub(crate) conflicts: Option<Conflicts>,
    /// The rows that the plan needs.
    pub(crate) planned: Option<Selection>,
    /// The columns that a `COPY` of the table returns.
    pub(crate) copied: Option<String>,
    /// See [`Grouping::edits`] and [`Scope::deferred_filters`].
    pub(crate) edits: Vec<Edit>,
    pub(crate) system_columns: Vec<SystemColumn>,
}

/// The objects that a statement uses. The fields that [`Self::include`] merges also cover the statement's views.
#[derive(Debug, Default)]
pub(crate) struct References {
    pub(crate) all: Vec<Reference>,
    /// The quoted names of all relations.
    pub(crate) relations: BTreeSet<String>,
    /// The unqualified names of the relations and routines.
    pub(crate) names: BTreeSet<String>,
    /// An object that needs a node with the statement's keys.
    pub(crate) local: Option<String>,
    /// An object whose source text suggests that it uses the tables.
    pub(crate) indirect: Option<String>,
    /// See [`synapsedb_core::shard::schema::Schema::may_export`].
    pub(crate) exporter: Option<String>,
    /// Whether the plan may have scans that belong to no reference.
    pub(crate) is_opaque: bool,
    /// Whether FROM has a function that the planner might replace with its query.
    pub(crate) has_function: bool,
    /// Whether the statement may write to any shard without a condition: by triggers that borrow rows, or by a `MERGE`.
    pub(crate) writes_anywhere: bool,
    pub(crate) has_upsert: bool,
    /// Whether the statement names other relations.
    pub(crate) has_others: bool,
    /// The LIMIT and OFFSET of each query that has either, if they bound its rows.
    pub(crate) limits: Vec<Option<Vec<Key>>>,
    /// The locking clauses, without their tables.
    pub(crate) locking: Vec<String>,
}

pub(crate) struct Finder<'a> {
    pub(crate) known: Names<'a>,
    pub(crate) statement: &'a Value,
    pub(crate) tokens: &'a Tokens<'a>,
    pub(crate) found: References,
    /// The access of the tables in the next FROM clause.
    pub(crate) access: Access,
    /// See [`system_columns::compared_locations`]; `None` if the statement names no system column.
    pub(crate) compared: Option<Vec<usize>>,
}

type Visited = Result<(), Refusal>;

impl Reference {
    pub(crate) fn qualified(&self) -> &str {
        self.table.as_ref().map_or(&self.sql, |table| &table.qualified)
    }
}

impl References {
    pub(crate) fn include(&mut self, view: &Self) {
        self.names.extend(view.names.iter().cloned());
        self.limits.extend(view.limits.iter().cloned());
        self.locking.extend(view.locking.iter().cloned());
        self.local = self.local.take().or_else(|| view.local.clone());
        self.indirect = self.indirect.take().or_else(|| view.indirect.clone());
        self.is_opaque |= view.is_opaque;
        self.has_function |= view.has_function;
        self.has_others |= view.has_others;
        self.writes_anywhere |= view.writes_anywhere;
    }
}

impl Finder<'_> {
    pub(crate) fn visit(&mut self, node: &Value, outer: Option<&Scope<'_>>) -> Visited {
        let (kind, fields) = open(node);
        match kind {
            "SelectStmt" => return self.select(fields, outer),
            "UpdateStmt" => return self.query(fields, "from_clause", None),
            "DeleteStmt" => return self.query(fields, "using_clause", None),
            "MergeStmt" => return self.query(fields, "source_relation", None),
            "InsertStmt" => self.insert(fields),
            "CopyStmt" if !fields["relation"].is_null() => self.copy(fields),
            "LockingClause" => {
                self.found.locking.push(locking_sql(fields));
                return Ok(());
            }
            "RangeVar" if self.add(&Value::Null, fields, Access::Read).is_some() => {
                return Err(Refusal::of("TABLESAMPLE", "Use WHERE random() < fraction."));
            }
            // `row.function` is a call too.
            "ColumnRef" | "AIndirection" => {
                let parts = names(&fields["fields"]).into_iter().skip(1).last();
                for name in parts.into_iter().chain(names(&fields["indirection"])) {
                    if self.known.schema.dependents.contains_key(name) {
                        self.note(name, Use::Call);
                    }
                }
            }
            _ => {}
        }
        if let Some(name) = names(&fields["funcname"]).last() {
            self.note(name, Use::Call);
        }
        tree::children(fields).try_for_each(|child| self.visit(child, outer))
    }

    /// Records the use of an object that may depend on a partially stored table.
    pub(crate) fn note(&mut self, name: &str, used: Use) {
        self.found.names.insert(name.to_owned());
        if self.known.schema.may_export(name, used) {
            self.found.exporter = Some(name.to_owned());
        }
        for (_, need) in self
            .known
            .schema
            .dependents
            .get(name)
            .into_iter()
            .flatten()
            .filter(|(when, _)| *when == used)
        {
            match need {
                Need::Children => self.found.writes_anywhere = true,
                Need::Local => self.found.local = Some(name.to_owned()),
                Need::Refused => {
                    self.found.indirect = Some(name.to_owned());
                    self.found.is_opaque |= used != Use::Call;
                }
            }
        }
    }

    fn select(&mut self, select: &Value, outer: Option<&Scope<'_>>) -> Visited {
        if !lacks(select, &["limit_count", "limit_offset"]) {
            let offset = Some(&select["limit_offset"]).filter(|offset| !offset.is_null());
            let keys = offset
                .into_iter()
                .chain([&select["limit_count"]])
                .map(|it| scope::key(it, KeyType::Integer));
            let keys: Option<_> = keys.collect();
            self.found
                .limits
                .push(keys.filter(|_| select["limit_option"] != LimitOption::WithTies as i32));
        }
        for operand in
            [&select["larg"], &select["rarg"]].into_iter().filter(|operand| !operand.is_null())
        {
            self.select(operand, outer)?;
        }
        self.query(select, "from_clause", outer)
    }

    /// Visits a query level whose FROM clause is in the field with this name.
    fn query(&mut self, query: &Value, from: &str, outer: Option<&Scope<'_>>) -> Visited {
        let (target, inherited) = (&query["relation"], std::mem::take(&mut self.access));
        let items: Vec<_> = [target, &query[from]]
            .into_iter()
            .filter(|item| item.is_object())
            .chain(list(&query[from]))
            .collect();
        let mut scope = Scope::new(self.known, &items, &query["where_clause"], outer);
        let conditions = scope.conditions.clone();
        let actions = || list(&query["merge_when_clauses"]).iter().map(|action| open(action).1);
        if actions()
            .all(|it| it["match_kind"] != MergeMatchKind::MergeWhenNotMatchedBySource as i32)
        {
            scope.restrict_target(&query["join_condition"]);
        }
        let inserts = actions().any(|it| it["command_type"] == CmdType::CmdInsert as i32);
        self.found.writes_anywhere |=
            inserts && (self.known.is_partial(target) || self.known.view(target).is_some());
        for (place, item) in scope.items.iter().enumerate() {
            let access = match place {
                0 if target.is_object() => Access::Change,
                _ if is_locked(query, item.fields) => Access::Lock,
                _ => inherited,
            };
            self.item(query, &scope, place, access)?;
        }
        for condition in conditions {
            self.visit(condition.node, Some(&scope).filter(|_| condition.visible == scope.all()))?;
        }
        for (name, clause) in query.as_object().into_iter().flatten() {
            if ![from, "where_clause", "larg", "rarg"].contains(&name.as_str()) {
                self.visit(clause, Some(&scope).filter(|_| name == "target_list"))?;
            }
        }
        Ok(())
    }

    fn item(&mut self, query: &Value, scope: &Scope<'_>, place: usize, access: Access) -> Visited {
        let Item { kind, fields, keys, alias, table, .. } = &scope.items[place];
        let (statement, tokens, schema) = (self.statement, self.tokens, self.known.schema);
        for function in list(&fields["functions"]).iter().filter_map(|it| list(it).first()) {
            let name = &open(function).1["funcname"];
            self.found.has_function |= !GENERATORS.split(' ').any(|known| known == built_in(name));
            let needs = names(name).pop().and_then(|name| schema.dependents.get(name));
            self.found.is_opaque |=
                needs.is_some_and(|needs| needs.contains(&(Use::Call, Need::Refused)));
        }
        if *kind != "RangeVar" {
            self.access = if *kind == "RangeSubselect" { access } else { Access::Read };
            return self.visit(fields, None);
        }
        // The conditions of a view do not restrict the rows that are inserted through it.
        if let Some(reference) = self.add(query, fields, access).filter(|_| access < Access::Insert)
            && let Some(table) = table
        {
            (reference.keys, reference.filters) = (keys.clone(), scope.filters(place));
            (reference.joins, reference.selected_by, reference.shared_columns) =
                Tracer::new(statement).joins(scope, place);
            // The cursor has borrowed the row.
            reference.is_current_row =
                place == 0 && open(&query["where_clause"]).0 == "CurrentOfExpr";
            if reference.is_current_row {
                reference.joins.push(Filter { sql: "false".to_owned(), may_fail: false });
            }
            let is_only_item = scope.items.len() == 1;
            reference.is_only_item = is_only_item;
            reference.has_exact_filters = reference.filters.len() == scope.conditions.len();
            let grouping =
                Grouping { query, table, alias, is_only_item, aggregates: &schema.aggregates };
            reference.edits = grouping.edits(tokens).unwrap_or_default();
            reference.edits.extend(scope.deferred_filters(place, tokens));
        }
        Ok(())
    }

    fn insert(&mut self, insert: &Value) {
        let is_upsert = !insert["on_conflict_clause"].is_null();
        let (table, tracer) = (self.known.table(&insert["relation"]), Tracer::new(self.statement));
        self.found.has_upsert |= is_upsert;
        let has_conflicts = is_upsert && self.known.schema.is_guarded;
        let access = if is_upsert { Access::Upsert } else { Access::Insert };
        if let Some((reference, table)) = self.add(insert, &insert["relation"], access).zip(table) {
            reference.keys = inserted_keys(insert, table);
            reference.conflicts = has_conflicts.then(|| tracer.conflicts(insert, table));
        }
    }

    fn copy(&mut self, copy: &Value) {
        let (relation, mut columns) = (&copy["relation"], names(&copy["attlist"]));
        if copy["is_from"] == true {
            return self.insert(copy);
        }
        if let Some(table) = self.known.table(relation).filter(|_| columns.is_empty()) {
            columns.extend(
                table.columns.iter().filter(|it| !it.is_generated).map(|it| it.name.as_str()),
            );
        }
        let columns: Vec<_> = columns.into_iter().map(quote::ident).collect();
        if let Some(reference) = self.add(copy, relation, Access::Read) {
            reference.copied =
                Some(if columns.is_empty() { "*".to_owned() } else { columns.join(", ") });
        }
    }

    fn add(&mut self, query: &Value, relation: &Value, access: Access) -> Option<&mut Reference> {
        let (name, sql) = (text(&relation["relname"]), tree::relation_sql(relation));
        if is_cte(relation) {
            return None;
        }
        self.note(name, Use::Read);
        if !matches!(access, Access::Read | Access::Lock) {
            // A new row has no children.
            let may_borrow = self.found.writes_anywhere || access != Access::Insert;
            self.note(name, Use::Write);
            self.found.writes_anywhere &= may_borrow;
            self.found.writes_anywhere |=
                self.known.schema.children.iter().any(|child| child == name);
        }
        self.found.relations.insert(sql.clone());
        if !self.known.is_partial(relation) && self.known.view(relation).is_none() {
            self.found.has_others = true;
            return None;
        }
        let system_columns =
            self.compared.iter().flat_map(|it| system_columns::of(query, relation, it)).collect();
        self.found.all.push(Reference {
            name: name.to_owned(),
            qualifier: relation["alias"]["aliasname"]
                .as_str()
                .map_or_else(|| sql.clone(), quote::ident),
            sql,
            table: self.known.table(relation).cloned(),
            query: self.known.view(relation).cloned(),
            location: tree::location(relation),
            renames_columns: !lacks(&relation["alias"], &["colnames"]),
            access,
            is_restricted: self.known.relation(relation).is_some_and(|it| it.is_restricted),
            system_columns,
            ..Reference::default()
        });
        self.found.all.last_mut()
    }
}

/// Whether a locking clause applies to this FROM item.
fn is_locked(query: &Value, item: &Value) -> bool {
    let alias = item["alias"]["aliasname"].as_str().unwrap_or(text(&item["relname"]));
    let mut lists =
        list(&query["locking_clause"]).iter().map(|clause| list(&open(clause).1["locked_rels"]));
    lists.any(|tables| {
        tables.is_empty() || tables.iter().any(|table| open(table).1["relname"] == alias)
    })
}

fn locking_sql(clause: &Value) -> String {
    let strength = match variant(&clause["strength"]) {
        Some(LockClauseStrength::LcsForkeyshare) => "key share",
        Some(LockClauseStrength::LcsForshare) => "share",
        Some(LockClauseStrength::LcsFornokeyupdate) => "no key update",
        _ => "update",
    };
    match variant(&clause["wait_policy"]) {
        Some(LockWaitPolicy::LockWaitSkip) => format!("for {strength} skip locked"),
        Some(LockWaitPolicy::LockWaitError) => format!("for {strength} nowait"),
        _ => format!("for {strength}"),
    }
}

/// The shard key of each row of an `INSERT … VALUES`.
fn inserted_keys(insert: &Value, table: &Table) -> Option<Vec<Key>> {
    let place = origins::inserted_position(insert, table, &table.key)?;
    let rows = &fields(&insert["select_stmt"], "SelectStmt")?["values_lists"];
    list(rows).first().filter(|_| tree::find(rows, "AStar").is_empty())?;
    list(rows).iter().map(|row| scope::key(list(row).get(place)?, table.r#type)).collect()
}
