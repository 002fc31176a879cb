//! Names the function or subquery that replaces a relation without an alias. The replacement has no schema, although
//! the schema may be all that distinguishes the relation from another relation.

use serde_json::Value;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, names};

use crate::names::{Names, is_cte};
use crate::references::Reference;
use crate::tokens::Tokens;

/// Sets [`Reference::alias_clause`], and adds the edits for the columns that a schema qualifies.
pub(crate) fn assign(
    known: Names<'_>,
    statement: &Value,
    tokens: &Tokens<'_>,
    references: &mut [Reference],
) {
    let [mut relations, targets, columns, aliases] =
        ["RangeVar", "relation", "ColumnRef", "aliasname"].map(|kind| tree::find(statement, kind));
    relations.extend(targets);
    relations.retain(|it| it["relname"].is_string() && it["alias"].is_null());
    for reference in references {
        let name = reference.name.as_str();
        let Some(own) = relations.iter().find(|it| tree::location(it) == reference.location) else {
            reference.alias_clause = Some(String::new());
            continue;
        };
        let named = relations.iter().copied().filter(|it| it["relname"] == name);
        let (same, others): (Vec<&Value>, Vec<&Value>) =
            named.partition(|it| is_same(known, own, it));
        let (mut qualifiers, mut needs_name) =
            (Vec::new(), same.len() > 1 || !reference.edits.is_empty());
        for column in &columns {
            let parts = names(&column["fields"]);
            match parts[..] {
                [table] | [table, _] => needs_name |= table == name,
                [.., schema, table, _] if table == name && is_own_schema(own, &others, schema) => {
                    let start = tree::location(column);
                    let last = tokens.at(start) + 2 * (parts.len() - 1);
                    qualifiers.push(start..tokens.start(last));
                }
                _ => {}
            }
        }
        let is_unique = others.is_empty() && aliases.iter().all(|it| **it != name);
        let alias = if is_unique || needs_name && qualifiers.is_empty() {
            quote::ident(name)
        } else if needs_name {
            continue;
        } else {
            format!("synapsedb_relation_{}", reference.location)
        };
        reference.edits.extend(qualifiers.into_iter().map(|range| (range, format!(" {alias}."))));
        reference.alias_clause = Some(format!(" as {alias}"));
    }
}

/// Whether two `RangeVar`s with the same name denote the same relation.
fn is_same(known: Names<'_>, own: &Value, other: &Value) -> bool {
    let tables = known.table(own).zip(known.table(other));
    !is_cte(other) && own["schemaname"] == other["schemaname"]
        || tables.is_some_and(|(own, other)| own.qualified == other.qualified)
}

fn is_own_schema(own: &Value, others: &[&Value], schema: &str) -> bool {
    own["schemaname"] == schema
        || own["schemaname"] == "" && others.iter().all(|it| it["schemaname"] != schema)
}
