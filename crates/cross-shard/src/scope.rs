//! The FROM clause of one query level, and the conditions that restrict each of its items.
//!
//! A condition restricts an item if removing the rows that fail it leaves the result unchanged.

use std::ops::Range;

use pg_query::protobuf::{AExprKind, JoinType};
use serde_json::Value;
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::schema::Table;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text, variant};

use crate::expression::{self, Filter};
use crate::names::Names;
use crate::parameters::Key;
use crate::tokens::{Edit, Tokens};

/// A table, subquery or function.
pub(crate) struct Item<'a> {
    pub(crate) kind: &'a str,
    pub(crate) fields: &'a Value,
    /// The item's alias; empty if it is unknown.
    pub(crate) alias: &'a str,
    /// Present for a partially stored table whose columns have their own names.
    pub(crate) table: Option<&'a Table>,
    /// Whether an outer join can replace its rows by nulls.
    is_nullable: bool,
    pub(crate) conditions: Vec<Condition<'a>>,
    /// The values to which its shard key is restricted.
    pub(crate) keys: Option<Vec<Key>>,
}

/// An operand of AND or a column of USING, with the items that it can refer to.
#[derive(Clone)]
pub(crate) struct Condition<'a> {
    pub(crate) node: &'a Value,
    pub(crate) visible: Range<usize>,
}

pub(crate) struct Scope<'a> {
    pub(crate) items: Vec<Item<'a>>,
    /// All conditions of the joins and the WHERE clause.
    pub(crate) conditions: Vec<Condition<'a>>,
    /// Whether all joins are inner joins with plain conditions.
    pub(crate) is_product: bool,
    /// The columns of USING, whose types can differ from those of both tables. An empty name stands for any.
    merged: Vec<&'a str>,
    known: Names<'a>,
    outer: Option<&'a Scope<'a>>,
}

impl Item<'_> {
    /// Whether this schema name can qualify the item's columns. If not, the column belongs to an enclosing query.
    fn has_schema(&self, schema: &str) -> bool {
        let is_in_schema = |table: &Table| {
            [schema.to_owned(), quote::ident(schema)]
                .into_iter()
                .any(|it| table.qualified.starts_with(&(it + ".")))
        };
        self.fields["alias"].is_null()
            && (self.fields["schemaname"] == schema || self.table.is_some_and(is_in_schema))
    }
}

impl<'a> Scope<'a> {
    /// Builds the scope of a query level. `from` contains parse nodes, or the bare fields of a `RangeVar`.
    pub(crate) fn new(
        known: Names<'a>,
        from: &[&'a Value],
        condition: &'a Value,
        outer: Option<&'a Self>,
    ) -> Self {
        let mut scope = Self {
            items: Vec::new(),
            conditions: Vec::new(),
            is_product: true,
            merged: Vec::new(),
            known,
            outer,
        };
        from.iter().for_each(|node| scope.add(node));
        scope.restrict(tree::conjuncts(condition), scope.all(), scope.all());
        scope.find_keys();
        scope
    }

    /// Adds the join condition of a `MERGE`, which restricts only its target.
    pub(crate) fn restrict_target(&mut self, condition: &'a Value) {
        self.restrict(tree::conjuncts(condition), self.all(), 0..1);
        self.find_keys();
    }

    pub(crate) fn all(&self) -> Range<usize> {
        0..self.items.len()
    }

    /// The item and the name of a column of a partially stored table.
    pub(crate) fn column<'n>(
        &self,
        node: &'n Value,
        visible: Range<usize>,
    ) -> Option<(usize, &'n str)> {
        let (alias, name) = self.qualified_name(node)?;
        let has_it = |item: &Item<'_>| {
            alias.is_none_or(|alias| alias == item.alias)
                && item.table.is_some_and(|table| table.column(name).is_some())
        };
        // Tables of different schemas can have the same name.
        (self.items.iter().filter(|item| Some(item.alias) == alias).count() <= 1).then_some(())?;
        Some((visible.into_iter().find(|place| has_it(&self.items[*place]))?, name))
    }

    /// The alias and the name in a reference to a column, unless a join may have merged it with a different one.
    pub(crate) fn qualified_name<'n>(&self, node: &'n Value) -> Option<(Option<&'n str>, &'n str)> {
        let is_common_key = |name: &str| {
            self.items
                .iter()
                .all(|item| !item.is_nullable && item.table.is_some_and(|table| table.key == name))
        };
        match names(&fields(node, "ColumnRef")?["fields"])[..] {
            [name]
                if !self.merged.contains(&name) && !self.merged.contains(&"")
                    || is_common_key(name) =>
            {
                Some((None, name))
            }
            [alias, name] => Some((Some(alias), name)),
            [.., schema, alias, name] => {
                let is_named = |item: &Item<'_>| item.alias == alias && item.has_schema(schema);
                self.items.iter().any(is_named).then_some((Some(alias), name))
            }
            _ => None,
        }
    }

    /// The conditions on an item that other nodes can evaluate for its rows `t`.
    pub(crate) fn filters(&self, place: usize) -> Vec<Filter> {
        let print = |condition: &Condition<'_>| self.filter(place, condition);
        let conditions = self.items[place].conditions.iter();
        let conditions = conditions.filter(|it| !tree::find(it.node, "ColumnRef").is_empty());
        let is_complete =
            || conditions.clone().all(|it| self.joined_keys(it).is_some() || print(it).is_some());
        conditions
            .clone()
            .filter(|it| !expression::may_fail(it.node) || is_complete())
            .filter_map(print)
            .collect()
    }

    /// The edits that make the server evaluate an item's filters that can fail after its joins, as it does when it
    /// joins by an index. Collected rows have no index. Each column keeps its value, but depends on the joined items.
    pub(crate) fn deferred_filters(&self, place: usize, tokens: &Tokens<'_>) -> Vec<Edit> {
        let (Item { conditions, alias, .. }, mut edits) = (&self.items[place], Vec::new());
        for filter in
            conditions.iter().filter(|it| self.items.len() > 1 && expression::may_fail(it.node))
        {
            let joined =
                conditions.iter().filter_map(|it| self.joined_column(place, it, &filter.visible));
            let joined = Vec::from_iter(joined).join(", ");
            if joined.is_empty() || self.filter(place, filter).is_none() {
                continue;
            }
            for column in tree::find(filter.node, "ColumnRef") {
                let sql =
                    quote::qualified(alias, names(&column["fields"]).pop().unwrap_or_default());
                let start = tree::location(column);
                edits.push((
                    start..tokens.start(tokens.after_name(tokens.at(start))),
                    format!(
                        " (case pg_catalog.num_nulls({joined}) when 0 then {sql} else {sql} end) "
                    ),
                ));
            }
        }
        edits
    }

    fn filter(&self, place: usize, Condition { node, visible }: &Condition<'_>) -> Option<Filter> {
        let sql = expression::print(node, &|node| {
            let (_, name) =
                self.column(node, visible.clone()).filter(|(item, _)| *item == place)?;
            Some(format!("t.{}", quote::ident(name)))
        })?;
        Some(Filter { sql, may_fail: expression::may_fail(node) })
    }

    /// The column that a condition equates with a column of an item, for a clause that can refer to `items`.
    fn joined_column(
        &self,
        place: usize,
        condition: &Condition<'_>,
        items: &Range<usize>,
    ) -> Option<String> {
        let Condition { node, visible } = condition;
        let (alias, name) =
            if let Some(using) = fields(node, "String").filter(|_| visible.len() == 2) {
                (Some(self.items[2 * visible.start + 1 - place].alias), text(&using["sval"]))
            } else {
                let (left, [right]) = equality(node)? else { return None };
                let is_own = |it: &Value| {
                    self.column(it, visible.clone()).is_some_and(|(item, _)| item == place)
                };
                let (_, other) =
                    [(left, right), (right, left)].into_iter().find(|(one, _)| is_own(one))?;
                self.qualified_name(other).filter(|(_, name)| !name.is_empty())?
            };
        let Some(alias) = alias else { return (visible == items).then(|| quote::ident(name)) };
        let named = Vec::from_iter(
            self.all().filter(|at| !alias.is_empty() && self.items[*at].alias == alias),
        );
        matches!(&named[..], [at] if items.contains(at) && visible.contains(at))
            .then(|| quote::qualified(alias, name))
    }

    /// The two items whose shard keys a condition equates.
    pub(crate) fn joined_keys(
        &self,
        Condition { node, visible }: &Condition<'_>,
    ) -> Option<[usize; 2]> {
        let pair = match fields(node, "String") {
            Some(name) => {
                let has_key =
                    |item: &Item<'_>| item.table.is_some_and(|table| name["sval"] == table.key);
                (visible.len() == 2 && self.items[visible.clone()].iter().all(has_key))
                    .then_some([visible.start, visible.start + 1])?
            }
            None => {
                let (left, [right]) = equality(node)? else { return None };
                [self.key_of(left, visible)?, self.key_of(right, visible)?]
            }
        };
        (self.items[pair[0]].table?.r#type == self.items[pair[1]].table?.r#type).then_some(pair)
    }

    fn find_keys(&mut self) {
        while let Some((place, keys)) =
            self.all().filter(|place| self.items[*place].keys.is_none()).find_map(|place| {
                Some((
                    place,
                    self.items[place].conditions.iter().find_map(|it| self.keys_in(place, it))?,
                ))
            })
        {
            self.items[place].keys = Some(keys);
        }
    }

    fn add(&mut self, node: &'a Value) {
        let (kind, fields) =
            if node["relname"].is_string() { ("RangeVar", node) } else { open(node) };
        if kind != "JoinExpr" {
            let alias = fields["alias"]["aliasname"].as_str().unwrap_or(text(&fields["relname"]));
            let table = self.known.table(fields).filter(|_| lacks(&fields["alias"], &["colnames"]));
            self.items.push(Item {
                kind,
                fields,
                alias,
                table,
                is_nullable: false,
                conditions: Vec::new(),
                keys: None,
            });
            return;
        }
        let start = self.items.len();
        self.add(&fields["larg"]);
        let middle = self.items.len();
        self.add(&fields["rarg"]);
        let end = self.items.len();
        let (restricted, nullable) = match variant(&fields["jointype"]) {
            Some(JoinType::JoinInner) => (start..end, 0..0),
            Some(JoinType::JoinLeft) => (middle..end, middle..end),
            Some(JoinType::JoinRight) => (start..middle, start..middle),
            _ => (0..0, start..end),
        };
        let merges = !lacks(fields, &["is_natural", "using_clause"]);
        self.is_product &= nullable.is_empty() && !merges;
        self.merged.extend(
            names(&fields["using_clause"])
                .into_iter()
                .chain((fields["is_natural"] == true).then_some("")),
        );
        self.restrict(
            tree::conjuncts(&fields["quals"]).into_iter().chain(list(&fields["using_clause"])),
            start..end,
            restricted,
        );
        self.items[nullable].iter_mut().for_each(|item| item.is_nullable = true);
        if !lacks(fields, &["alias", "join_using_alias"]) {
            self.items[start..].iter_mut().for_each(|item| (item.alias, item.table) = ("", None));
        }
    }

    fn restrict(
        &mut self,
        nodes: impl IntoIterator<Item = &'a Value>,
        visible: Range<usize>,
        items: Range<usize>,
    ) {
        for node in nodes {
            let condition = Condition { node, visible: visible.clone() };
            let is_usable = !expression::is_overloaded(self.known.schema, node);
            for item in
                self.items[items.clone()].iter_mut().filter(|item| is_usable && !item.is_nullable)
            {
                item.conditions.push(condition.clone());
            }
            self.conditions.push(condition);
        }
    }

    fn key_of(&self, node: &Value, visible: &Range<usize>) -> Option<usize> {
        let (place, name) = self.column(node, visible.clone())?;
        (self.items[place].table?.key == name).then_some(place)
    }

    fn keys_in(&self, place: usize, condition: &Condition<'_>) -> Option<Vec<Key>> {
        if let Some(pair) = self.joined_keys(condition).filter(|pair| pair.contains(&place)) {
            return pair.iter().find_map(|other| self.items[*other].keys.clone());
        }
        let (key_type, is_key) = (self.items[place].table?.r#type, |node| {
            self.key_of(node, &condition.visible) == Some(place)
        });
        let values = match equality(condition.node)? {
            (left, values) if is_key(left) => values,
            (left, [right]) if is_key(right) => std::slice::from_ref(left),
            _ => return None,
        };
        let keys = |value| {
            key(value, key_type).map(|key| vec![key]).or_else(|| self.outer_keys(value, key_type))
        };
        Some(values.iter().map(keys).collect::<Option<Vec<_>>>()?.concat())
    }

    /// The values of a shard key of the enclosing query.
    fn outer_keys(&self, node: &Value, key_type: KeyType) -> Option<Vec<Key>> {
        let [alias, _] = names(&fields(node, "ColumnRef")?["fields"])[..] else { return None };
        let outer = self.outer.filter(|_| {
            self.items.iter().all(|item| !item.alias.is_empty() && item.alias != alias)
        })?;
        let item = &outer.items[outer.key_of(node, &outer.all())?];
        item.keys.clone().filter(|_| item.table.is_some_and(|table| table.r#type == key_type))
    }
}

/// The operands of `=` or `IN`.
pub(crate) fn equality(node: &Value) -> Option<(&Value, &[Value])> {
    let fields = fields(node, "AExpr").filter(|fields| built_in(&fields["name"]) == "=")?;
    match variant(&fields["kind"])? {
        AExprKind::AexprOp => Some((&fields["lexpr"], std::slice::from_ref(&fields["rexpr"]))),
        AExprKind::AexprIn => Some((&fields["lexpr"], list(&fields["rexpr"]))),
        _ => None,
    }
}

/// A literal or parameter as the value of a shard key.
pub(crate) fn key(node: &Value, key_type: KeyType) -> Option<Key> {
    match open(node) {
        ("ParamRef", fields) => Some(Key::Parameter {
            number: fields["number"].as_u64()? as usize,
            location: tree::location(fields),
            r#type: key_type,
        }),
        ("AConst", fields) => {
            let number = tree::integer(node).map(|number| number.to_string());
            let number = number
                .as_deref()
                .or(fields["val"]["Fval"]["fval"].as_str())
                .filter(|_| key_type == KeyType::Integer);
            Some(Key::Literal(number.or(fields["val"]["Sval"]["sval"].as_str())?.to_owned()))
        }
        ("TypeCast", fields)
            if lacks(&fields["type_name"], &["array_bounds"])
                && is_key_type(&fields["type_name"], key_type) =>
        {
            key(&fields["arg"], key_type)
        }
        _ => None,
    }
}

/// Whether a cast to this type, or to an array of it, preserves keys.
pub(crate) fn is_key_type(name: &Value, key_type: KeyType) -> bool {
    lacks(name, &["typmods"])
        && matches!(
            (built_in(&name["names"]), key_type),
            ("int2" | "int4" | "int8", KeyType::Integer)
                | ("text" | "varchar", KeyType::Text)
                | ("uuid", KeyType::Uuid)
        )
}
