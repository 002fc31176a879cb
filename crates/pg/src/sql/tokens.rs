//! Random access to the tokens of one statement, for the rare statements that a proxy must examine closely.

use std::borrow::Cow;
use std::ops::Range;

use pg_query::NodeEnum;

use super::lexer::{Kind, Lexer, Token, identifier, is_any};
use super::{first_node, parse};

/// The length in bytes above which PostgreSQL truncates a name.
const NAME_BYTES_MAX: usize = 63;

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

    /// The text with each range of tokens replaced. The ranges are in order; an empty one follows the previous token.
    pub(super) fn edited(&self, edits: impl IntoIterator<Item = (Range<usize>, String)>) -> String {
        let (mut text, mut copied) = (Vec::new(), 0);
        for (range, replacement) in edits {
            let end = self.tokens[..range.end].last().map_or(0, |last| last.end);
            let start = self.tokens[range].first().map_or(end, |first| first.start);
            text.extend([&self.text[copied..start], replacement.as_bytes()].concat());
            copied = end;
        }
        text.extend(&self.text[copied..]);
        String::from_utf8_lossy(&text).into_owned()
    }

    pub(super) fn kind(&self, at: usize) -> Option<Kind> {
        Some(self.tokens.get(at)?.kind)
    }

    /// The position after the identifier that starts at `at`.
    pub(super) fn after_name(&self, at: usize) -> usize {
        let has_escape = self.kind(at) == Some(Kind::Escaped) && self.is(at + 1, &["uescape"]);
        at + if has_escape { 3 } else { 1 }
    }

    /// The position after the possibly qualified name that starts at `at`.
    pub(super) fn after_qualified(&self, at: usize) -> usize {
        let mut end = self.after_name(at);
        while self.is(end, &["."]) {
            end = self.after_name(end + 1);
        }
        end
    }

    /// Whether the identifier at `at` denotes this name of a catalog, after escapes are resolved and it is truncated.
    pub(super) fn denotes(&self, at: usize, stored: &str) -> bool {
        let resolved = || {
            let name = str::from_utf8(self.span(at, self.after_name(at))).ok()?;
            match first_node(parse(&format!("CREATE SCHEMA {name}")).ok()??)? {
                NodeEnum::CreateSchemaStmt(create) => Some(create.schemaname),
                _ => None,
            }
        };
        let name = if self.kind(at) == Some(Kind::Escaped) { resolved() } else { self.name(at) };
        // The server truncates at a character boundary of its own encoding.
        let may_be_truncated = stored.len() + char::MAX.len_utf8() > NAME_BYTES_MAX;
        name.is_some_and(|name| {
            name == stored
                || may_be_truncated && name.len() > NAME_BYTES_MAX && name.starts_with(stored)
        })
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
