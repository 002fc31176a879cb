//! Divides a query into a branch that each node runs on its shards, and a query that combines the results.
//!
//! This applies to one table, or tables that are joined by their shard keys, with `count`, `sum`, `min`, `max`, `avg`,
//! `GROUP BY`, `HAVING`, `ORDER BY` and `LIMIT`.

use std::cell::RefCell;

use pg_query::protobuf::{AExprKind, LimitOption};
use serde_json::Value;
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text};

use crate::expression::{self, clause, local, remote};
use crate::names::Names;
use crate::scope::Scope;

#[derive(Debug)]
pub(crate) struct Pushdown {
    /// The names of the tables.
    pub(crate) tables: Vec<String>,
    branch: String,
    /// The number of the branch's columns.
    width: usize,
    /// The select list of the combining query, and its clauses after FROM.
    targets: String,
    clauses: String,
}

/// A column of the branch.
#[derive(PartialEq)]
struct Part {
    sql: String,
    is_aggregate: bool,
}

struct Splitter<'a> {
    scope: Scope<'a>,
    /// Whether the catalog reports the types of columns.
    has_types: bool,
    parts: RefCell<Vec<Part>>,
    /// The name and the expression of each result column.
    outputs: Vec<(String, Value)>,
}

impl Pushdown {
    /// Splits a statement for pushdown; `None` if the statement has an unsupported form, or would not benefit.
    pub(crate) fn of(known: Names<'_>, statement: &Value) -> Option<Self> {
        let schema = known.schema;
        let select =
            fields(statement, "SelectStmt").filter(|it| !expression::is_overloaded(schema, it))?;
        let from: Vec<_> = list(&select["from_clause"]).iter().collect();
        let scope = Scope::new(known, &from, &select["where_clause"], None);
        let is_simple = lacks(
            select,
            &["distinct_clause", "into_clause", "window_clause", "locking_clause", "with_clause"],
        ) && select["limit_option"] != LimitOption::WithTies as i32;
        (is_simple && is_colocated(schema, &scope)?).then_some(())?;
        let outputs =
            list(&select["target_list"]).iter().map(|target| outputs(&scope, open(target).1));
        let outputs = outputs.collect::<Option<Vec<_>>>()?.concat();
        Splitter { scope, has_types: schema.is_guarded, parts: RefCell::default(), outputs }
            .split(select)
    }

    /// The whole query. The `original` is never executed, but determines the errors and the types of the parameters.
    pub(crate) fn sql(&self, original: &str, ticket: &str, shards: i64) -> String {
        let Self { tables, branch, width, targets, clauses } = self;
        let each = |sql: fn(usize) -> String| (1..=*width).map(sql).collect::<Vec<_>>().join(", ");
        let sources: String = (1..)
            .zip(tables)
            .map(|(n, table)| format!(", synapsedb_{n} as not materialized (table {table})"))
            .collect();
        let tables =
            tables.iter().map(|table| quote::literal(table)).collect::<Vec<_>>().join(", ");
        let texts =
            each(|n| format!("case num_nulls(c{n}) when 0 then concat(c{n}) end collate \"C\""));
        let parts = [
            ("original", original),
            ("sources", &sources),
            ("targets", &local(targets)),
            ("values", &each(|n| format!("synapsedb.cast_like(texts[{n}], example.c{n}) as c{n}"))),
            ("arguments", &format!("'{ticket}', '{shards}', array[{tables}]::regclass[]")),
            ("remote", &remote(&format!("select array[{texts}]::text from ({branch}) branch"))),
            ("branch", &local(branch)),
            ("clauses", &local(clauses)),
        ];
        quote::fill(include_str!("combine.sql"), &parts)
    }
}

impl Splitter<'_> {
    fn split(self, select: &Value) -> Option<Pushdown> {
        for key in list(&select["group_clause"]) {
            let is_input = self.scope.column(key, self.scope.all()).is_some();
            self.part(
                self.branch_sql(self.output(key).filter(|_| !is_input).unwrap_or(key))?,
                false,
            );
        }
        let key_count = self.parts.borrow().len();
        let target = |(name, node): &(String, Value)| {
            Some(format!("{} as {}", self.combining_sql(node)?, quote::ident(name)))
        };
        let targets = self.outputs.iter().map(target).collect::<Option<Vec<_>>>()?.join(", ");
        let optional = |keyword: &str, name: &str| match &select[name] {
            Value::Null => Some(String::new()),
            node => Some(format!(" {keyword} {}", self.combining_sql(node)?)),
        };
        let order = self.order(select, Self::combining_sql)?;
        let (limit, offset) = (optional("", "limit_count")?, optional("", "limit_offset")?);
        let mut clauses = [
            optional("having", "having_clause")?,
            order,
            optional("limit", "limit_count")?,
            optional("offset", "limit_offset")?,
        ]
        .concat();
        let parts = self.parts.take();
        let mut branch = self.source(select, &parts)?;
        if parts.iter().any(|part| part.is_aggregate)
            || !lacks(select, &["group_clause", "having_clause"])
        {
            let (keys, others) = parts.split_at(key_count);
            others
                .iter()
                .all(|part| part.is_aggregate || self.depends_on(keys, part))
                .then_some(())?;
            let keys = || (1..).zip(&parts).filter(|(_, part)| !part.is_aggregate).map(|(n, _)| n);
            branch.push_str(&clause("group by", keys().map(|n: usize| n.to_string()), ", "));
            clauses.insert_str(0, &clause("group by", keys().map(|n| format!("parts.c{n}")), ", "));
        } else if !limit.is_empty() {
            let offset = if offset.is_empty() { "0" } else { &offset };
            branch.push_str(&format!(
                "{} limit least({limit}::bigint::numeric + {offset}::bigint, 1e18)",
                self.order(select, Self::branch_sql)?
            ));
        } else if self.scope.items.len() == 1 {
            return None;
        }
        let tables = self.scope.items.iter().map(|item| tree::relation_sql(item.fields)).collect();
        (!parts.is_empty()).then_some(Pushdown {
            tables,
            branch,
            width: parts.len(),
            targets,
            clauses,
        })
    }

    /// Whether a part is a column of a table whose primary key is among the keys, so that it splits no group.
    fn depends_on(&self, keys: &[Part], part: &Part) -> bool {
        self.scope.all().filter_map(|place| Some((place, self.scope.items[place].table?))).any(
            |(place, table)| {
                table
                    .primary_key()
                    .all(|name| keys.iter().any(|key| key.sql == column_sql((place, name))))
                    && table
                        .columns
                        .iter()
                        .any(|it| !it.lacks_equality && part.sql == column_sql((place, &it.name)))
            },
        )
    }

    /// The branch up to its WHERE clause.
    fn source(&self, select: &Value, parts: &[Part]) -> Option<String> {
        let conditions = self.scope.conditions.iter().map(|condition| {
            expression::print(condition.node, &|node| {
                self.scope.column(node, condition.visible.clone()).map(column_sql)
            })
        });
        let mut conditions = conditions.collect::<Option<Vec<_>>>()?;
        if !lacks(select, &["group_clause"]) {
            // As in PostgreSQL, conditions without aggregates exclude rows before an aggregate can fail on them.
            let having = tree::conjuncts(&select["having_clause"]);
            conditions.extend(having.into_iter().filter_map(|node| self.branch_sql(node)));
        }
        Some(
            [
                clause(
                    "select",
                    (1..).zip(parts).map(|(n, part)| format!("{} as c{n}", part.sql)),
                    ", ",
                ),
                clause(
                    "from",
                    self.scope.all().map(|place| format!("synapsedb_{}", place + 1)),
                    ", ",
                ),
                clause("where", conditions, " and "),
            ]
            .concat(),
        )
    }

    fn order(&self, select: &Value, print: fn(&Self, &Value) -> Option<String>) -> Option<String> {
        let key = |sort: &Value| {
            let sort = open(sort).1;
            let node = Some(self.output(&sort["node"]).unwrap_or(&sort["node"]))
                .filter(|node| fields(node, "AConst").is_none())?;
            Some(print(self, node)? + &expression::direction(sort)?)
        };
        Some(clause(
            "order by",
            list(&select["sort_clause"]).iter().map(key).collect::<Option<Vec<_>>>()?,
            ", ",
        ))
    }

    /// The result column that a number or a bare name denotes.
    fn output(&self, node: &Value) -> Option<&Value> {
        let found = match tree::integer(node) {
            Some(number) => self.outputs.get(usize::try_from(number - 1).ok()?),
            None => self.outputs.iter().find(|(name, _)| names(&open(node).1["fields"]) == [name]),
        };
        found.map(|(_, node)| node)
    }

    fn branch_sql(&self, node: &Value) -> Option<String> {
        expression::print(node, &|node| self.scope.column(node, self.scope.all()).map(column_sql))
    }

    fn combining_sql(&self, node: &Value) -> Option<String> {
        expression::print(node, &|node| match self.branch_sql(node) {
            Some(sql) => {
                let is_part = fields(node, "ColumnRef").is_some()
                    || fields(node, "AConst").is_none()
                        && self.parts.borrow().iter().any(|part| part.sql == sql);
                is_part.then(|| self.part(sql, false))
            }
            None => self.aggregate(fields(node, "FuncCall")?),
        })
    }

    fn aggregate(&self, call: &Value) -> Option<String> {
        lacks(call, &["agg_order", "agg_distinct", "over", "func_variadic"]).then_some(())?;
        let argument = match list(&call["args"]) {
            [] => "*".to_owned(),
            [argument] => self.branch_sql(argument)?,
            _ => return None,
        };
        let filter = match &call["agg_filter"] {
            Value::Null => String::new(),
            condition => format!(" filter (where {})", self.branch_sql(condition)?),
        };
        let part =
            |name: &str, argument: &str| self.part(format!("{name}({argument}){filter}"), true);
        Some(match built_in(&call["funcname"]) {
            "count" => format!("coalesce(sum({}), 0)::bigint", part("count", &argument)),
            "sum" => format!(
                "synapsedb.cast_like(sum({0}), (array_agg({0}))[1])",
                part("sum", &argument)
            ),
            "avg" if !list(&call["args"]).iter().any(|it| self.has_extension_type(it)) => {
                // avg() adds `real` as `double precision`. The product provides that type, and is never computed.
                let widened = format!("case when true then {argument} else {argument} * 1 end");
                format!("(sum({}) / sum({}))", part("sum", &widened), part("count", &argument))
            }
            name @ ("min" | "max" | "bool_and" | "bool_or") => {
                format!("{name}({})", part(name, &argument))
            }
            _ => return None,
        })
    }

    /// Whether the node is a column of a type such as `vector`, which may lack the operators that combine averages.
    fn has_extension_type(&self, node: &Value) -> bool {
        let column = self.scope.column(node, self.scope.all());
        let column = column.and_then(|(place, name)| self.scope.items[place].table?.column(name));
        self.has_types && column.is_some_and(|it| it.r#type.is_none())
    }

    /// Adds a column to the branch, and returns its name in the combining query.
    fn part(&self, sql: String, is_aggregate: bool) -> String {
        let (mut parts, part) = (self.parts.borrow_mut(), Part { sql, is_aggregate });
        let place = parts.iter().position(|known| *known == part).unwrap_or(parts.len());
        if place == parts.len() {
            parts.push(part);
        }
        format!("parts.c{}", place + 1)
    }
}

fn column_sql((place, name): (usize, &str)) -> String {
    format!("synapsedb_{}.{}", place + 1, quote::ident(name))
}

/// Whether the table rows that are joined into each result row are stored on the same nodes.
fn is_colocated(schema: &Schema, scope: &Scope<'_>) -> Option<bool> {
    let nodes = |place: usize| {
        Some(&schema.placements.0.get(&scope.items.get(place)?.table?.qualified)?.nodes)
    };
    let (first, mut joined) = (nodes(0)?, vec![0]);
    let pairs: Vec<_> =
        scope.conditions.iter().filter_map(|condition| scope.joined_keys(condition)).collect();
    while let Some(pair) =
        pairs.iter().find(|[left, right]| joined.contains(left) != joined.contains(right))
    {
        joined.extend(pair);
    }
    Some(
        scope.is_product
            && scope.all().all(|place| joined.contains(&place) && nodes(place) == Some(first)),
    )
}

/// The result columns of an entry of the select list.
fn outputs(scope: &Scope<'_>, target: &Value) -> Option<Vec<(String, Value)>> {
    let (kind, fields) = open(&target["val"]);
    let parts = names(&fields["fields"]);
    if let [qualifiers @ .., ""] = &parts[..] {
        let mut all = Vec::new();
        for item in scope
            .items
            .iter()
            .filter(|item| qualifiers.last().is_none_or(|alias| *alias == item.alias))
        {
            for column in &item.table?.columns {
                let parts = [item.alias, &column.name]
                    .map(|part| serde_json::json!({"node": {"String": {"sval": part}}}));
                all.push((
                    column.name.clone(),
                    serde_json::json!({"node": {"ColumnRef": {"fields": parts}}}),
                ));
            }
        }
        return Some(all);
    }
    let name = match (text(&target["name"]), kind) {
        ("", "ColumnRef") => parts.last()?,
        ("", "FuncCall") => built_in(&fields["funcname"]),
        ("", "CoalesceExpr") => "coalesce",
        ("", "AExpr") if fields["kind"] == AExprKind::AexprNullif as i32 => "nullif",
        ("", "AExpr" | "AConst") => "?column?",
        ("", _) => return None,
        (name, _) => name,
    };
    Some(vec![(name.to_owned(), target["val"].clone())])
}
