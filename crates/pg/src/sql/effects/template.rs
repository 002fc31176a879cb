//! Evaluates a string expression as far as its source code determines it. Placeholders stand for the other parts.

use serde_json::Value;

use crate::quote;
use crate::sql::tree::{built_in, list, open};

/// The prefix of both placeholders.
pub(super) const COMPUTED: &str = "_computed$";
/// Stands for the contents of a quoted identifier or literal.
const QUOTED: &str = "_computed$q";
/// Stands for arbitrary text.
pub(super) const UNQUOTED: &str = "_computed$u";

/// The value of a concatenation of constants, `format()` and the quoting functions. Each byte that `format()` produces
/// is deducted from `budget`, and a call that would exceed it yields arbitrary text.
pub(super) fn evaluate(expression: &Value, budget: &mut usize) -> String {
    let (kind, fields) = open(expression);
    match (kind, built_in(&fields["funcname"]), list(&fields["args"])) {
        ("AExpr", ..) if built_in(&fields["name"]) == "||" => {
            evaluate(&fields["lexpr"], budget) + &evaluate(&fields["rexpr"], budget)
        }
        (_, "concat", parts) => parts.iter().map(|part| evaluate(part, budget)).collect(),
        (_, "format", [format, arguments @ ..]) => {
            expand(&evaluate(format, budget), arguments, budget)
        }
        (_, "quote_ident", value) => expand("%I", value, budget),
        (_, "quote_literal" | "quote_nullable", value) => expand("%L", value, budget),
        _ => constant(expression).unwrap_or(UNQUOTED).to_owned(),
    }
}

/// The value of a string constant, which may have a cast.
pub(super) fn constant(expression: &Value) -> Option<&str> {
    match open(expression) {
        ("TypeCast", cast) => constant(&cast["arg"]),
        (_, fields) => fields["val"]["Sval"]["sval"].as_str(),
    }
}

fn expand(mut format: &str, arguments: &[Value], budget: &mut usize) -> String {
    let (mut text, mut position) = (String::new(), 0_usize);
    let values = Vec::from_iter(arguments.iter().map(|argument| evaluate(argument, budget)));
    while let Some((before, rest)) = format.split_once('%') {
        let after = rest.trim_start_matches(|it| "0123456789$-".contains(it));
        let (options, mut after) = (&rest[..rest.len() - after.len()], after.chars());
        let (kind, explicit) =
            (after.next(), options.split_once('$').and_then(|(it, _)| it.parse().ok()));
        position = explicit.unwrap_or(position.saturating_add(usize::from(kind != Some('%'))));
        let value = values.get(position.wrapping_sub(1)).map_or(UNQUOTED, String::as_str);
        text += before;
        let Some(remaining) = budget.checked_sub(value.len()) else { return UNQUOTED.to_owned() };
        *budget = remaining;
        text += &match kind {
            Some('%') => "%".to_owned(),
            Some('s') => value.to_owned(),
            // The result may be joined with more text, as in `%I_log`.
            Some('I') if value.contains(COMPUTED) => QUOTED.to_owned(),
            Some('I') if value.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_')) => {
                value.to_owned()
            }
            Some('I') => quote::ident(value),
            Some('L') => quote::literal(&value.replace(UNQUOTED, QUOTED)),
            _ => return UNQUOTED.to_owned(),
        };
        format = after.as_str();
    }
    text + format
}
