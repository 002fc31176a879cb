//! Decides whether an expression of a plan keeps its meaning on another node. EXPLAIN omits the collation of an
//! operation, so that node derives it from the columns. An expression is sent only if it needs no collation, or if the
//! whole statement consists of constructs from which the planner removes none.

use std::cell::OnceCell;

use pg_query::protobuf::SqlValueFunctionOp;
use serde_json::Value;
use synapsedb_core::shard::schema::Table;
use synapsedb_pg::sql::tree::{self, built_in, fields, list, names, open, text};

/// The operators whose results are the same in all deterministic collations.
const BYTEWISE: &str = "= <> ~~ !~~";
/// The operators and functions that do not produce a string from values of other types.
const NON_STRING_OPERATORS: &str =
    "= <> < <= > >= + - * / % ^ & | # << >> <<= >>= -> #> @> <@ && ? ?| ?& @@ <-> <=> <#> <+>";
const NON_STRING_FUNCTIONS: &str = "abs ceil cosine_distance date_part date_trunc extract floor inner_product \
    l2_distance mod now power round sqrt timezone trunc";
/// The first words of the names of types without a collation.
const NON_STRING_TYPES: &str = "bigint bool boolean bytea date double float4 float8 inet int2 int4 int8 integer \
    interval jsonb numeric real smallint time timestamp timestamptz uuid vector";

/// The nodes of a statement whose operands stay in the plan with their collations.
const TRANSPARENT_NODES: &str = "AArrayExpr AConst AExpr AIndices AIndirection AStar BoolExpr BooleanTest \
    CommonTableExpr ColumnRef CopyStmt CreateTableAsStmt DeclareCursorStmt DefElem DeleteStmt ExplainStmt FuncCall \
    GroupingFunc GroupingSet IndexElem InsertStmt Integer Boolean JoinExpr List LockingClause MergeStmt \
    MergeWhenClause MultiAssignRef NamedArgExpr NullTest ParamRef RangeFunction RangeSubselect RangeVar ResTarget \
    RowExpr SelectStmt SetToDefault SortBy SqlvalueFunction String SubLink TypeCast UpdateStmt WindowDef";
/// The nodes in which, as in set operations, the planner can remove the operand that determines the collation.
const ALTERNATIVES: &str = "CaseExpr CaseWhen CoalesceExpr MinMaxExpr";
/// The functions whose results have no collation, the default one, or that of their arguments.
const NEUTRAL_FUNCTIONS: &str = "array_agg avg bool_and bool_or btrim concat count current_setting generate_series \
    left length like_escape lower max md5 min rank right row_number string_agg substr substring sum to_char unnest \
    upper";
/// The OIDs of the built-in types `name` and `name[]`, which have the collation "C", and the lowest OID of a domain.
const NAME_TYPES: [u32; 2] = [19, 1003];
const FIRST_DOMAIN_OID: u32 = 10_000;

/// The collations that one statement can use.
pub(crate) struct Collations<'a> {
    /// The result of `synapsedb.describe_collations()`; null from a server of an earlier release.
    report: &'a Value,
    /// The statement and its views; `None` if the plan can also contain other queries.
    texts: Option<Vec<&'a str>>,
    has_default_parameters: bool,
    is_transparent: OnceCell<bool>,
}

impl<'a> Collations<'a> {
    /// `parameters` are the declared types of the statement's parameters.
    pub(crate) fn new(
        report: &'a Value,
        texts: Option<Vec<&'a str>>,
        mut parameters: impl Iterator<Item = u32>,
    ) -> Self {
        let has_default_parameters =
            parameters.all(|oid| oid < FIRST_DOMAIN_OID && !NAME_TYPES.contains(&oid));
        Self { report, texts, has_default_parameters, is_transparent: OnceCell::new() }
    }

    /// Whether the text of a condition on a table has the meaning that the condition has in the plan.
    pub(crate) fn preserves_condition(&self, table: &Table, node: &Value) -> bool {
        let operation = open(node).1;
        // The planner can derive this from two joins with a column of another collation.
        let equates_columns = built_in(&operation["name"]) == "="
            && ["lexpr", "rexpr"].iter().all(|side| !columns(&operation[*side]).is_empty())
            && self.report["is_deterministic"] != true;
        self.is_independent(table, node) || !equates_columns && self.is_transparent()
    }

    /// Whether the text of a sort key has the meaning that the key has in the plan. EXPLAIN shows the collation of a
    /// sort unless it is the default.
    pub(crate) fn preserves_order(&self, table: &Table, node: &Value) -> bool {
        let is_default = is_plain(node)
            && !self.report.is_null()
            && !columns(node).into_iter().any(|name| self.lists("collated_columns", name));
        is_default || self.lacks_strings(table, node) || self.is_transparent()
    }

    /// Whether the value is the same in every collation of the database.
    fn is_independent(&self, table: &Table, node: &Value) -> bool {
        let (kind, operation) = open(node);
        let operands = [&operation["lexpr"], &operation["rexpr"]];
        let is_other_column =
            |it| fields(it, "ColumnRef").is_some() && self.lacks_strings(table, it);
        match kind {
            "BoolExpr" => list(&operation["args"]).iter().all(|it| self.is_independent(table, it)),
            "NullTest" if is_plain(&operation["arg"]) => true,
            "AExpr" if operands.into_iter().all(is_plain) => {
                self.report["is_deterministic"] == true
                    && contains(BYTEWISE, built_in(&operation["name"]))
                    || operands.into_iter().any(is_other_column)
                    || self.lacks_strings(table, node)
            }
            _ => self.lacks_strings(table, node),
        }
    }

    /// Whether all strings of an expression are constants. The planner has already compared those with each other.
    fn lacks_strings(&self, table: &Table, node: &Value) -> bool {
        let has_other_type =
            |cast: &Value| contains(NON_STRING_TYPES, built_in(&cast["type_name"]["names"]));
        nodes(node).all(|(kind, fields)| match kind {
            "AArrayExpr" | "AConst" | "BoolExpr" | "BooleanTest" | "CaseWhen" | "CoalesceExpr"
            | "List" | "NullTest" | "RowExpr" | "SqlvalueFunction" | "String" => true,
            "AExpr" => contains(NON_STRING_OPERATORS, built_in(&fields["name"])),
            "CaseExpr" => tree::find(fields, "TypeCast").into_iter().all(has_other_type),
            "ColumnRef" => {
                names(&fields["fields"]).pop().is_some_and(|it| self.is_other_column(table, it))
            }
            "FuncCall" => contains(NON_STRING_FUNCTIONS, built_in(&fields["funcname"])),
            "TypeCast" => has_other_type(fields) || open(&fields["arg"]).0 == "AConst",
            _ => false,
        })
    }

    fn is_other_column(&self, table: &Table, name: &str) -> bool {
        if !self.report.is_null() {
            return !self.lists("string_columns", name);
        }
        let r#type = table.column(name).and_then(|it| it.r#type.as_ref()?.split([' ', '(']).next());
        r#type.is_some_and(|it| contains(NON_STRING_TYPES, it))
    }

    fn lists(&self, kind: &str, name: &str) -> bool {
        list(&self.report[kind]).iter().any(|it| *it == name)
    }

    /// Whether every operation of the plan has the collation of its printed operands.
    fn is_transparent(&self) -> bool {
        *self.is_transparent.get_or_init(|| {
            let Some(texts) = self.texts.as_ref().filter(|_| self.report["is_visible"] == true)
            else {
                return false;
            };
            let policies = list(&self.report["policies"]).iter().map(text);
            let parse = |sql| Some(tree::of(&pg_query::parse(sql, 0).ok()?.protobuf));
            let trees: Option<Value> = texts.iter().copied().chain(policies).map(parse).collect();
            trees.is_some_and(|trees| {
                let has_one_collation = self.has_only_default(&trees);
                nodes(&trees).all(|(kind, fields)| {
                    let is_listed = contains(TRANSPARENT_NODES, kind)
                        && !is_set_operation(kind, fields)
                        || has_one_collation
                            && (contains(ALTERNATIVES, kind) || kind == "SelectStmt");
                    is_listed && !self.names_hidden_source(kind, fields)
                })
            })
        })
    }

    /// Whether a node names a type with a collation, or a function that the planner may replace.
    fn names_hidden_source(&self, kind: &str, fields: &Value) -> bool {
        let is_listed =
            |list, name: &Value| names(name).pop().is_some_and(|it| self.lists(list, it));
        match kind {
            "TypeCast" => is_listed("types", &fields["type_name"]["names"]),
            // `row.function` is a call too, and `type(value)` is a cast.
            _ => {
                is_listed("types", &fields["funcname"])
                    || ["funcname", "name", "oper_name", "fields", "indirection"]
                        .iter()
                        .any(|it| is_listed("routines", &fields[*it]))
            }
        }
    }

    /// Whether all strings have the default collation, if no node [names another](Self::names_hidden_source).
    fn has_only_default(&self, trees: &Value) -> bool {
        let is_default = |(kind, fields): (&str, &Value)| match kind {
            "AExpr" => {
                contains(NON_STRING_OPERATORS, built_in(&fields["name"]))
                    || contains(
                        "|| ->> #>> ~~ ~~* !~~ !~~* ~ ~* !~ !~* BETWEEN",
                        built_in(&fields["name"]),
                    )
            }
            "AIndirection" => {
                list(&fields["indirection"]).iter().all(|it| open(it).0 == "AIndices")
            }
            "FuncCall" => [NON_STRING_FUNCTIONS, NEUTRAL_FUNCTIONS]
                .iter()
                .any(|known| contains(known, built_in(&fields["funcname"]))),
            "SqlvalueFunction" => matches!(
                tree::variant(&fields["op"]),
                Some(
                    SqlValueFunctionOp::SvfopCurrentDate
                        | SqlValueFunctionOp::SvfopCurrentTimestamp
                )
            ),
            _ => true,
        };
        self.has_default_parameters
            && self.report["collated_columns"].is_null()
            && nodes(trees).all(is_default)
    }
}

fn is_set_operation(kind: &str, fields: &Value) -> bool {
    kind == "SelectStmt" && !fields["larg"].is_null()
}

fn contains(words: &str, word: &str) -> bool {
    words.split(' ').any(|known| known == word)
}

/// The kinds and fields of all nodes in a tree.
fn nodes(tree: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let objects = tree::find(tree, "node").into_iter().filter_map(Value::as_object);
    objects
        .flatten()
        .filter(|(kind, _)| *kind != "node")
        .map(|(kind, fields)| (kind.as_str(), fields))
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
