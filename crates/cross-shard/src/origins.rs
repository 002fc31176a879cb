//! Traces the values with which a statement equates a column. A plan shows neither the rows of `VALUES` nor the rows
//! with which an `INSERT` can conflict.

use pg_query::protobuf::{AExprKind, SubLinkType};
use serde_json::Value;
use synapsedb_core::shard::schema::Table;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text, variant};

use crate::expression::{self, Filter, print};
use crate::scope::{Condition, Scope};

/// Ends the recursion through an invalid WITH RECURSIVE.
const DEPTH_MAX: usize = 8;

/// Some columns of a unique index, each with the array of its inserted values.
pub(crate) type IndexValues = Vec<(String, String)>;

#[derive(Debug)]
pub(crate) struct Conflicts {
    /// The indexes to which ON CONFLICT may apply.
    pub(crate) arbiters: Vec<IndexValues>,
    /// The other indexes whose values are known. At the commit, their violation would look like a concurrent insert.
    pub(crate) others: Vec<IndexValues>,
}

/// Where the values of a column come from.
enum Origin<'a> {
    /// A query of one column that reads no table.
    Constants(String),
    /// The location of a relation, and the name of its column.
    Column(usize, &'a str),
}

#[derive(Clone, Copy)]
enum Wanted<'a> {
    Name(&'a str),
    Position(usize),
}

/// An equality between a table's column and a column of `source`, which is a FROM item or a subquery.
struct Link<'a> {
    column: &'a str,
    source: &'a Value,
    origin: Origin<'a>,
    /// The cast of that column, which it calls `c`.
    cast: Option<String>,
}

#[derive(Clone, Copy)]
pub(crate) struct Tracer<'a> {
    statement: &'a Value,
    depth: usize,
}

impl<'a> Tracer<'a> {
    pub(crate) fn new(statement: &'a Value) -> Self {
        Self { statement, depth: 0 }
    }

    /// The conditions that joins with constants impose on the rows `t` of an item, and the location of the relation
    /// whose rows provide its primary key or its `ctid`, if any. The last result has the other columns that must equal
    /// the column of that name in a relation, each with the relation's location.
    pub(crate) fn joins(
        self,
        scope: &Scope<'a>,
        place: usize,
    ) -> (Vec<Filter>, Option<usize>, Vec<(usize, String)>) {
        let Some(table) = scope.items[place].table else { return Default::default() };
        let links: Vec<_> = scope.items[place]
            .conditions
            .iter()
            .flat_map(|it| self.links(scope, place, it))
            .collect();
        let (mut filters, mut selected_by, mut shared) = (Vec::new(), None, Vec::new());
        for Link { column, source, origin, cast } in &links {
            let provides = |name: &str| {
                links.iter().any(|link| {
                    std::ptr::eq(link.source, *source)
                        && link.column == name
                        && matches!(link.origin, Origin::Column(_, other) if other == name)
                })
            };
            match origin {
                Origin::Constants(query) if *column != "ctid" => {
                    let converted =
                        cast.as_ref().map(|cast| format!("select {cast} from ({query}) v (c)"));
                    let sql = format!(
                        "t.{} in ({})",
                        quote::ident(column),
                        converted.as_ref().unwrap_or(query)
                    );
                    filters.push(Filter { sql, may_fail: cast.is_some() });
                }
                Origin::Column(location, _)
                    if provides("ctid") || table.primary_key().all(provides) =>
                {
                    selected_by = Some(*location);
                }
                Origin::Column(location, other) if other == column => {
                    shared.push((*location, (*column).to_owned()));
                }
                Origin::Constants(_) | Origin::Column(..) => {}
            }
        }
        (filters, selected_by, shared)
    }

    /// The existing rows with which the new rows of an `INSERT` can conflict.
    pub(crate) fn conflicts(self, insert: &'a Value, table: &Table) -> Conflicts {
        let inferred = list(&insert["on_conflict_clause"]["infer"]["index_elems"]);
        let is_inferred = |name: &String| inferred.iter().any(|it| open(it).1["name"] == **name);
        let has_columns =
            !inferred.is_empty() && inferred.iter().all(|it| open(it).1["name"] != "");
        let equality = |name: &String| {
            let (r#type, place) =
                (table.column(name)?.r#type.as_ref()?, inserted_position(insert, table, name)?);
            let cast = (!r#type.ends_with(']')).then(|| format!("::{type}"))?;
            let Origin::Constants(query) =
                self.query(&insert["select_stmt"], Wanted::Position(place), &cast)?
            else {
                return None;
            };
            Some((name.clone(), format!("array(select c{cast} from ({query}) v (c))")))
        };
        let (mut arbiters, mut others) = (Vec::new(), Vec::new());
        for columns in &table.unique {
            let values: IndexValues = columns.iter().filter_map(equality).collect();
            if !has_columns || columns.iter().all(is_inferred) {
                arbiters.push(values);
            } else if values.len() == columns.len() && values.len() > 1 {
                others.push(values);
            }
        }
        if arbiters.is_empty() {
            arbiters.push(Vec::new());
        }
        Conflicts { arbiters, others }
    }

    fn links(self, scope: &Scope<'a>, place: usize, condition: &Condition<'a>) -> Vec<Link<'a>> {
        let own = |node: &'a Value| match scope.column(node, condition.visible.clone()) {
            Some((item, name)) => (item == place).then_some(name),
            None => (scope.items.len() == 1 && names(&open(node).1["fields"]) == ["ctid"])
                .then_some("ctid"),
        };
        if let Some(using) =
            fields(condition.node, "String").filter(|_| condition.visible.len() == 2)
        {
            let (column, other) =
                (text(&using["sval"]), &scope.items[2 * condition.visible.start + 1 - place]);
            let origin = self.item(other.kind, other.fields, Wanted::Name(column));
            return Vec::from_iter(origin.map(|origin| Link {
                column,
                source: other.fields,
                origin,
                cast: None,
            }));
        } else if let Some((left, source)) = compared_subquery(condition.node) {
            let columns = fields(left, "RowExpr")
                .map_or(std::slice::from_ref(left), |row| list(&row["args"]));
            let link = |(at, node)| {
                Some(Link {
                    column: own(node)?,
                    source,
                    origin: self.query(source, Wanted::Position(at), "")?,
                    cast: None,
                })
            };
            return columns.iter().enumerate().filter_map(link).collect();
        }
        let Some((left, [right])) = crate::scope::equality(condition.node) else {
            return Vec::new();
        };
        let link = |(one, other): (&'a Value, &'a Value)| {
            let (cast, other) = match fields(other, "TypeCast") {
                Some(cast) => (
                    Some(print(other, &|it| fields(it, "ColumnRef").map(|_| "c".to_owned()))?),
                    &cast["arg"],
                ),
                None => (None, other),
            };
            let (column, (alias, name)) = (own(one)?, scope.qualified_name(other)?);
            let mut items =
                scope.items[condition.visible.clone()].iter().filter(|item| !item.alias.is_empty());
            items.find_map(|item| {
                let origin = self.item(item.kind, item.fields, Wanted::Name(name))?;
                let is_constant = matches!(origin, Origin::Constants(_));
                (alias.map_or(is_constant, |alias| alias == item.alias)
                    && (is_constant || cast.is_none()))
                .then(|| Link { column, source: item.fields, origin, cast: cast.clone() })
            })
        };
        [(left, right), (right, left)].into_iter().filter_map(link).collect()
    }

    fn item(self, kind: &str, item: &'a Value, wanted: Wanted<'a>) -> Option<Origin<'a>> {
        match (kind, wanted.renamed(&item["alias"]["colnames"])?) {
            ("RangeVar", wanted) if crate::names::is_cte(item) => {
                let all = tree::find(self.statement, "CommonTableExpr");
                let cte = all.into_iter().find(|cte| cte["location"] == item["cte"])?;
                self.query(&cte["ctequery"], wanted.renamed(&cte["aliascolnames"])?, "")
            }
            ("RangeVar", Wanted::Name(name)) => Some(Origin::Column(tree::location(item), name)),
            ("RangeSubselect", wanted) => self.query(&item["subquery"], wanted, ""),
            ("RangeFunction", wanted)
                if lacks(item, &["is_rowsfrom", "coldeflist"])
                    && (lacks(item, &["ordinality"]) || matches!(wanted, Wanted::Position(0))) =>
            {
                let call = generator(list(list(&item["functions"]).first()?).first()?)?;
                Some(Origin::Constants(match wanted {
                    Wanted::Name(name) if item["alias"]["aliasname"] == name => {
                        format!("select u from {call} u")
                    }
                    Wanted::Name(_) => return None,
                    Wanted::Position(at) => {
                        let columns = Vec::from_iter((0..=at).map(|n| format!("c{n}"))).join(", ");
                        format!("select c{at} from {call} u ({columns})")
                    }
                }))
            }
            _ => None,
        }
    }

    /// Traces a column of a query. `cast` is appended to the expressions that have no type of their own in an `INSERT`.
    fn query(mut self, query: &'a Value, wanted: Wanted<'a>, cast: &str) -> Option<Origin<'a>> {
        self.depth += 1;
        let select = fields(query, "SelectStmt")
            .filter(|it| self.depth < DEPTH_MAX && lacks(it, &["larg", "group_clause"]))?;
        let (rows, targets) = (list(&select["values_lists"]), list(&select["target_list"]));
        let only_item = match list(&select["from_clause"]) {
            [item] => Some(open(item)),
            _ => None,
        };
        if [&select["values_lists"], &select["target_list"]]
            .iter()
            .any(|it| !tree::find(it, "AStar").is_empty())
        {
            let ([target], (kind, item)) = (targets, only_item?) else { return None };
            return self
                .item(kind, item, wanted)
                .filter(|_| names(&open(&open(target).1["val"]).1["fields"]) == [""]);
        }
        let constant = |node: &Value| Some(format!("({}{cast})", print(node, &|_| None)?));
        let at = match wanted {
            Wanted::Position(at) => at,
            Wanted::Name(name) if !rows.is_empty() => {
                name.strip_prefix("column")?.parse::<usize>().ok()?.checked_sub(1)?
            }
            Wanted::Name(name) => {
                targets.iter().map(|target| open(target).1).position(|target| {
                    target["name"] == name
                        || target["name"] == ""
                            && names(&open(&target["val"]).1["fields"]).pop() == Some(name)
                })?
            }
        };
        if !rows.is_empty() {
            let values: Option<Vec<_>> =
                rows.iter().map(|row| constant(list(row).get(at)?)).collect();
            return Some(Origin::Constants(format!("values {}", values?.join(", "))));
        }
        let value = &open(targets.get(at)?).1["val"];
        if let Some(sql) = constant(value).or_else(|| generator(value)) {
            return Some(Origin::Constants(format!("select {sql}")));
        }
        let (kind, item) = only_item?;
        let alias = item["alias"]["aliasname"].as_str().unwrap_or(text(&item["relname"]));
        match names(&fields(value, "ColumnRef")?["fields"])[..] {
            [name] => self.item(kind, item, Wanted::Name(name)),
            [qualifier, name] if qualifier == alias => self.item(kind, item, Wanted::Name(name)),
            _ => None,
        }
    }
}

impl Wanted<'_> {
    /// The same column before these aliases were given.
    fn renamed(self, aliases: &Value) -> Option<Self> {
        match (self, names(aliases)) {
            (Self::Name(name), aliases) if !aliases.is_empty() => {
                aliases.iter().position(|it| *it == name).map(Self::Position)
            }
            _ => Some(self),
        }
    }
}

/// The position of a column's value in the rows of an `INSERT`.
pub(crate) fn inserted_position(insert: &Value, table: &Table, name: &str) -> Option<usize> {
    match list(&insert["cols"]) {
        [] => table.columns.iter().position(|column| column.name == name),
        columns => columns
            .iter()
            .map(|it| open(it).1)
            .position(|it| it["name"] == name && lacks(it, &["indirection"])),
    }
}

/// The operands of `IN (query)`, `= (query)` or `= ANY (ARRAY(query))`.
fn compared_subquery(node: &Value) -> Option<(&Value, &Value)> {
    let (left, link, expected) = match open(node) {
        ("SubLink", link) if lacks(link, &["oper_name"]) || built_in(&link["oper_name"]) == "=" => {
            (&link["testexpr"], link, SubLinkType::AnySublink)
        }
        ("AExpr", operation) if built_in(&operation["name"]) == "=" => {
            let expected = match variant(&operation["kind"])? {
                AExprKind::AexprOp => SubLinkType::ExprSublink,
                AExprKind::AexprOpAny => SubLinkType::ArraySublink,
                _ => return None,
            };
            (&operation["lexpr"], fields(&operation["rexpr"], "SubLink")?, expected)
        }
        _ => return None,
    };
    (link["sub_link_type"] == expected as i32).then_some((left, &link["subselect"]))
}

/// A call of a set-returning function with constant arguments.
fn generator(node: &Value) -> Option<String> {
    let call = fields(node, "FuncCall")?;
    let name = Some(built_in(&call["funcname"]))
        .filter(|name| matches!(*name, "unnest" | "generate_series"))?;
    Some(format!("{name}({})", expression::join(&call["args"], ", ", &|_| None)?))
}
