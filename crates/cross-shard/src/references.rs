//! Finds every use of a partially stored table in a statement.

use serde_json::Value;
use synapsedb_core::shard::schema::{Need, Schema, Table, Use};
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, fields, lacks, list, names, open, text};

use crate::expression;
use crate::parameters::Key;
use crate::refusal::Refusal;
use crate::scope::{self, Item, Scope};
use crate::system_columns::{self, SystemColumn};

/// What a statement does with the rows of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// It changes or locks them, or its new rows may conflict with them.
    Change,
    Insert,
}

/// One occurrence of a partially stored table, or of a view that reads one.
#[derive(Debug)]
pub(crate) struct Reference {
    pub(crate) name: String,
    /// The name as the statement qualifies it, quoted.
    pub(crate) sql: String,
    pub(crate) location: usize,
    pub(crate) has_alias: bool,
    pub(crate) access: Access,
    pub(crate) keys: Option<Vec<Key>>,
    /// See [`Scope::filters`].
    pub(crate) filters: Vec<String>,
    /// The columns that a `COPY` of the table returns.
    pub(crate) copied: Option<String>,
    /// See [`Scope::dependent_columns`].
    pub(crate) grouped: Option<(usize, String)>,
    pub(crate) system_columns: Vec<SystemColumn>,
}

#[derive(Debug, Default)]
pub(crate) struct References {
    pub(crate) all: Vec<Reference>,
    /// An object that needs a node with the statement's keys.
    pub(crate) local: Option<String>,
    /// A copied table whose policies must not apply.
    pub(crate) without_policies: Option<String>,
    pub(crate) borrows_children: bool,
    pub(crate) has_upsert: bool,
    /// Whether the statement names other relations.
    pub(crate) has_others: bool,
}

/// Whether a function runs SQL that it receives as text.
pub(crate) fn runs_sql(name: &str) -> bool {
    name.contains("_to_xml")
        || name.starts_with("crosstab")
        || matches!(name, "ts_stat" | "ts_rewrite" | "connectby")
}

pub(crate) struct Finder<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) found: References,
    /// The access of the tables in a FROM clause.
    pub(crate) access: Access,
    /// See [`system_columns::compared_locations`]; `None` if the statement names no system column.
    pub(crate) compared: Option<Vec<usize>>,
}

type Visited = Result<(), Refusal>;

impl Finder<'_> {
    pub(crate) fn visit(&mut self, node: &Value, outer: Option<&Scope<'_>>) -> Visited {
        let (kind, fields) = open(node);
        match kind {
            "SelectStmt" => return self.select(fields, outer),
            "UpdateStmt" => return self.query(fields, "from_clause", "where_clause", None),
            "DeleteStmt" => return self.query(fields, "using_clause", "where_clause", None),
            "MergeStmt" => return self.query(fields, "source_relation", "", None),
            "InsertStmt" => self.insert(fields)?,
            "CopyStmt" if !fields["relation"].is_null() => self.copy(fields)?,
            "LockingClause" => return Ok(()),
            "RangeVar" if self.is_partial(text(&fields["relname"])) => {
                return Err(Refusal::of("TABLESAMPLE", "Use WHERE random() < fraction."));
            }
            "RangeVar" => self.note(text(&fields["relname"]), Use::Read)?,
            "CommonTableExpr" if self.is_partial(text(&fields["ctename"])) => {
                return Err(Refusal::of(
                    "a WITH query with the name of a table",
                    "Rename the WITH query.",
                ));
            }
            // `row.function` is a call too.
            "ColumnRef" | "AIndirection" => {
                let parts = names(&fields["fields"]).into_iter().skip(1).last();
                parts
                    .into_iter()
                    .chain(names(&fields["indirection"]))
                    .try_for_each(|name| self.note(name, Use::Call))?;
            }
            _ => {}
        }
        if let Some(name) = names(&fields["funcname"]).last() {
            self.note(name, Use::Call)?;
        }
        tree::children(fields).try_for_each(|child| self.visit(child, outer))
    }

    /// Records the use of an object that may depend on a partially stored table.
    pub(crate) fn note(&mut self, name: &str, used: Use) -> Visited {
        if used == Use::Call && runs_sql(name) {
            return Err(Refusal::indirect(name));
        }
        for (_, need) in
            self.schema.dependents.get(name).into_iter().flatten().filter(|(when, _)| *when == used)
        {
            match need {
                Need::Children => self.found.borrows_children = true,
                Need::Local => self.found.local = Some(name.to_owned()),
                Need::Refused => return Err(Refusal::indirect(name)),
            }
        }
        Ok(())
    }

    fn is_partial(&self, name: &str) -> bool {
        self.schema.tables.contains_key(name) || self.schema.views.contains_key(name)
    }

    fn select(&mut self, select: &Value, outer: Option<&Scope<'_>>) -> Visited {
        let access = self.access;
        if !lacks(select, &["locking_clause"]) {
            self.access = Access::Change;
        }
        for operand in
            [&select["larg"], &select["rarg"]].into_iter().filter(|operand| !operand.is_null())
        {
            self.select(operand, outer)?;
        }
        self.query(select, "from_clause", "where_clause", outer)?;
        self.access = access;
        Ok(())
    }

    /// Visits a query level whose FROM and WHERE clauses are in the fields with these names.
    fn query(
        &mut self,
        query: &Value,
        from: &str,
        condition: &str,
        outer: Option<&Scope<'_>>,
    ) -> Visited {
        let target = &query["relation"];
        let items: Vec<_> = [target, &query[from]]
            .into_iter()
            .filter(|item| item.is_object())
            .chain(list(&query[from]))
            .collect();
        let scope = Scope::new(self.schema, &items, &query[condition], outer);
        self.found.has_upsert |= !lacks(query, &["merge_when_clauses"]);
        self.note(text(&target["relname"]), Use::Write)?;
        for (place, Item { kind, fields, keys, .. }) in scope.items.iter().enumerate() {
            if *kind == "RangeVar" {
                let access =
                    if place == 0 && target.is_object() { Access::Change } else { self.access };
                if let Some(reference) = self.add(query, fields, access)? {
                    (reference.keys, reference.filters) = (keys.clone(), scope.filters(place));
                    reference.grouped = scope.dependent_columns(place, query);
                }
            } else {
                self.visit(fields, None)?;
            }
        }
        for condition in &scope.conditions {
            self.visit(condition.node, Some(&scope).filter(|_| condition.visible == scope.all()))?;
        }
        for (name, clause) in query.as_object().into_iter().flatten() {
            if ![from, condition, "larg", "rarg"].contains(&name.as_str()) {
                self.visit(clause, Some(&scope).filter(|_| name == "target_list"))?;
            }
        }
        Ok(())
    }

    fn insert(&mut self, insert: &Value) -> Visited {
        let (name, is_upsert) =
            (text(&insert["relation"]["relname"]), !insert["on_conflict_clause"].is_null());
        let table = self.schema.tables.get(name).and_then(Option::as_ref);
        self.note(name, Use::Write)?;
        self.found.has_upsert |= is_upsert;
        if let Some(reference) = self.add(
            insert,
            &insert["relation"],
            if is_upsert { Access::Change } else { Access::Insert },
        )? && let Some(table) = table
            && let Some(values) = inserted_keys(insert, table)
        {
            reference.keys = values.iter().map(|value| scope::key(value, table.r#type)).collect();
            let printed: Option<Vec<_>> =
                values.iter().map(|value| expression::print(value, &|_| None)).collect();
            let printed = printed.filter(|_| is_upsert && reference.keys.is_some());
            reference.filters.extend(printed.map(|values| {
                format!("t.{} in ({})", quote::ident(&table.key), values.join(", "))
            }));
        }
        Ok(())
    }

    fn copy(&mut self, copy: &Value) -> Visited {
        let (relation, mut columns) = (&copy["relation"], names(&copy["attlist"]));
        if copy["is_from"] == true {
            return self.insert(copy);
        }
        if let Some(Some(table)) =
            self.schema.tables.get(text(&relation["relname"])).filter(|_| columns.is_empty())
        {
            columns.extend(
                table
                    .columns
                    .iter()
                    .filter(|column| !column.is_generated)
                    .map(|column| column.name.as_str()),
            );
        }
        let columns: Vec<_> = columns.into_iter().map(quote::ident).collect();
        if self
            .schema
            .dependents
            .get(text(&relation["relname"]))
            .is_some_and(|needs| needs.iter().any(|need| need.0 == Use::Read))
        {
            self.found.without_policies = Some(tree::relation_sql(relation));
        }
        if let Some(reference) = self.add(copy, relation, Access::Read)? {
            reference.copied =
                Some(if columns.is_empty() { "*".to_owned() } else { columns.join(", ") });
        }
        Ok(())
    }

    fn add(
        &mut self,
        query: &Value,
        relation: &Value,
        access: Access,
    ) -> Result<Option<&mut Reference>, Refusal> {
        let name = text(&relation["relname"]);
        if self.found.without_policies.is_none() {
            self.note(name, Use::Read)?;
        }
        if !self.is_partial(name) {
            self.found.has_others = true;
            return Ok(None);
        }
        self.found.all.push(Reference {
            name: name.to_owned(),
            sql: tree::relation_sql(relation),
            location: tree::location(relation),
            has_alias: !relation["alias"].is_null(),
            access,
            keys: None,
            filters: Vec::new(),
            copied: None,
            grouped: None,
            system_columns: self
                .compared
                .iter()
                .flat_map(|compared| system_columns::of(query, relation, compared))
                .collect(),
        });
        Ok(self.found.all.last_mut())
    }
}

/// The shard key of each row of an `INSERT … VALUES`.
fn inserted_keys<'a>(insert: &'a Value, table: &Table) -> Option<Vec<&'a Value>> {
    let place = match list(&insert["cols"]) {
        [] => table.columns.iter().position(|column| column.name == table.key),
        columns => columns.iter().position(|column| open(column).1["name"] == table.key),
    }?;
    let rows = list(&fields(&insert["select_stmt"], "SelectStmt")?["values_lists"]);
    rows.first()?;
    rows.iter().map(|row| list(row).get(place)).collect()
}
