//! The settings that affect how PostgreSQL interprets a statement when preparing it.
//!
//! Literals are evaluated once, at that time, by the input functions of their types. Names are also resolved then. If a
//! name would later resolve differently, PostgreSQL resolves it again, but rejects the statement if its result columns
//! change. All other settings take effect at execution.

use super::lexer::{Kind, Lexer, is_any};

/// The settings, by their `pg_settings` names, that affect the interpretation of literals.
pub const LITERALS: [&str; 11] = [
    "DateStyle",
    "IntervalStyle",
    "TimeZone",
    "array_nulls",
    "backslash_quote",
    "client_encoding",
    "lc_monetary",
    "standard_conforming_strings",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmloption",
];
/// The settings that affect name resolution.
const NAMES: [&str; 3] = ["role", "search_path", "session_authorization"];

/// How a statement that changes settings can affect the parsing of other statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Nothing.
    Nothing,
    /// Name resolution.
    Names,
    /// The interpretation of literals.
    Literals,
}

/// Whether a setting, given by its `pg_settings` name, affects parsing.
pub fn is_decisive(setting: &str) -> bool {
    LITERALS.contains(&setting) || NAMES.contains(&setting)
}

/// The possible effect of a query string's SET, RESET or `set_config`. Mistaking a word for a setting is harmless.
pub fn change(text: &[u8]) -> Change {
    let of = |piece: &[u8]| {
        // Alternative syntax: SET TIME ZONE, SET NAMES, SET XML OPTION, RESET ALL and DISCARD ALL.
        if is_any(piece, &LITERALS) || is_any(piece, &["zone", "names", "xml", "all"]) {
            Change::Literals
        } else if is_any(piece, &NAMES) || is_any(piece, &["schema", "authorization"]) {
            Change::Names
        } else {
            Change::Nothing
        }
    };
    let told = Lexer::new(text).map(|token| {
        let piece = &text[token.start..token.end];
        match token.kind {
            Kind::Word => of(piece),
            Kind::Quoted | Kind::String => {
                of(piece.get(1..piece.len().max(2) - 1).unwrap_or(piece))
            }
            // The token could name any setting.
            Kind::Escaped | Kind::EscapedString => Change::Literals,
            Kind::Number | Kind::Symbol(_) => Change::Nothing,
        }
    });
    told.max().unwrap_or(Change::Nothing)
}

/// Whether the meaning of a statement may depend on the [`LITERALS`].
pub fn depends_on_literal_settings(text: &[u8]) -> bool {
    let (mut tokens, mut previous) = (Lexer::new(text), &b""[..]);
    let depends = tokens.any(|token| {
        let piece = &text[token.start..token.end];
        let pair = [std::mem::replace(&mut previous, piece), piece];
        match token.kind {
            Kind::String => may_be_contextual(piece),
            Kind::EscapedString => piece.contains(&b'\\') || may_be_contextual(piece),
            // `transform_null_equals` applies to this comparison.
            Kind::Word | Kind::Symbol(_) => {
                pair.contains(&&b"="[..]) && pair.iter().any(|it| is_any(it, &["null"]))
            }
            Kind::Quoted | Kind::Escaped | Kind::Number => false,
        }
    });
    depends || tokens.has_backslash || !text.is_ascii()
}

/// Whether a string constant can be a date, a time, an interval of several fields, money, or an array with NULL.
fn may_be_contextual(string: &[u8]) -> bool {
    let numbers = string.split(|it| !it.is_ascii_digit()).filter(|it| !it.is_empty());
    let mut words = string.split(|it| !it.is_ascii_alphabetic());
    let is_currency = |word: &[u8]| word.len() <= 3 && !is_any(word, &["day"]);
    let count = numbers.count();
    count > 1
        || count == 1 && words.clone().all(is_currency)
        || words.any(|it| is_any(it, &["today", "tomorrow", "yesterday", "null"]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn settings_that_affect_parsing_are_recognized_in_every_syntax() {
        for (text, expected) in [
            ("SET work_mem = '1MB'", Change::Nothing),
            ("SET LOCAL lock_timeout = 0", Change::Nothing),
            ("select set_config('app.tenant', 'x', true)", Change::Nothing),
            ("set local search_path to a, b", Change::Names),
            ("SET SCHEMA 'a'", Change::Names),
            ("SET SESSION AUTHORIZATION a", Change::Names),
            ("SET ROLE a", Change::Names),
            (
                "select set_config('search_path', $1, true), set_config('TIMEZONE', $2, true)",
                Change::Literals,
            ),
            ("SET TIME ZONE 'UTC'", Change::Literals),
            ("SET \"TimeZone\" = 'UTC'", Change::Literals),
            ("SET NAMES 'latin1'", Change::Literals),
            ("SET XML OPTION DOCUMENT", Change::Literals),
            ("RESET ALL", Change::Literals),
            ("select set_config(E'timezone', 'x', true)", Change::Literals),
        ] {
            assert_eq!(change(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn only_some_literals_depend_on_settings() {
        for literal in ["'1/2/24'", "$$20240102$$", "'Today'", "'-1 2:03'", "'$5'", "'{null}'"] {
            assert!(depends_on_literal_settings(literal.as_bytes()), "{literal}");
        }
        for text in ["select 'a\\b'", "select 'é'", "select a = NULL"] {
            assert!(depends_on_literal_settings(text.as_bytes()), "{text}");
        }
        let plain = "select 'paid', $1 + interval '1 day', 20240102 where a is null -- '1/2/24'";
        assert!(!depends_on_literal_settings(plain.as_bytes()));
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "[a-z'\"$ E\\\\]{0,20}") {
            change(text.as_bytes());
            depends_on_literal_settings(text.as_bytes());
        }
    }
}
