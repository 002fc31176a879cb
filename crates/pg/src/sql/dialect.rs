//! Rewrites SQL that a server has accepted so that the parser reads it as that server did. The result has the same
//! meaning on every supported version.

use std::borrow::Cow;

use super::lexer::{Kind, Lexer};
use super::tokens::Tokens;
use crate::encoding::charset::substituted_byte;
use crate::quote;

/// The keywords that restrict the use of a name, with the major version that introduced the restriction.
const KEYWORDS: [(&str, u32); 13] = [
    ("json_array", 16),
    ("json_arrayagg", 16),
    ("json_object", 16),
    ("json_objectagg", 16),
    ("system_user", 16),
    ("json", 17),
    ("json_exists", 17),
    ("json_query", 17),
    ("json_scalar", 17),
    ("json_serialize", 17),
    ("json_table", 17),
    ("json_value", 17),
    ("merge_action", 17),
];

/// Quotes the words that are ordinary names in this major version, and keywords in a later one.
pub fn quoting_later_keywords(sql: &str, major: u32) -> Cow<'_, str> {
    let (mut quoted, mut copied) = (String::new(), 0);
    let mut tokens = Lexer::new(sql.as_bytes());
    while let Some(token) = tokens.next() {
        let word = &sql.as_bytes()[token.start..token.end];
        let is_later = |(keyword, since): &&(&str, u32)| {
            major < *since && word.eq_ignore_ascii_case(keyword.as_bytes())
        };
        let Some((keyword, _)) = KEYWORDS.iter().find(is_later) else { continue };
        // Version 16 has IS JSON and FORMAT JSON.
        let is_call = || tokens.clone().next().is_some_and(|next| next.kind == Kind::Symbol(b'('));
        if *keyword != "json" || major < 16 || is_call() {
            // Without a space, an adjacent quoted name would merge with this one.
            let before = if sql[..token.start].ends_with(['"', '&']) { " \"" } else { "\"" };
            let after = if sql[token.end..].starts_with('"') { "\" " } else { "\"" };
            quoted.extend([&sql[copied..token.start], before, keyword, after]);
            copied = token.end;
        }
    }
    if copied == 0 { Cow::Borrowed(sql) } else { Cow::Owned(quoted + &sql[copied..]) }
}

/// Turns the strings of a text that was written for `standard_conforming_strings = off` into escape strings.
pub fn with_escape_strings(sql: &str) -> String {
    let (mut escaped, mut copied) = (String::new(), 0);
    let mut tokens = Lexer::new(sql.as_bytes());
    while let Some(token) = tokens.next() {
        let (prefix, quote) = match &sql.as_bytes()[token.start..token.end] {
            [b'\'', ..] => (" E", token.start),
            [b'n' | b'N', b'\'', ..] => (" nchar E", token.start + 1),
            _ => continue,
        };
        tokens.string_with_backslashes(quote + 1);
        escaped.extend([&sql[copied..token.start], prefix]);
        copied = quote;
    }
    escaped + &sql[copied..]
}

/// Replaces the substitutes for stored bytes in string constants with escape sequences for those bytes.
pub(crate) fn with_byte_escapes(sql: &str) -> String {
    let tokens = Tokens::of(sql.as_bytes());
    let escape = |character: char| match substituted_byte(character) {
        Some(byte) => format!("\\x{byte:02x}"),
        None => character.to_string(),
    };
    let edits = (0..tokens.len()).filter_map(|at| {
        let piece = str::from_utf8(tokens.span(at, at + 1)).ok()?;
        piece.chars().find_map(substituted_byte)?;
        let string = match piece.as_bytes().first()? {
            b'e' | b'E' => tokens.string(at).map(|_| piece.to_owned())?,
            b'\'' | b'$' => {
                let literal = quote::literal(&String::from_utf8_lossy(&tokens.string(at)?));
                if literal.starts_with('\'') { format!(" E{literal}") } else { literal }
            }
            _ => return None,
        };
        Some((at..at + 1, string.chars().map(escape).collect()))
    });
    tokens.edited(edits)
}

/// The ways in which earlier versions would read SQL of unknown origin that the parser rejects.
pub(super) fn earlier_readings(sql: &str) -> impl Iterator<Item = String> {
    [16, 15].into_iter().filter_map(|major| match quoting_later_keywords(sql, major) {
        Cow::Borrowed(_) => None,
        Cow::Owned(quoted) => Some(quoted),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keywords_of_later_versions_are_quoted() {
        let sql = "select System_User, json_value(j), 'json_value', j is json";
        assert_eq!(quoting_later_keywords(sql, 17), sql);
        assert_eq!(
            quoting_later_keywords(sql, 16),
            "select System_User, \"json_value\"(j), 'json_value', j is json"
        );
        assert!(quoting_later_keywords(sql, 15).starts_with("select \"system_user\","));
    }

    #[test]
    fn backslashes_keep_their_meaning() {
        assert_eq!(with_escape_strings(r"f('a\';',E'\'',$$'$$)"), r"f( E'a\';',E'\'',$$'$$)");
    }
}
