//! Finds a query's uses of a table's system columns. Collected rows have no system columns, so the name could denote
//! the column of an enclosing query, and borrowed rows have the system columns of their temporary copies.

use serde_json::Value;
use synapsedb_pg::sql::tree::{self, fields, list, names, open, text};

const NAMES: [&str; 6] = ["ctid", "xmin", "xmax", "cmin", "cmax", "tableoid"];

/// A use of a system column.
#[derive(Debug)]
pub(crate) struct SystemColumn {
    pub(crate) name: String,
    /// Whether the result is the same for a borrowed copy of the row.
    pub(crate) accepts_copy: bool,
}

/// Whether a statement can contain the name of a system column.
pub(crate) fn may_occur(sql: &str) -> bool {
    let sql = sql.to_ascii_lowercase();
    sql.contains("u&") || NAMES.iter().any(|name| sql.contains(name))
}

/// The uses that may refer to `relation`, a `RangeVar` of this query level. `compared` has the result of
/// [`compared_locations`] for the statement.
pub(crate) fn of(query: &Value, relation: &Value, compared: &[usize]) -> Vec<SystemColumn> {
    let alias = relation["alias"]["aliasname"].as_str().unwrap_or(text(&relation["relname"]));
    let mut found = Vec::new();
    for (clause, value) in query.as_object().into_iter().flatten() {
        let is_output = |name: &str| {
            clause == "sort_clause"
                && list(&query["target_list"]).iter().any(|target| open(target).1["name"] == name)
        };
        // PostgreSQL 18 has further names for the target.
        let is_row_version = |name: &str| {
            clause == "returning_clause"
                && query["relation"] == *relation
                && (matches!(name, "old" | "new")
                    || list(&value["options"]).iter().any(|it| open(it).1["value"] == name))
        };
        // With each node, whether an unqualified name can refer to the relation.
        let mut pending = vec![(value, true)];
        while let Some((node, is_innermost)) = pending.pop() {
            let (kind, fields) = open(node);
            let has_table = fields["relation"].is_object()
                || list(&fields["from_clause"]).iter().any(|item| open(item).0 == "RangeVar");
            if let Some((qualifier, name)) = column(kind, fields)
                && qualifier.map_or(is_innermost && !is_output(name), |it| {
                    it == alias || is_row_version(it)
                })
            {
                // In RETURNING, xmax distinguishes the inserted rows of an upsert from the updated rows.
                let accepts_copy = name == "tableoid"
                    || name == "xmax" && clause.starts_with("returning")
                    || compared.contains(&tree::location(fields));
                found.push(SystemColumn { name: name.to_owned(), accepts_copy });
            }
            pending.extend(tree::children(fields).map(|child| (child, is_innermost && !has_table)));
        }
    }
    found
}

/// The positions of both columns in each `ctid IN (SELECT ctid …)` or `ctid = ANY (ARRAY(SELECT ctid …))`. Such values
/// neither enter nor leave the statement.
pub(crate) fn compared_locations(statement: &Value) -> Vec<usize> {
    let ctid = |node: &Value| {
        let column = fields(node, "ColumnRef")?;
        (names(&column["fields"]).last() == Some(&"ctid")).then(|| tree::location(column))
    };
    let links = tree::find(statement, "SubLink").into_iter().map(|link| (&link["testexpr"], link));
    let operations =
        tree::find(statement, "AExpr").into_iter().filter(|it| tree::built_in(&it["name"]) == "=");
    let pairs = links.chain(operations.map(|it| (&it["lexpr"], open(&it["rexpr"]).1))).filter_map(
        |(left, link)| {
            let [target] = list(&open(&link["subselect"]).1["target_list"]) else { return None };
            Some([ctid(left)?, ctid(&open(target).1["val"])?])
        },
    );
    pairs.flatten().collect()
}

/// The qualifier and the name in `xmin`, `t.xmin`, `(t).xmin` or `xmin(t)`.
fn column<'a>(kind: &str, node: &'a Value) -> Option<(Option<&'a str>, &'a str)> {
    let row = |node: &'a Value| {
        names(&fields(node, "ColumnRef")?["fields"]).into_iter().rfind(|it| !it.is_empty())
    };
    let (qualifier, name) = match kind {
        "ColumnRef" => {
            let mut parts = names(&node["fields"]);
            let name = parts.pop()?;
            (parts.pop(), name)
        }
        "AIndirection" => (Some(row(&node["arg"])?), *names(&node["indirection"]).first()?),
        "FuncCall" => (Some(row(list(&node["args"]).first()?)?), names(&node["funcname"]).pop()?),
        _ => return None,
    };
    NAMES.contains(&name).then_some((qualifier, name))
}
