//! Reads from the output of `EXPLAIN (VERBOSE, FORMAT JSON)` which rows each scan needs.
//!
//! The result of a plan depends only on the rows that pass the filters of its scans. The statement therefore has the
//! same result on every subset of the tables that contains those rows, however it is planned there.

use pg_query::protobuf::{AExprKind, BoolExprType};
use serde_json::Value;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::{Schema, Table};
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text};

use crate::collation::Collations;
use crate::encoding::Encoding;
use crate::names::Relations;
use crate::{expression, scope};

/// Some rows `t` of a table.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub(crate) shards: ShardSet,
    pub(crate) condition: String,
    /// The condition without the parts that [can fail](expression::may_fail).
    pub(crate) fallback: String,
    /// An ORDER BY clause, which can be empty, and how many rows are needed in that order.
    pub(crate) first: Option<(String, i64)>,
    /// Whether the condition is the whole filter of one scan.
    pub(crate) is_exact: bool,
}

/// A scan of a partially stored table.
pub(crate) struct Scan<'a> {
    pub(crate) table: &'a Table,
    pub(crate) rows: Selection,
    /// The statement changes its rows.
    pub(crate) is_target: bool,
    /// The statement may lock its rows.
    pub(crate) is_locked: bool,
    /// A condition was omitted because its collation is unknown.
    pub(crate) lacks_collation: bool,
}

pub(crate) struct Reader<'a, 'c> {
    pub(crate) schema: &'a Schema,
    pub(crate) relations: &'a Relations,
    pub(crate) encoding: Encoding,
    /// The most rows that any Limit node reads, which a plan does not show.
    pub(crate) limit: Option<i64>,
    pub(crate) collations: Collations<'c>,
    /// Whether the statement may change a setting while it runs.
    pub(crate) changes_settings: bool,
}

/// How the ancestors of a plan node use its rows.
#[derive(Clone, Copy, Default)]
struct Context<'a> {
    target: &'a str,
    is_locked: bool,
    /// The sort keys, and the number of rows that the ancestors read.
    first: Option<(&'a [Value], i64)>,
}

/// Prints the expressions of one scan.
struct Printer<'a> {
    reader: &'a Reader<'a, 'a>,
    table: &'a Table,
    alias: &'a str,
}

impl Selection {
    /// All rows of the shards, or none.
    pub(crate) fn constant(shards: ShardSet, value: bool) -> Self {
        let (condition, fallback) = (value.to_string(), value.to_string());
        Self { shards, condition, fallback, first: None, is_exact: false }
    }

    pub(crate) fn union<'a>(parts: impl Iterator<Item = &'a Self>, keeps_limits: bool) -> Self {
        let parts: Vec<_> = parts.collect();
        if let [only] = parts[..] {
            return only.clone();
        }
        let condition = |Self { condition, first, .. }: &Self| match first {
            Some((order, count)) if keeps_limits => format!(
                " or row(t.*)::text in (select row(t.*)::text from synapsedb_1 t \
                 where {condition} {order} limit {count})"
            ),
            _ => format!(" or {condition}"),
        };
        let fallback = |part: &&Self| match part.fallback == part.condition {
            true => condition(part),
            false => format!(" or {}", part.fallback),
        };
        Self {
            fallback: format!("(false{})", String::from_iter(parts.iter().map(fallback))),
            shards: parts.iter().fold(ShardSet::default(), |all, part| all.with(part.shards)),
            condition: format!("(false{})", String::from_iter(parts.into_iter().map(condition))),
            first: None,
            is_exact: false,
        }
    }
}

impl<'a> Reader<'a, '_> {
    pub(crate) fn scans(&self, plans: &Value) -> Vec<Scan<'a>> {
        let mut scans = Vec::new();
        let mut pending: Vec<_> =
            list(plans).iter().map(|it| (&it["Plan"], Context::default())).collect();
        while let Some((node, mut context)) = pending.pop() {
            if matches!(text(&node["Parent Relationship"]), "InitPlan" | "SubPlan") {
                // Only EXISTS and WITH can have a query without columns.
                let is_exists =
                    lacks(node, &["Output"]) && !text(&node["Subplan Name"]).starts_with("CTE");
                context = Context { first: is_exists.then_some((&[], 1)), ..Context::default() };
            }
            let first = context.first.take();
            match text(&node["Node Type"]) {
                "ModifyTable" => context.target = text(&node["Alias"]),
                "Limit" => context.first = self.limit.map(|count| (&[][..], count)),
                "LockRows" => (context.is_locked, context.first) = (true, first),
                "Result" if lacks(node, &["Filter"]) => context.first = first,
                "Sort" => {
                    let unsorted = first.filter(|(keys, _)| keys.is_empty());
                    context.first = unsorted.map(|(_, count)| (list(&node["Sort Key"]), count));
                }
                "Seq Scan" => scans.extend(self.scan(node, Context { first, ..context })),
                _ => scans.extend(self.scan(node, context)),
            }
            pending.extend(list(&node["Plans"]).iter().map(|child| (child, context)));
        }
        scans
    }

    fn scan(&self, node: &Value, context: Context<'_>) -> Option<Scan<'a>> {
        let name = quote::qualified(node["Schema"].as_str()?, node["Relation Name"].as_str()?);
        let (table, alias) = (self.relations.get(&name)?.table.as_ref()?, text(&node["Alias"]));
        let printer = Printer { reader: self, table, alias };
        let (mut shards, mut condition, mut first) =
            (ShardSet::ALL, "true".to_owned(), context.first);
        let (mut fallback, mut is_complete, mut lacks_collation) = (condition.clone(), true, false);
        for conjunct in node["Filter"].as_str().map(conjuncts).unwrap_or_default() {
            let node = parse("where", conjunct, "where_clause");
            match printer.print(&node).filter(|_| is_complete || !expression::may_fail(&node)) {
                Some(_) if !self.collations.preserves_condition(table, &node) => {
                    (first, is_complete, lacks_collation) = (None, false, true);
                }
                Some(sql) => {
                    condition = condition + " and " + &sql;
                    if !expression::may_fail(&node) {
                        fallback = fallback + " and " + &sql;
                    }
                    shards = shards.within(printer.shards(&node).unwrap_or(ShardSet::ALL));
                }
                None => (first, is_complete) = (None, false),
            }
        }
        let first = first.and_then(|(keys, count)| Some((printer.order(keys)?, count)));
        let is_exact = is_complete && node["Node Type"] == "Seq Scan";
        let rows = Selection { shards, condition, fallback, first, is_exact };
        Some(Scan {
            table,
            rows,
            is_target: alias == context.target,
            is_locked: context.is_locked,
            lacks_collation,
        })
    }
}

impl Printer<'_> {
    fn print(&self, node: &Value) -> Option<String> {
        // The client's parameters appear as constants, so this is the result of a subquery.
        (tree::find(node, "ParamRef").is_empty()
            && !expression::is_overloaded(self.reader.schema, node))
        .then_some(())?;
        expression::print(node, &|node| match open(node) {
            ("FuncCall", call)
                if built_in(&call["funcname"]) == "current_setting"
                    && !self.reader.changes_settings =>
            {
                let arguments =
                    expression::local(&expression::join(&call["args"], ", ", &|_| None)?);
                Some(format!("{0}current_setting({arguments}){0}", expression::LOCAL))
            }
            ("TypeCast", _) => Some(format!("t.{}::text", quote::ident(self.column(node)?))),
            _ => Some(format!("t.{}", quote::ident(self.column(node)?))),
        })
    }

    /// The name of the scan's column that a node refers to. A `varchar` column may be wrapped in its cast to `text`.
    fn column(&self, node: &Value) -> Option<&str> {
        let cast = fields(node, "TypeCast");
        let [alias, name] =
            names(&fields(cast.map_or(node, |it| &it["arg"]), "ColumnRef")?["fields"])[..]
        else {
            return None;
        };
        let column = self.table.column(name).filter(|_| alias == self.alias)?;
        let is_implicit = |cast: &Value| {
            built_in(&cast["type_name"]["names"]) == "text"
                && lacks(&cast["type_name"], &["array_bounds"])
                && column.r#type.as_ref().is_some_and(|it| it.starts_with("character varying"))
        };
        cast.is_none_or(is_implicit).then_some(column.name.as_str())
    }

    fn order(&self, keys: &[Value]) -> Option<String> {
        let key = |key: &Value| {
            let clause = parse("order by", text(key), "sort_clause");
            let sort = Some(open(&clause[0]).1)
                .filter(|sort| fields(&sort["node"], "AConst").is_none())
                .filter(|sort| self.reader.collations.preserves_order(self.table, &sort["node"]))?;
            Some(self.print(&sort["node"])? + &expression::direction(sort)?)
        };
        Some(expression::clause(
            "order by",
            keys.iter().map(key).collect::<Option<Vec<_>>>()?,
            ", ",
        ))
    }

    /// The shards of the rows that can satisfy a condition.
    fn shards(&self, node: &Value) -> Option<ShardSet> {
        let (kind, operation) = open(node);
        let mut parts = list(&operation["args"]).iter().map(|part| self.shards(part));
        if kind == "BoolExpr" && operation["boolop"] == BoolExprType::OrExpr as i32 {
            return parts.try_fold(ShardSet::default(), |all, part| Some(all.with(part?)));
        } else if kind == "BoolExpr" && operation["boolop"] == BoolExprType::AndExpr as i32 {
            return parts.flatten().reduce(ShardSet::within);
        }
        let (key_type, is_key) =
            (self.table.r#type, |node| self.column(node) == Some(&self.table.key));
        let shard = |value: &str| {
            key_type
                .shard_of_text(value.as_bytes())
                .filter(|_| value.is_ascii() || self.reader.encoding == Encoding::Utf8)
        };
        let (left, right) = (&operation["lexpr"], &operation["rexpr"]);
        (kind == "AExpr" && built_in(&operation["name"]) == "=").then_some(())?;
        if operation["kind"] == AExprKind::AexprOpAny as i32 && is_key(left) {
            let cast = fields(right, "TypeCast")
                .filter(|it| scope::is_key_type(&it["type_name"], key_type))?;
            let array = text(&fields(&cast["arg"], "AConst")?["val"]["Sval"]["sval"]);
            let elements =
                array.strip_prefix('{')?.strip_suffix('}').filter(|it| !it.contains(['"', '{']))?;
            return elements.split(',').map(shard).collect();
        }
        (operation["kind"] == AExprKind::AexprOp as i32).then_some(())?;
        let (_, value) = [(left, right), (right, left)].into_iter().find(|(one, _)| is_key(one))?;
        [shard(&scope::key(value, key_type)?.value(&[], |_| false)?)].into_iter().collect()
    }
}

/// A clause of `SELECT`; null if the text is not SQL, like `(SubPlan 1)`.
fn parse(keyword: &str, sql: &str, clause: &str) -> Value {
    pg_query::parse(&format!("select {keyword} {sql}"), 0)
        .map(|parsed| open(&tree::of(&parsed.protobuf)[0]["stmt"]).1[clause].clone())
        .unwrap_or_default()
}

/// The operands of a filter's outermost AND. The server encloses every operation in parentheses.
fn conjuncts(filter: &str) -> Vec<&str> {
    let (mut parts, mut start, mut depth, mut quote) = (Vec::new(), 1, 0, None);
    for (at, byte) in filter.bytes().enumerate() {
        match (quote, byte) {
            (Some(opening), _) => quote = quote.filter(|_| byte != opening),
            (None, b'\'' | b'"') => quote = Some(byte),
            (None, b'(') => depth += 1,
            (None, b')') => depth -= 1,
            (None, b' ') if depth == 1 && filter[at..].starts_with(" AND ") => {
                parts.push(&filter[start..at]);
                start = at + " AND".len();
            }
            _ => {}
        }
        if depth == 0 && at + 1 < filter.len() {
            return vec![filter];
        }
    }
    parts.push(if parts.is_empty() { filter } else { &filter[start..filter.len() - 1] });
    parts
}
