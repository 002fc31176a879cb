//! Prints the expressions that have the same value on every node.
//!
//! Parameters and functions such as `now()` are enclosed in [`LOCAL`]. The executing node evaluates them, and sends
//! their values.

use pg_query::protobuf::{
    AExprKind, BoolExprType, BoolTestType, NullTestType, SortByDir, SortByNulls, SqlValueFunctionOp,
};
use serde_json::Value;
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, built_in, fields, lacks, list, names, open, text, variant};

/// No SQL text contains this character.
pub(crate) const LOCAL: char = '\0';
const FUNCTIONS: &str = "abs btrim ceil cosine_distance date_part date_trunc extract floor inner_product l2_distance \
    left length like_escape lower mod power right round sqrt substr substring timezone trunc upper";
/// The types to which a column can be cast regardless of the output settings.
const TYPES: &str = "bool date float4 float8 int2 int4 int8 numeric timestamp timestamptz uuid";
/// Input whose value depends on the start of the transaction.
const RELATIVE_TIMES: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// A condition that other nodes can evaluate for the rows `t` of a table.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    pub(crate) sql: String,
    /// See [`may_fail`].
    pub(crate) may_fail: bool,
}

/// Prints the nodes that only the caller understands, such as columns. The hook is called first.
pub(crate) type Hook<'a> = dyn Fn(&Value) -> Option<String> + 'a;

/// Prints an expression as SQL; `None` if another node cannot evaluate the expression.
pub(crate) fn print(node: &Value, hook: &Hook<'_>) -> Option<String> {
    if let Some(sql) = hook(node) {
        return Some(sql);
    }
    let (kind, fields) = open(node);
    let part = |name: &str| print(&fields[name], hook);
    let all = |name: &str, separator: &str| join(&fields[name], separator, hook);
    let optional = |prefix: &str, name: &str| {
        if fields[name].is_null() {
            Some(String::new())
        } else {
            Some(format!("{prefix} {}", part(name)?))
        }
    };
    Some(match kind {
        "AConst" => constant(fields)?,
        "ParamRef" => format!("{LOCAL}${}{LOCAL}", fields["number"]),
        "AExpr" => format!("({})", operation(fields, hook)?),
        "BoolExpr" => match variant(&fields["boolop"])? {
            BoolExprType::AndExpr => format!("({})", all("args", " and ")?),
            BoolExprType::OrExpr => format!("({})", all("args", " or ")?),
            _ => format!("(not {})", all("args", "")?),
        },
        "NullTest" if fields["nulltesttype"] == NullTestType::IsNull as i32 => {
            format!("({} is null)", part("arg")?)
        }
        "NullTest" => format!("({} is not null)", part("arg")?),
        "BooleanTest" => format!("({} is {})", part("arg")?, truth(&fields["booltesttype"])?),
        "CaseExpr" => format!(
            "case {} {} {} end",
            optional("", "arg")?,
            all("args", " ")?,
            optional("else", "defresult")?
        ),
        "CaseWhen" => format!("when {} then {}", part("expr")?, part("result")?),
        "CoalesceExpr" => format!("coalesce({})", all("args", ", ")?),
        "AArrayExpr" => format!("array[{}]", all("elements", ", ")?),
        "TypeCast" => cast(fields, hook)?,
        "SqlvalueFunction" => match variant(&fields["op"])? {
            SqlValueFunctionOp::SvfopCurrentDate => format!("{LOCAL}current_date{LOCAL}"),
            SqlValueFunctionOp::SvfopCurrentTimestamp => format!("{LOCAL}current_timestamp{LOCAL}"),
            _ => return None,
        },
        "FuncCall" if lacks(fields, &["over", "func_variadic"]) => {
            match built_in(&fields["funcname"]) {
                "now" => format!("{LOCAL}now(){LOCAL}"),
                name if FUNCTIONS.split(' ').any(|known| known == name) => {
                    format!("\"{name}\"({})", all("args", ", ")?)
                }
                _ => return None,
            }
        }
        _ => return None,
    })
}

/// The expression for the executing node.
pub(crate) fn local(sql: &str) -> String {
    sql.replace(LOCAL, "")
}

/// An expression whose value is the SQL for other nodes.
pub(crate) fn remote(sql: &str) -> String {
    let piece = |(place, piece)| {
        if place % 2 == 0 { quote::literal(piece) } else { format!("synapsedb.literal({piece})") }
    };
    format!(
        "pg_catalog.array_to_string(array[{}], '')",
        sql.split(LOCAL).enumerate().map(piece).collect::<Vec<_>>().join(", ")
    )
}

/// The numbers of the parameters in printed SQL.
pub(crate) fn parameters(sql: &str) -> impl Iterator<Item = usize> {
    sql.split(LOCAL).skip(1).step_by(2).filter_map(|piece| piece.strip_prefix('$')?.parse().ok())
}

/// Whether a function or operator of the expression may be a user's, although it has a listed name.
pub(crate) fn is_overloaded(schema: &Schema, node: &Value) -> bool {
    let has = |kind, field: &str| {
        tree::find(node, kind)
            .iter()
            .any(|it| schema.overloaded.iter().any(|name| name == built_in(&it[field])))
    };
    !schema.overloaded.is_empty() && (has("FuncCall", "funcname") || has("AExpr", "name"))
}

/// Whether a condition can raise an error for some values of its columns, which another condition may exclude.
pub(crate) fn may_fail(node: &Value) -> bool {
    let has = |kind, is_partial: fn(&Value) -> bool| {
        tree::find(node, kind)
            .into_iter()
            .any(|it| is_partial(it) && !tree::find(it, "ColumnRef").is_empty())
    };
    has("TypeCast", |it| built_in(&it["type_name"]["names"]) != "text")
        || has("FuncCall", |it| {
            !matches!(built_in(&it["funcname"]), "btrim" | "length" | "lower" | "upper")
        })
        || has("AExpr", |it| {
            let safe = "= <> < <= > >= ~~ ~~* !~~ !~~* -> ->> #> #>> @> <@ && ? @@ BETWEEN";
            !safe.split(' ').any(|known| known == built_in(&it["name"]))
        })
}

/// The SQL that follows the expression of a `SortBy`.
pub(crate) fn direction(sort: &Value) -> Option<String> {
    let direction = match variant(&sort["sortby_dir"])? {
        SortByDir::SortbyUsing => return None,
        SortByDir::SortbyDesc => " desc",
        _ => "",
    };
    let nulls = match variant(&sort["sortby_nulls"])? {
        SortByNulls::SortbyNullsFirst => " nulls first",
        SortByNulls::SortbyNullsLast => " nulls last",
        _ => "",
    };
    Some([direction, nulls].concat())
}

/// Joins the items into a clause that starts with `keyword`; an empty string if there are no items.
pub(crate) fn clause(
    keyword: &str,
    items: impl IntoIterator<Item = String>,
    separator: &str,
) -> String {
    let items = Vec::from_iter(items);
    if items.is_empty() { String::new() } else { format!(" {keyword} {}", items.join(separator)) }
}

pub(crate) fn join(nodes: &Value, separator: &str, hook: &Hook<'_>) -> Option<String> {
    Some(
        list(nodes)
            .iter()
            .map(|node| print(node, hook))
            .collect::<Option<Vec<_>>>()?
            .join(separator),
    )
}

fn truth(test: &Value) -> Option<&'static str> {
    Some(match variant(test)? {
        BoolTestType::IsTrue => "true",
        BoolTestType::IsNotTrue => "not true",
        BoolTestType::IsFalse => "false",
        BoolTestType::IsNotFalse => "not false",
        _ => return None,
    })
}

fn constant(fields: &Value) -> Option<String> {
    let Some((kind, value)) = fields["val"].as_object().and_then(|object| object.iter().next())
    else {
        return Some("null".to_owned());
    };
    let is_relative =
        |word: &str| RELATIVE_TIMES.iter().any(|known| word.eq_ignore_ascii_case(known));
    match kind.as_str() {
        "Ival" => Some(format!("({})", value["ival"])),
        "Fval" => Some(format!("({})", text(&value["fval"]))),
        "Boolval" => Some(value["boolval"].to_string()),
        // The string's meaning as an array depends on `array_nulls`.
        "Sval"
            if ["{", "null"]
                .iter()
                .all(|part| text(&value["sval"]).to_ascii_lowercase().contains(part)) =>
        {
            None
        }
        "Sval" if !text(&value["sval"]).split(|it: char| !it.is_alphabetic()).any(is_relative) => {
            Some(quote::literal(text(&value["sval"])))
        }
        _ => None,
    }
}

fn operation(fields: &Value, hook: &Hook<'_>) -> Option<String> {
    // Concatenation converts its operands to text.
    let operator = Some(built_in(&fields["name"])).filter(|name| !matches!(*name, "" | "||"))?;
    let operand = |node: &Value| match open(node) {
        ("RowExpr", row) => Some(format!("row({})", join(&row["args"], ", ", hook)?)),
        _ => print(node, hook),
    };
    let left = if fields["lexpr"].is_null() { String::new() } else { operand(&fields["lexpr"])? };
    let right = &fields["rexpr"];
    Some(match variant(&fields["kind"])? {
        AExprKind::AexprOp | AExprKind::AexprLike | AExprKind::AexprIlike => {
            format!("{left} {operator} {}", operand(right)?)
        }
        AExprKind::AexprDistinct => format!("{left} is distinct from {}", operand(right)?),
        AExprKind::AexprNotDistinct => format!("{left} is not distinct from {}", operand(right)?),
        AExprKind::AexprNullif => format!("nullif({left}, {})", print(right, hook)?),
        AExprKind::AexprOpAny => format!("{left} {operator} any ({})", print(right, hook)?),
        AExprKind::AexprOpAll => format!("{left} {operator} all ({})", print(right, hook)?),
        AExprKind::AexprIn if operator == "=" => {
            format!("{left} in ({})", join(right, ", ", hook)?)
        }
        AExprKind::AexprIn => format!("{left} not in ({})", join(right, ", ", hook)?),
        AExprKind::AexprBetween | AExprKind::AexprNotBetween => {
            format!("{left} {operator} {}", join(right, " and ", hook)?)
        }
        _ => return None,
    })
}

fn cast(cast: &Value, hook: &Hook<'_>) -> Option<String> {
    let (argument, target) = (&cast["arg"], &cast["type_name"]);
    let name = built_in(&target["names"]);
    let is_constant = fields(argument, "AConst").or(fields(argument, "ParamRef")).is_some();
    // Object identifiers differ between the nodes.
    (is_constant && !name.starts_with("reg") || TYPES.split(' ').any(|known| known == name))
        .then_some(())?;
    let name = names(&target["names"]).into_iter().map(quote::ident).collect::<Vec<_>>().join(".");
    let modifiers = if lacks(target, &["typmods"]) {
        String::new()
    } else {
        format!("({})", join(&target["typmods"], ", ", &|_| None)?)
    };
    Some(format!(
        "({}::{name}{modifiers}{})",
        print(argument, hook)?,
        "[]".repeat(list(&target["array_bounds"]).len())
    ))
}
