//! Decides whether an expression of a plan keeps its meaning on another node. EXPLAIN omits the collation of an
//! operation, so that node derives it from the columns. The server lists the constructs that can make the two differ.

use std::cell::OnceCell;

use serde_json::Value;
use synapsedb_pg::sql::tree::{self, built_in, fields, list, names, open, text};

/// The operators whose results are the same in all deterministic collations.
const BYTEWISE: [&str; 4] = ["=", "<>", "~~", "!~~"];

/// The collations that one statement can use.
pub(crate) struct Collations<'a> {
    /// The result of `synapsedb.describe_collations()`; null from a server of an earlier release.
    report: &'a Value,
    /// The statement and its views; `None` if the plan can also contain other queries.
    texts: Option<Vec<&'a str>>,
    may_differ: OnceCell<bool>,
}

impl<'a> Collations<'a> {
    pub(crate) fn new(report: &'a Value, texts: Option<Vec<&'a str>>) -> Self {
        Self { report, texts, may_differ: OnceCell::new() }
    }

    /// Whether the text of a condition has the meaning that the condition has in the plan.
    pub(crate) fn preserves_condition(&self, node: &Value) -> bool {
        let operation = open(node).1;
        // The planner can derive this from two joins with a column of another collation.
        let equates_columns = built_in(&operation["name"]) == "="
            && ["lexpr", "rexpr"].iter().all(|side| !columns(&operation[*side]).is_empty())
            && self.report["is_deterministic"] != true;
        self.is_independent(node) || !equates_columns && !self.may_differ()
    }

    /// The same for a sort key. EXPLAIN shows the collation of a sort unless it is the default.
    pub(crate) fn preserves_order(&self, node: &Value) -> bool {
        let is_default = is_plain(node) && !self.has_column(node, "collated_columns");
        is_default && !self.report.is_null() || !self.has_string(node) || !self.may_differ()
    }

    /// Whether the value is the same in every collation of the database.
    fn is_independent(&self, node: &Value) -> bool {
        let (kind, operation) = open(node);
        let operands = [&operation["lexpr"], &operation["rexpr"]];
        match kind {
            "BoolExpr" => list(&operation["args"]).iter().all(|it| self.is_independent(it)),
            "NullTest" if is_plain(&operation["arg"]) => true,
            "AExpr" if operands.into_iter().all(is_plain) => {
                self.report["is_deterministic"] == true
                    && BYTEWISE.contains(&built_in(&operation["name"]))
                    || operands
                        .iter()
                        .any(|it| fields(it, "ColumnRef").is_some() && !self.has_string(it))
                    || !self.has_string(node)
            }
            _ => !self.has_string(node),
        }
    }

    fn has_string(&self, node: &Value) -> bool {
        let is_string = |name: &Value| {
            matches!(built_in(&name["names"]), "text" | "varchar" | "bpchar" | "name")
        };
        self.has_column(node, "string_columns")
            || tree::find(node, "type_name").into_iter().any(is_string)
            || tree::find(node, "AExpr").iter().any(|it| built_in(&it["name"]) == "->>")
    }

    fn has_column(&self, node: &Value, kind: &str) -> bool {
        columns(node).into_iter().any(|name| self.lists(kind, name))
    }

    fn lists(&self, kind: &str, name: &str) -> bool {
        list(&self.report[kind]).iter().any(|it| *it == name)
    }

    /// Whether an operation can have another collation than its printed operands.
    fn may_differ(&self) -> bool {
        *self.may_differ.get_or_init(|| {
            let Some(texts) = &self.texts else { return true };
            let policies = list(&self.report["policies"]).iter().map(text);
            texts.iter().copied().chain(policies).any(|sql| match pg_query::parse(sql, 0) {
                Ok(parsed) => self.has_source(&tree::of(&parsed.protobuf)),
                Err(_) => true,
            })
        })
    }

    fn has_source(&self, statement: &Value) -> bool {
        let has = |kind: &str| tree::find(statement, kind).iter().any(|it| !it.is_null());
        let has_listed = |kind: &str, field: &str| {
            let mut used =
                tree::find(statement, field).into_iter().filter_map(|it| names(it).pop());
            used.any(|name| self.lists(kind, name))
        };
        // The planner can remove the operand from which these take their collation.
        let has_alternatives = || {
            has("CaseExpr")
                || has("CoalesceExpr")
                || tree::find(statement, "SelectStmt").iter().any(|it| !it["larg"].is_null())
        };
        // `row.function` is a call too.
        let calls = ["funcname", "name", "oper_name", "fields", "indirection"];
        has("CollateClause")
            || has("coll_clause")
            || has_listed("types", "names")
            || calls.into_iter().any(|it| has_listed("routines", it))
            || self.report["is_mixed"] == true && has_alternatives()
    }
}

fn columns(node: &Value) -> Vec<&str> {
    tree::find(node, "ColumnRef").into_iter().filter_map(|it| names(&it["fields"]).pop()).collect()
}

/// Whether an operand is evaluated without a collation.
fn is_plain(node: &Value) -> bool {
    match open(node) {
        ("AConst" | "ColumnRef" | "SqlvalueFunction", _) => true,
        ("TypeCast", cast) => is_plain(&cast["arg"]),
        ("FuncCall", call) => {
            matches!(
                built_in(&call["funcname"]),
                "current_setting" | "date_part" | "date_trunc" | "extract" | "now" | "timezone"
            ) && list(&call["args"]).iter().all(is_plain)
        }
        ("AExpr", operation) => {
            matches!(built_in(&operation["name"]), "+" | "-" | "->" | "->>" | "#>" | "#>>")
                && is_plain(&operation["lexpr"])
                && is_plain(&operation["rexpr"])
        }
        _ => false,
    }
}
