//! Resolves the relation names of a statement according to the server, or else to the router's catalog.

use std::collections::BTreeMap;

use serde_json::Value;
use synapsedb_core::shard::schema::{Schema, Table};
use synapsedb_pg::sql::tree::{self, list, open, text};

/// The result of `synapsedb.describe_relation()`.
pub(crate) struct Relation {
    pub(crate) table: Option<Table>,
    /// The query of a view that can be expanded.
    query: Option<String>,
    /// The role may be able to change rows that it cannot read.
    pub(crate) is_restricted: bool,
    /// The relation's rules or policies can add scans that no text shows.
    pub(crate) is_opaque: bool,
}

/// The relations by quoted name.
pub(crate) type Relations = BTreeMap<String, Relation>;

#[derive(Clone, Copy)]
pub(crate) struct Names<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) resolved: Option<&'a Relations>,
}

/// The methods take the fields of a `RangeVar`.
impl<'a> Names<'a> {
    pub(crate) fn relation(self, name: &Value) -> Option<&'a Relation> {
        self.resolved?.get(&tree::relation_sql(name))
    }

    pub(crate) fn table(self, name: &Value) -> Option<&'a Table> {
        match self.resolved {
            _ if is_cte(name) => None,
            Some(_) => self.relation(name)?.table.as_ref(),
            None => self.schema.tables.get(text(&name["relname"]))?.as_ref(),
        }
    }

    pub(crate) fn view(self, name: &Value) -> Option<&'a String> {
        match self.resolved {
            _ if is_cte(name) => None,
            Some(_) => self.relation(name)?.query.as_ref(),
            None => self.schema.views.get(text(&name["relname"])),
        }
    }

    /// Whether the name may denote a partially stored table.
    pub(crate) fn is_partial(self, name: &Value) -> bool {
        self.table(name).is_some()
            || self.resolved.is_none()
                && !is_cte(name)
                && self.schema.tables.contains_key(text(&name["relname"]))
    }
}

/// The relations, and the result of `synapsedb.describe_collations()`.
pub(crate) fn parse_relations(json: &str) -> Option<(Relations, Value)> {
    let relation = |(name, mut fields): (String, Value)| {
        let relation = Relation {
            table: serde_json::from_value(fields["table"].take()).ok()?,
            query: fields["query"].as_str().map(str::to_owned),
            is_restricted: fields["is_restricted"] != false,
            is_opaque: fields["is_opaque"] != false,
        };
        Some((name, relation))
    };
    let mut entries: BTreeMap<String, Value> = serde_json::from_str(json).ok()?;
    let collations = entries.remove("collations").unwrap_or_default();
    Some((entries.into_iter().map(relation).collect::<Option<Relations>>()?, collations))
}

pub(crate) fn is_cte(name: &Value) -> bool {
    !name["cte"].is_null()
}

/// Gives each `RangeVar` that denotes a WITH query the field `cte`, which is the location of that query.
pub(crate) fn mark_ctes(node: &mut Value, visible: &mut Vec<(Value, Value)>) {
    let outer = visible.len();
    if let Some(name) = node.get_mut("RangeVar").filter(|name| name["schemaname"] == "")
        && let Some((_, location)) = visible.iter().rfind(|(known, _)| *known == name["relname"])
    {
        name["cte"] = location.clone();
    }
    if let Some(with) = node.get_mut("with_clause").filter(|with| with.is_object()) {
        let entry = |cte: &Value| (open(cte).1["ctename"].clone(), open(cte).1["location"].clone());
        if with["recursive"] == true {
            visible.extend(list(&with["ctes"]).iter().map(entry));
        }
        for cte in with["ctes"].as_array_mut().into_iter().flatten() {
            mark_ctes(cte, visible);
            visible.push(entry(cte));
        }
    }
    match node {
        Value::Array(items) => items.iter_mut().for_each(|item| mark_ctes(item, visible)),
        Value::Object(fields) => fields
            .iter_mut()
            .filter(|(name, _)| *name != "with_clause")
            .for_each(|(_, field)| mark_ctes(field, visible)),
        _ => {}
    }
    visible.truncate(outer);
}
