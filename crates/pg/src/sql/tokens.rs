//! Random access to the tokens of one statement, for the rare statements that a proxy must examine closely.

use std::borrow::Cow;

use super::lexer::{Kind, Lexer, Token, identifier, is_any};

/// The tokens of a text. A position past the end matches nothing.
pub(super) struct Tokens<'a> {
    text: &'a [u8],
    tokens: Vec<Token>,
}

impl<'a> Tokens<'a> {
    pub(super) fn of(text: &'a [u8]) -> Self {
        Self { text, tokens: Lexer::new(text).collect() }
    }

    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    /// The text from the token at `from` to the token before `to`.
    pub(super) fn span(&self, from: usize, to: usize) -> &'a [u8] {
        match self.tokens.get(from..to.min(self.len())) {
            Some([first, .., last]) => &self.text[first.start..last.end],
            Some([only]) => &self.text[only.start..only.end],
            Some([]) | None => b"",
        }
    }

    /// Whether the token is one of these keywords or symbols.
    pub(super) fn is(&self, at: usize, any: &[&str]) -> bool {
        is_any(self.span(at, at + 1), any)
    }

    /// The first position from `at` whose token is none of these.
    pub(super) fn skip(&self, at: usize, any: &[&str]) -> usize {
        (at..self.len()).find(|at| !self.is(*at, any)).unwrap_or(self.len().max(at))
    }

    /// The positions from `at` that are outside parentheses.
    pub(super) fn top_level(&self, at: usize) -> impl Iterator<Item = usize> {
        let mut depth = 0_usize;
        (at..self.len()).filter(move |at| {
            depth += usize::from(self.is(*at, &["("]));
            let is_outside = depth == 0;
            depth = depth.saturating_sub(usize::from(self.is(*at, &[")"])));
            is_outside
        })
    }

    /// The identifier that the token denotes.
    pub(super) fn name(&self, at: usize) -> Option<String> {
        identifier(self.tokens.get(at)?.kind, &String::from_utf8_lossy(self.span(at, at + 1)))
    }

    /// The schema and the name of the possibly qualified name that starts at `at`.
    pub(super) fn qualified(&self, mut at: usize) -> Option<(Option<String>, String)> {
        let mut schema = None;
        while self.is(at + 1, &["."]) {
            schema = self.name(at);
            at += 2;
        }
        Some((schema, self.name(at)?))
    }

    /// The contents of a string constant. Backslash escapes are not resolved.
    pub(super) fn string(&self, at: usize) -> Option<Cow<'a, [u8]>> {
        let piece = self.span(at, at + 1);
        if !matches!(self.tokens.get(at)?.kind, Kind::String | Kind::EscapedString) {
            return None;
        }
        if let Some(rest) = piece.strip_prefix(b"$") {
            let tag = rest.iter().position(|byte| *byte == b'$')? + 2;
            return piece.get(tag..piece.len().checked_sub(tag)?).map(Cow::Borrowed);
        }
        let start = piece.iter().position(|byte| *byte == b'\'')? + 1;
        let contents = String::from_utf8_lossy(piece.get(start..piece.len() - 1)?);
        Some(Cow::Owned(contents.replace("''", "'").into_bytes()))
    }

    /// The name of the temporary object that a CREATE at this position creates.
    pub(super) fn created_temporary(&self, at: usize) -> Option<String> {
        let temporary = self.skip(at + 1, &["or", "replace", "global", "local"]);
        if !self.is(at, &["create"]) || !self.is(temporary, &["temp", "temporary"]) {
            return None;
        }
        let kind = self.skip(temporary + 1, &["recursive"]);
        self.qualified(self.skip(kind + 1, &["if", "not", "exists"])).map(|(_, name)| name)
    }

    /// If the statement is a SET or RESET, the parameter and the position of its value.
    pub(super) fn setting(&self) -> Option<(String, usize)> {
        let at = self.skip(1, &["session", "local"]);
        let name = self.name(at).filter(|_| self.is(0, &["set", "reset"]))?;
        Some((name, self.skip(at + 1, &["to", "="])))
    }
}

/// Whether the first token of a statement is one of these keywords.
pub(super) fn has_verb(statement: &[u8], any: &[&str]) -> bool {
    Lexer::new(statement).next().is_some_and(|verb| is_any(&statement[verb.start..verb.end], any))
}

/// Whether a schema name denotes the session's temporary schema.
pub(super) fn is_temporary_schema(name: &str) -> bool {
    name == "pg_temp" || name.starts_with("pg_temp_")
}
