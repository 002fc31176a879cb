//! Evaluates a string expression as far as its source code determines it. Placeholders stand for the other parts.

use serde_json::Value;

use crate::sql::tree::{built_in, list, open};

/// The prefix of both placeholders.
pub(super) const COMPUTED: &str = "_computed$";
/// Stands for the contents of a quoted identifier or literal.
const QUOTED: &str = "_computed$q";
/// Stands for arbitrary text.
pub(super) const UNQUOTED: &str = "_computed$u";

/// The value of a concatenation of constants, `format()` and the quoting functions.
pub(super) fn evaluate(expression: &Value) -> String {
    let (kind, fields) = open(expression);
    match (kind, built_in(&fields["funcname"]), list(&fields["args"])) {
        ("AExpr", ..) if built_in(&fields["name"]) == "||" => {
            evaluate(&fields["lexpr"]) + &evaluate(&fields["rexpr"])
        }
        (_, "concat", parts) => parts.iter().map(evaluate).collect(),
        (_, "format", [format, ..]) => expand(&evaluate(format)),
        (_, "quote_ident", _) => expand("%I"),
        (_, "quote_literal" | "quote_nullable", _) => expand("%L"),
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

fn expand(format: &str) -> String {
    let (mut characters, mut text) = (format.chars(), String::new());
    while let Some(character) = characters.next() {
        if character != '%' {
            text.push(character);
            continue;
        }
        match characters.find(|character| !"0123456789$-*".contains(*character)) {
            Some('%') => text.push('%'),
            Some('I') => text.push_str(QUOTED),
            Some('L') => text.extend(["'", QUOTED, "'"]),
            _ => text.push_str(UNQUOTED),
        }
    }
    text
}
