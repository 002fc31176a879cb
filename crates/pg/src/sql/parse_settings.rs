//! The settings that affect how PostgreSQL interprets a statement when preparing it.
//!
//! Literals are evaluated once, at that time, by the input functions of their types. Names are also resolved then. If a
//! name would later resolve differently, PostgreSQL resolves it again, but rejects the statement if its result columns
//! change. All other settings take effect at execution.

use super::lexer::{Kind, Lexer, is_any};

/// The settings, as `pg_settings` spells them, that decide what literals mean.
const LITERALS: [&str; 11] = [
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
/// The settings that decide what names mean.
const NAMES: [&str; 3] = ["role", "search_path", "session_authorization"];

/// What a text that sets something may change of the meaning of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Nothing.
    Nothing,
    /// What names mean.
    Names,
    /// What literals mean.
    Literals,
}

/// Whether a setting, as `pg_settings` spells it, decides what a text means.
pub fn is_decisive(setting: &str) -> bool {
    LITERALS.contains(&setting) || NAMES.contains(&setting)
}

/// What the SET, RESET or `set_config` of a text may change. To take another word for the name of a setting does no
/// harm.
pub fn change(text: &[u8]) -> Change {
    let of = |piece: &[u8]| {
        // Other words for them: SET TIME ZONE, SET NAMES, SET XML OPTION, RESET ALL and DISCARD ALL.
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
            // It may say anything.
            Kind::Escaped | Kind::EscapedString => Change::Literals,
            Kind::Number | Kind::Symbol(_) => Change::Nothing,
        }
    });
    told.max().unwrap_or(Change::Nothing)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn settings_are_known_by_all_their_names() {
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

    proptest! {
        #[test]
        fn nothing_panics(text in "[a-z'\"$ E\\\\]{0,20}") {
            change(text.as_bytes());
        }
    }
}
