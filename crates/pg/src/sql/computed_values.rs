//! Replaces expressions such as `now()` with the values that a statement computed, because evaluating them again later
//! would give different results.
//!
//! The statements have committed, so a replacement must not fail. It works on tokens, because parse trees are limited
//! in size and depth.

use std::collections::BTreeMap;
use std::ops::Range;

use super::lexer::Kind;
use super::mentions;
use super::tokens::Tokens;
use crate::quote;

/// The strings that date and time types read as the current time.
const CLOCK_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// The keywords that can follow the default in the definition of a column.
#[rustfmt::skip]
const AFTER_DEFAULT: [&str; 12] = [
    "constraint", "not", "null", "unique", "primary", "check", "references", "generated", "collate", "deferrable",
    "initially", "enforced",
];

/// `CREATE TABLE … PARTITION OF` or `ATTACH PARTITION` with the bound that PostgreSQL has stored (`FOR VALUES …`, with
/// standard strings). Other statements, and those whose bound has only literals, are returned unchanged.
pub fn with_bound(sql: &str, bound: &str) -> String {
    let tokens = Tokens::of(sql.as_bytes());
    let is_start = |at: &usize| tokens.is(*at, &["for"]) && tokens.is(at + 1, &["values"]);
    let Some(start) = tokens.top_level(0).find(is_start) else { return sql.to_owned() };
    let end = tokens.top_level(start + 3).find(|at| !tokens.is(*at, &["to"]));
    let end = end.unwrap_or(tokens.len());
    let syntax = ["(", ")", ",", "to", "minvalue", "maxvalue", "modulus", "remainder"];
    if (start + 3..end).all(|at| tokens.is(at, &syntax) || is_literal(&tokens, at)) {
        return sql.to_owned();
    }
    // The statement runs with the `standard_conforming_strings` of its session.
    let stored = Tokens::of(bound.as_bytes());
    let strings = (0..stored.len()).filter(|at| stored.span(*at, at + 1).starts_with(b"'"));
    let bound = stored.edited(strings.filter_map(|at| {
        Some((at..at + 1, quote::literal(&String::from_utf8_lossy(&stored.string(at)?))))
    }));
    tokens.edited([(start..end, bound)])
}

/// `ALTER TABLE … ADD COLUMN` with the values that the existing rows have received as defaults, by column. Other
/// statements are returned unchanged.
pub fn with_defaults(sql: &str, values: &BTreeMap<String, Option<String>>) -> String {
    if values.is_empty() {
        return sql.to_owned();
    }
    let tokens = Tokens::of(sql.as_bytes());
    let Some(first) = first_subcommand(&tokens) else { return sql.to_owned() };
    let outer = outside_brackets(&tokens, first);
    let (mut start, mut edits) = (first, Vec::new());
    for command in outer.split_inclusive(|at| tokens.is(*at, &[",", ";"])) {
        let separator = command.last().filter(|at| tokens.is(**at, &[",", ";"]));
        let end = separator.copied().unwrap_or(tokens.len());
        if let Some(name) = added_column(&tokens, start)
            && let Some((_, value)) = values.iter().find(|(key, _)| tokens.denotes(name, key))
        {
            let value = value.as_deref().map_or("NULL".to_owned(), quote::literal);
            match default_of(&tokens, command, tokens.after_name(name), end) {
                Some(written) if written.len() == 1 && is_literal(&tokens, written.start) => {}
                Some(written) => edits.push((written, format!(" {value} "))),
                // The value came from the default of a domain.
                None => edits.push((end..end, format!(" DEFAULT {value}"))),
            }
        }
        start = end + 1;
    }
    tokens.edited(edits)
}

/// A statement with this tag, with `login` wherever `SESSION_USER` names a role. Expressions are unchanged.
pub fn with_session_user(sql: &str, tag: &str, login: &str) -> String {
    let tokens = Tokens::of(sql.as_bytes());
    let before: &[&str] = match tag {
        "GRANT"
        | "REVOKE"
        | "ALTER DEFAULT PRIVILEGES"
        | "DROP OWNED"
        | "CREATE POLICY"
        | "ALTER POLICY" => &["to", "from", "by", "role", "user", "group", ","],
        _ if tag.ends_with("USER MAPPING") => &["for"],
        _ => &["to", "authorization"],
    };
    let (mut result, mut start) = (Vec::new(), 0);
    for at in tokens.top_level(1) {
        if tokens.is(at, &["session_user"])
            && tokens.is(at - 1, before)
            && !tokens.is(at.saturating_sub(2), &["similar"])
        {
            result.extend(
                [tokens.span(start, at), b" ", quote::ident(login).as_bytes(), b" "].concat(),
            );
            start = at + 1;
        }
    }
    if start == 0 {
        return sql.to_owned();
    }
    result.extend(tokens.span(start, tokens.len()));
    String::from_utf8_lossy(&result).into_owned()
}

/// The position after `ALTER TABLE name`; `None` for another statement.
fn first_subcommand(tokens: &Tokens<'_>) -> Option<usize> {
    let table = tokens.skip(1, &["foreign"]);
    let has_condition = tokens.is(table + 1, &["if"]) && tokens.is(table + 2, &["exists"]);
    let name = tokens.skip(table + if has_condition { 3 } else { 1 }, &["only", "("]);
    (tokens.is(0, &["alter"]) && tokens.is(table, &["table"]))
        .then(|| tokens.skip(tokens.after_qualified(name), &[")", "*"]))
}

/// The positions from `from` that are outside parentheses, square brackets and `CASE … END`.
fn outside_brackets(tokens: &Tokens<'_>, from: usize) -> Vec<usize> {
    let mut depth = 0_usize;
    let is_outside = |at: &usize| {
        // Any keyword is a name after a period.
        let is = |any: &[&str]| tokens.is(*at, any) && !tokens.is(at - 1, &["."]);
        depth += usize::from(is(&["[", "case"]));
        let is_outside = depth == 0;
        depth = depth.saturating_sub(usize::from(is(&["]", "end"])));
        is_outside
    };
    tokens.top_level(from).filter(is_outside).collect()
}

/// The position of the column's name, if the subcommand at `start` adds a column.
fn added_column(tokens: &Tokens<'_>, start: usize) -> Option<usize> {
    let is_constraint = tokens
        .is(start + 1, &["constraint", "check", "unique", "primary", "foreign", "not"])
        || tokens.is(start + 1, &["exclude"]) && tokens.is(start + 2, &["(", "using"]);
    let at = tokens.skip(start + 1, &["column"]);
    let has_condition = tokens.is(at, &["if"]) && tokens.is(at + 1, &["not"]);
    (tokens.is(start, &["add"]) && !is_constraint).then_some(if has_condition {
        at + 3
    } else {
        at
    })
}

/// The expression after DEFAULT in a column's definition. `outer` has its positions outside brackets, `type_name` is
/// the position of its type, and `end` is the position after it.
fn default_of(
    tokens: &Tokens<'_>,
    outer: &[usize],
    type_name: usize,
    end: usize,
) -> Option<Range<usize>> {
    let is_keyword = |at: usize, any: &[&str]| {
        tokens.is(at, any)
            && at > type_name
            && !tokens.is(at - 1, &[".", ":", "constraint", "collate", "references"])
    };
    let keyword = outer.iter().position(|at| {
        is_keyword(*at, &["default"]) && !is_keyword(at - 1, &["set", "storage", "compression"])
    })?;
    // Some of the keywords also occur in expressions, but never directly after a complete operand.
    let ends_operand = |pair: &[usize]| match tokens.kind(pair[1] - 1) {
        Some(Kind::Symbol(b')')) => !is_keyword(pair[0], &["operator"]),
        Some(Kind::Symbol(symbol)) => symbol == b']',
        _ => !is_keyword(pair[1] - 1, &["default", "is", "from"]),
    };
    let mut pairs = outer[keyword..].windows(2);
    let next = pairs.find(|pair| tokens.is(pair[1], &AFTER_DEFAULT) && ends_operand(pair));
    Some(outer[keyword] + 1..next.map_or(end, |pair| pair[1]))
}

/// Whether a token is a constant that means the same at any time.
fn is_literal(tokens: &Tokens<'_>, at: usize) -> bool {
    match tokens.kind(at) {
        Some(Kind::String) => {
            let text = String::from_utf8_lossy(tokens.span(at, at + 1));
            !CLOCK_WORDS.iter().any(|word| mentions(&text, word))
        }
        Some(Kind::Number) => true,
        _ => tokens.is(at, &["null", "true", "false"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The statement with the value `v` for these columns, and with single spaces.
    fn replaced(sql: &str, columns: &[&str]) -> String {
        let values = columns.iter().map(|name| ((*name).to_owned(), Some("v".to_owned())));
        let sql = with_defaults(sql, &values.collect());
        sql.split_whitespace().collect::<Vec<_>>().join(" ").replace(" ,", ",")
    }

    #[test]
    fn partition_bounds_are_replaced_by_their_computed_values() {
        let create = "create table p partition of t (check (a > 0))";
        let sql = format!("{create} for values from (minvalue) to (user) partition by list (a)");
        assert_eq!(
            with_bound(&sql, r"FOR VALUES FROM (MINVALUE) TO ('a\b')"),
            format!(r"{create} FOR VALUES FROM (MINVALUE) TO ( E'a\\b') partition by list (a)")
        );
        for sql in ["create table t (i int)", "alter table t attach partition p for values in (1)"]
        {
            assert_eq!(with_bound(sql, "DEFAULT"), sql);
        }
    }

    #[test]
    fn a_default_ends_where_the_next_constraint_begins() {
        let deep = format!("{}user", "'a' || ".repeat(200_000));
        for expression in [
            deep.as_str(),
            "null || user",
            "user || null",
            "'now'",
            "1. + f()",
            "array[user, null]",
            "case when user is not null then null else user end",
            "user is not distinct from null",
            "user operator(pg_catalog.||) null",
            "generated() || s.check(1)::generated",
            "now()::timestamp(3) with time zone",
        ] {
            for rest in ["", " not null", " null", " collate \"C\"", " check (true)", ", add b int"]
            {
                let sql = format!("alter table t add a text default {expression}{rest}");
                assert_eq!(
                    replaced(&sql, &["a"]),
                    format!("alter table t add a text default 'v'{rest}")
                );
            }
        }
    }

    #[test]
    fn only_the_defaults_of_the_named_columns_are_replaced() {
        let long = "a".repeat(63);
        for (sql, expected) in [
            (
                "add add a int default f(), add b int default f()",
                "add add a int default 'v', add b int default f()",
            ),
            (
                "if exists only (s.t) add column if not exists A d",
                "if exists only (s.t) add column if not exists A d DEFAULT 'v'",
            ),
            (
                "t * add U&\"!0061\" uescape '!' storage default f()",
                "t * add U&\"!0061\" uescape '!' storage default 'v'",
            ),
            (
                "t add a d references u on delete set default",
                "t add a d references u on delete set default DEFAULT 'v'",
            ),
            (
                "t add a text compression default default f()",
                "t add a text compression default default 'v'",
            ),
            ("t add check (true), add a int default 7", "t add check (true), add a int default 7"),
            (&format!("t add {long}b int default f()"), &format!("t add {long}b int default 'v'")),
        ] {
            let sql = format!("alter table {sql}");
            assert_eq!(replaced(&sql, &["a", "check", &long]), format!("alter table {expected}"));
        }
    }
}
