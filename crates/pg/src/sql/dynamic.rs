//! Determines how much of the command string of a PL/pgSQL EXECUTE is computed at run time.

use super::tokens::Tokens;

/// Stands for a computed identifier in the text of a command.
const PLACEHOLDER: &str = "computed_name";

/// The part of a command that its source code does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Computed {
    /// At most quoted values.
    Values,
    /// Also quoted identifiers.
    Names,
    /// Also the name of a function, which may be a built-in one.
    Functions,
    /// Any part.
    Statement,
}

/// Whether the token starts a dynamic command, and is not the EXECUTE of GRANT or CREATE TRIGGER.
pub(super) fn is_execute(tokens: &Tokens<'_>, at: usize) -> bool {
    let is_trigger =
        tokens.is(at + 1, &["function", "procedure"]) && tokens.is(at + 3, &["(", "."]);
    tokens.is(at, &["execute"]) && !tokens.is(at + 1, &["on"]) && !is_trigger
}

/// Classifies the expression that starts at `at`: a concatenation of constants, `format()` and the quoting functions.
pub(super) fn computed_part(tokens: &Tokens<'_>, at: usize) -> Computed {
    let (mut follows_text, mut template) = (false, Vec::new());
    let operand = |at: usize| {
        let (is_call, constant) = (tokens.is(at + 1, &["("]), tokens.string(at));
        let is_format = is_call && tokens.is(at, &["format"]) && tokens.is(at + 3, &[",", ")"]);
        let is_text = constant.is_some() || is_format;
        if std::mem::replace(&mut follows_text, is_text) && is_text {
            // A clause could span two constants, which are searched separately.
            Computed::Statement
        } else if is_format {
            let format = tokens.string(at + 2);
            format.map_or(Computed::Statement, |format| of_format(&format, &mut template))
        } else if is_text || is_call && tokens.is(at, &["quote_literal", "quote_nullable"]) {
            template.extend(constant.as_deref().unwrap_or(b"''"));
            Computed::Values
        } else if is_call && tokens.is(at, &["quote_ident"]) {
            template.extend(PLACEHOLDER.bytes());
            Computed::Names
        } else {
            Computed::Statement
        }
    };
    let computed = tokens
        .top_level(at)
        .take_while(|at| !tokens.is(*at, &["into", "using", "loop", ";"]))
        .filter(|at| !tokens.is(*at, &["|"]))
        .map(operand)
        .max()
        .filter(|_| !has_parenthesized_operand(tokens, at));
    match computed {
        Some(Computed::Names) if calls_placeholder(&Tokens::of(&template)) => Computed::Functions,
        known => known.unwrap_or(Computed::Statement),
    }
}

/// Whether a computed name is followed by a parenthesis that does not start the column list of an INSERT.
fn calls_placeholder(tokens: &Tokens<'_>) -> bool {
    (0..tokens.len()).any(|at| {
        let before = |distance, word| at >= distance && tokens.is(at - distance, &[word]);
        tokens.name(at).is_some_and(|name| name.contains(PLACEHOLDER))
            && tokens.is(at + 1, &["("])
            && !(before(1, "into") || before(1, ".") && before(3, "into"))
    })
}

fn has_parenthesized_operand(tokens: &Tokens<'_>, at: usize) -> bool {
    tokens.is(at, &["("])
        || tokens.top_level(at).any(|at| tokens.is(at, &["|"]) && tokens.is(at + 1, &["("]))
}

/// Classifies a format string, and appends its text with placeholders to `template`.
fn of_format(format: &[u8], template: &mut Vec<u8>) -> Computed {
    let (mut bytes, mut computed) = (format.iter(), Computed::Values);
    while let Some(&byte) = bytes.next() {
        if byte != b'%' {
            template.push(byte);
            continue;
        }
        match bytes.find(|byte| !b"0123456789$-*".contains(byte)) {
            Some(b'%') => template.push(byte),
            Some(b'L') => template.extend(b"''"),
            Some(b'I') => {
                template.extend(PLACEHOLDER.bytes());
                computed = Computed::Names;
            }
            _ => return Computed::Statement,
        }
    }
    computed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quoted_operands_leave_the_statement_known() {
        for (expression, expected) in [
            ("'select $1' into a using b", Computed::Values),
            ("format('select 5 %% %1$L', a || b) loop c", Computed::Values),
            ("format('table %I', a);", Computed::Names),
            ("'select ' || quote_literal(a) || ' from ' || quote_ident(b)", Computed::Names),
            ("format('insert into %I.%I (a) values (1)', a, b)", Computed::Names),
            ("format('select pg_catalog.%I(1)', a)", Computed::Functions),
            ("'select ' || quote_ident(a) || '(1)'", Computed::Functions),
            ("format('table t %s', a)", Computed::Statement),
            ("format('table t ' || a)", Computed::Statement),
            ("'table t for ' || 'update'", Computed::Statement),
            ("'table t ' || (select a)", Computed::Statement),
            ("(select a)", Computed::Statement),
            ("a", Computed::Statement),
        ] {
            assert_eq!(
                computed_part(&Tokens::of(expression.as_bytes()), 0),
                expected,
                "{expression}"
            );
        }
    }
}
