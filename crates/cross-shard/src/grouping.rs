//! Keeps a query that groups by a primary key valid when a function replaces the table. A function has no key, so its
//! other columns must be grouped or aggregated. They are constant within each group, which therefore stays the same.

use pg_query::protobuf::GroupingSetKind;
use serde_json::Value;
use synapsedb_core::shard::schema::{Column, Table};
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, fields, list, names, open};

use crate::tokens::{Edit, Tokens};

/// The clauses that are evaluated for each group.
const CLAUSES: [&str; 5] =
    ["target_list", "having_clause", "sort_clause", "window_clause", "distinct_clause"];

/// A table of a query level.
pub(crate) struct Grouping<'a> {
    pub(crate) query: &'a Value,
    pub(crate) table: &'a Table,
    pub(crate) alias: &'a str,
    pub(crate) is_only_item: bool,
    pub(crate) aggregates: &'a [String],
}

impl<'a> Grouping<'a> {
    /// The edits that keep the query valid; `None` unless every grouping set contains the primary key.
    pub(crate) fn edits(&self, tokens: &Tokens<'_>) -> Option<Vec<Edit>> {
        let clause = list(&self.query["group_clause"]);
        let first =
            tree::find(clause.first()?, "location").into_iter().filter_map(Value::as_u64).min()?;
        self.table
            .primary_key()
            .all(|name| clause.iter().any(|key| self.always_has(key, name)))
            .then_some(())?;
        let by = (0..tokens.at(first as usize)).rfind(|at| tokens.is(*at, "by"))?;
        let start = tokens.start(by + 1 + usize::from(tokens.is(by + 1, "all distinct")));
        let keys: Vec<_> = clause.iter().flat_map(|key| self.expressions(key)).collect();
        let (mut uses, mut edits) = (Vec::new(), Vec::new());
        CLAUSES.iter().for_each(|clause| self.find_uses(&self.query[*clause], false, &mut uses));
        for column in self.table.columns.iter().filter(|column| !column.lacks_equality) {
            if uses.iter().any(|(used, _)| {
                self.name(used).is_some_and(|it| it.is_empty() || it == column.name)
            }) && !keys.iter().any(|key| self.name(key) == Some(&column.name))
            {
                edits.push((
                    start..start,
                    format!(" {}, ", quote::qualified(self.alias, &column.name)),
                ));
            }
        }
        let grouped = keys.iter().flat_map(|key| tree::find(key, "ColumnRef"));
        let grouped: Vec<_> = grouped.filter_map(|column| names(&column["fields"]).pop()).collect();
        for (used, _) in uses.into_iter().filter(|(_, is_certain)| *is_certain) {
            let location = tree::location(open(used).1);
            let range = location..tokens.start(tokens.after_name(tokens.at(location)));
            edits.extend(self.aggregated(used, &grouped).map(|sql| (range, sql)));
        }
        Some(edits)
    }

    /// The replacement for a use of values that cannot be grouped. A subquery preserves the name of the result column.
    fn aggregated(&self, used: &Value, grouped: &[&str]) -> Option<String> {
        let any = |sql: String, name| {
            format!("(select synapsedb.any_value({sql}) as {}) ", quote::ident(name))
        };
        let is_needed =
            |column: &Column| column.lacks_equality && !grouped.contains(&column.name.as_str());
        let print = |column: &'a Column| {
            let sql = quote::qualified(self.alias, &column.name);
            if is_needed(column) { any(sql, column.name.as_str()) } else { sql + " " }
        };
        let (name, is_bare) = (self.name(used)?, list(&open(used).1["fields"]).len() == 1);
        let is_target =
            list(&self.query["target_list"]).iter().any(|target| open(target).1["val"] == *used);
        if let Some(column) = self.table.column(name) {
            is_needed(column).then(|| print(column))
        } else if name.is_empty() && is_target {
            (self.table.columns.iter().any(is_needed) && (self.is_only_item || !is_bare))
                .then(|| self.table.columns.iter().map(print).collect::<Vec<_>>().join(", "))
        } else {
            // Elsewhere, `t.*` can stand for a list of columns.
            let is_argument = || {
                tree::find(self.query, "FuncCall").iter().any(|it| list(&it["args"]).contains(used))
            };
            let is_row =
                if is_bare { name == self.alias } else { name.is_empty() && is_argument() };
            let sql = quote::ident(self.alias) + if is_bare { "" } else { ".*" };
            (is_row && !grouped.contains(&name)).then(|| any(sql, self.alias))
        }
    }

    /// Collects the columns outside of aggregates, and whether each certainly belongs to this query level.
    fn find_uses(&self, node: &'a Value, is_nested: bool, uses: &mut Vec<(&'a Value, bool)>) {
        let (kind, fields) = open(node);
        let is_aggregate = |name: &&str| self.aggregates.iter().any(|known| known == name);
        match kind {
            "ColumnRef" => uses.push((node, !is_nested)),
            "SortBy" if self.output(&fields["node"]).is_some() => {
                uses.push((&fields["node"], false))
            }
            "FuncCall"
                if !is_nested
                    && fields["over"].is_null()
                    && names(&fields["funcname"]).last().is_some_and(is_aggregate) => {}
            _ => tree::children(fields)
                .for_each(|child| self.find_uses(child, is_nested || kind == "SelectStmt", uses)),
        }
    }

    fn always_has(&self, key: &'a Value, name: &str) -> bool {
        match fields(key, "GroupingSet") {
            Some(set) => {
                set["kind"] == GroupingSetKind::GroupingSetSets as i32
                    && list(&set["content"]).iter().all(|key| self.always_has(key, name))
            }
            None => self.expressions(key).iter().any(|key| self.name(key) == Some(name)),
        }
    }

    /// The expressions in an element of GROUP BY.
    fn expressions(&self, key: &'a Value) -> Vec<&'a Value> {
        let parts = match open(key) {
            ("GroupingSet", set) => &set["content"],
            ("RowExpr", row) => &row["args"],
            _ if self.name(key).is_some_and(|name| self.table.column(name).is_some()) => {
                return vec![key];
            }
            _ => {
                return vec![
                    self.output(key).filter(|it| tree::integer(it).is_none()).unwrap_or(key),
                ];
            }
        };
        list(parts).iter().flat_map(|part| self.expressions(part)).collect()
    }

    /// The result column that a number or an alias denotes.
    fn output(&self, node: &Value) -> Option<&'a Value> {
        let mut targets = list(&self.query["target_list"]).iter().map(|target| open(target).1);
        let target = match tree::integer(node) {
            Some(number) => targets
                .take_while(|target| !is_star(&target["val"]))
                .nth(usize::try_from(number - 1).ok()?),
            None => targets
                .find(|target| names(&open(node).1["fields"]) == [tree::text(&target["name"])]),
        };
        Some(&target?["val"])
    }

    /// The last part of a column reference, unless another table qualifies it. A number can denote a column of `*`.
    fn name<'n>(&'n self, node: &'n Value) -> Option<&'n str> {
        if let Some(number) = tree::integer(node) {
            let first = &open(&self.query["target_list"][0]).1["val"];
            let parts = names(&open(first).1["fields"]);
            let column = self.table.columns.get(usize::try_from(number - 1).ok()?)?;
            return (parts == [self.alias, ""] || parts == [""] && self.is_only_item)
                .then_some(&column.name);
        }
        let mut parts = names(&fields(node, "ColumnRef")?["fields"]);
        parts.pop().filter(|_| parts.last().is_none_or(|alias| *alias == self.alias))
    }
}

fn is_star(node: &Value) -> bool {
    ["fields", "indirection"]
        .iter()
        .any(|name| list(&open(node).1[*name]).iter().any(|it| open(it).0 == "AStar"))
}
