//! The FROM clause of one query level, and the conditions that restrict each of its items.
//!
//! A condition restricts an item if removing the rows that fail it leaves the result unchanged.

use std::ops::Range;

use pg_query::protobuf::{AExprKind, JoinType};
use serde_json::Value;
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::schema::{Schema, Table};
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text, variant};

use crate::expression;
use crate::parameters::Key;

/// A table, subquery or function.
pub(crate) struct Item<'a> {
    pub(crate) kind: &'a str,
    pub(crate) fields: &'a Value,
    /// Empty if it is unknown.
    pub(crate) alias: &'a str,
    /// Present for a partially stored table whose columns have their own names.
    pub(crate) table: Option<&'a Table>,
    /// Whether an outer join can replace its rows by nulls.
    is_nullable: bool,
    conditions: Vec<Condition<'a>>,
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
    /// Whether an unqualified name can denote the merged column of an outer join.
    merges_columns: bool,
    outer: Option<&'a Scope<'a>>,
}

impl<'a> Scope<'a> {
    /// `from` has nodes, or the bare fields of a `RangeVar`.
    pub(crate) fn new(
        schema: &'a Schema,
        from: &[&'a Value],
        condition: &'a Value,
        outer: Option<&'a Self>,
    ) -> Self {
        let mut scope = Self {
            items: Vec::new(),
            conditions: Vec::new(),
            is_product: true,
            merges_columns: false,
            outer,
        };
        from.iter().for_each(|node| scope.add(schema, node));
        scope.restrict(tree::conjuncts(condition), scope.all(), scope.all());
        while let Some((place, keys)) =
            scope.all().filter(|place| scope.items[*place].keys.is_none()).find_map(|place| {
                Some((
                    place,
                    scope.items[place]
                        .conditions
                        .iter()
                        .find_map(|condition| scope.keys_in(place, condition))?,
                ))
            })
        {
            scope.items[place].keys = Some(keys);
        }
        scope
    }

    pub(crate) fn all(&self) -> Range<usize> {
        0..self.items.len()
    }

    /// The item and the name of a column of a partially stored table.
    pub(crate) fn column<'n>(
        &self,
        node: &'n Value,
        mut visible: Range<usize>,
    ) -> Option<(usize, &'n str)> {
        let (alias, name) = match names(&fields(node, "ColumnRef")?["fields"])[..] {
            [name] if !self.merges_columns => (None, name),
            [.., alias, name] => (Some(alias), name),
            _ => return None,
        };
        let has_it = |item: &Item<'_>| {
            alias.is_none_or(|alias| alias == item.alias)
                && item
                    .table
                    .is_some_and(|table| table.columns.iter().any(|column| column.name == name))
        };
        Some((visible.find(|place| has_it(&self.items[*place]))?, name))
    }

    /// The conditions on an item that other nodes can evaluate for its rows `t`.
    pub(crate) fn filters(&self, place: usize) -> Vec<String> {
        let print = |Condition { node, visible }: &Condition<'_>| {
            expression::print(node, &|node| {
                let (_, name) =
                    self.column(node, visible.clone()).filter(|(item, _)| *item == place)?;
                Some(format!("t.{}", quote::ident(name)))
            })
        };
        self.items[place].conditions.iter().filter_map(print).collect()
    }

    /// If a query groups by the primary key of an item, its other columns need no aggregate. Only a table has a key, so
    /// this returns a position in GROUP BY, and the columns to insert there for the function that replaces the table.
    pub(crate) fn dependent_columns(&self, place: usize, query: &Value) -> Option<(usize, String)> {
        let (item, targets) = (&self.items[place], list(&query["target_list"]));
        let location_of = |name: &str| {
            let is_it = |key: &&Value| {
                let target = tree::integer(key)
                    .and_then(|number| targets.get(usize::try_from(number - 1).ok()?));
                self.column(target.map_or(key, |target| &open(target).1["val"]), self.all())
                    == Some((place, name))
            };
            list(&query["group_clause"]).iter().find(is_it).map(|key| tree::location(open(key).1))
        };
        let (key, others): (Vec<_>, Vec<_>) =
            item.table?.columns.iter().partition(|column| column.is_primary);
        let location = key.iter().map(|column| location_of(&column.name)).min()??;
        let used: Vec<_> = tree::find(query, "ColumnRef")
            .into_iter()
            .filter_map(|column| names(&column["fields"]).pop())
            .collect();
        let others = others
            .iter()
            .filter(|column| used.contains(&"") || used.contains(&column.name.as_str()));
        Some((
            location,
            others.map(|column| quote::qualified(item.alias, &column.name) + ", ").collect(),
        ))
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

    fn add(&mut self, schema: &'a Schema, node: &'a Value) {
        let (kind, fields) =
            if node["relname"].is_string() { ("RangeVar", node) } else { open(node) };
        if kind != "JoinExpr" {
            let alias = fields["alias"]["aliasname"].as_str().unwrap_or(text(&fields["relname"]));
            let table = schema
                .tables
                .get(text(&fields["relname"]))
                .and_then(Option::as_ref)
                .filter(|_| lacks(&fields["alias"], &["colnames"]));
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
        self.add(schema, &fields["larg"]);
        let middle = self.items.len();
        self.add(schema, &fields["rarg"]);
        let end = self.items.len();
        let (restricted, nullable) = match variant(&fields["jointype"]) {
            Some(JoinType::JoinInner) => (start..end, 0..0),
            Some(JoinType::JoinLeft) => (middle..end, middle..end),
            Some(JoinType::JoinRight) => (start..middle, start..middle),
            _ => (0..0, start..end),
        };
        let merges = !lacks(fields, &["is_natural", "using_clause"]);
        self.is_product &= nullable.is_empty() && !merges;
        self.merges_columns |= !nullable.is_empty() && merges;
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
            for item in self.items[items.clone()].iter_mut().filter(|item| !item.is_nullable) {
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
fn equality(node: &Value) -> Option<(&Value, &[Value])> {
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
            key_type
                .shard_of_text(number.or(fields["val"]["Sval"]["sval"].as_str())?.as_bytes())
                .map(Key::Literal)
        }
        ("TypeCast", fields) if lacks(&fields["type_name"], &["typmods", "array_bounds"]) => {
            match (built_in(&fields["type_name"]["names"]), key_type) {
                ("int2" | "int4" | "int8", KeyType::Integer)
                | ("text" | "varchar", KeyType::Text)
                | ("uuid", KeyType::Uuid) => key(&fields["arg"], key_type),
                _ => None,
            }
        }
        _ => None,
    }
}
