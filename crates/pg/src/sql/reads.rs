//! Determines whether a query string is read-only, so that any node can run it. The decision uses its tokens, and
//! PostgreSQL's parser if it calls functions.
//!
//! Functions called by user-defined operators, casts, policies and rules are not detected. A caller that sends a read
//! to a node that must not accept writes therefore sets `default_transaction_read_only`, so that a misclassified write
//! fails with SQLSTATE 25006.

use std::collections::HashSet;
use std::panic::catch_unwind;

use super::TEXT_BYTES_MAX;
use super::keyword::{self, Keyword};
use super::lexer::{Kind, Lexer, Token};
use super::traits::{Flags, Traits, contains};

/// A query with more words and symbols is not parsed, because tree traversal is recursive and does not check the stack
/// depth everywhere. Values and commas add no depth.
const PARSED_TOKENS_MAX: usize = 10_000;

/// The built-in functions that are volatile but read-only; sorted.
const HARMLESS: [&str; 17] = [
    "clock_timestamp",
    "gen_random_uuid",
    "pg_database_size",
    "pg_indexes_size",
    "pg_is_in_recovery",
    "pg_relation_size",
    "pg_sleep",
    "pg_sleep_for",
    "pg_sleep_until",
    "pg_table_size",
    "pg_tablespace_size",
    "pg_total_relation_size",
    "random",
    "random_normal",
    "timeofday",
    "uuidv4",
    "uuidv7",
];

/// The system names that mean the same on every node.
const PORTABLE: [&str; 6] = [
    "pg_catalog",
    "pg_is_in_recovery",
    "pg_size_pretty",
    "pg_sleep",
    "pg_sleep_for",
    "pg_sleep_until",
];
/// The object identifier types, without the prefix `reg`. Text search queries use `regconfig` only as an argument.
const IDENTIFIER_TYPES: [&str; 9] =
    ["class", "collation", "namespace", "oper", "operator", "proc", "procedure", "role", "type"];
const SYSTEM_COLUMNS: [&str; 6] = ["cmax", "cmin", "ctid", "tableoid", "xmax", "xmin"];

/// The classification of a query string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The query string only reads.
    Read,
    /// The query string writes, or may write.
    Write(Reason),
}

/// Why a query string is not classified as a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The string's keywords indicate a write, row locks, or session state (settings, transactions, retained objects).
    Words,
    /// The string references an object that may write: a volatile function, or a view that calls one.
    Name(String),
    /// The string calls a function that is not known.
    UnknownFunction(String),
    /// The string is too long or too deeply nested, or PostgreSQL's parser rejects it.
    Unparsed,
}

/// The functions and views of a database, by their names. Overloads of one name count as one.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// Functions that only read.
    reading: HashSet<Box<str>>,
    /// The function and view names for which at least one object may write.
    writing: HashSet<Box<str>>,
    sequences: HashSet<Box<str>>,
}

impl Names {
    /// Adds a function: the name of its schema, its own, and whether it is volatile.
    pub fn add_function(&mut self, schema: &str, name: &str, is_volatile: bool) {
        let is_harmless = schema == "pg_catalog" && HARMLESS.binary_search(&name).is_ok();
        let names = match is_volatile && !is_harmless {
            true => &mut self.writing,
            false => &mut self.reading,
        };
        names.insert(name.into());
    }

    pub(super) fn add_sequence(&mut self, name: &str) {
        self.sequences.insert(name.into());
    }

    /// The first name in a query string whose value can differ between two nodes that have applied the same commits: a
    /// sequence, a system column, a system catalog or function, or an object identifier type.
    pub fn node_specific_in(&self, text: &str) -> Option<String> {
        let is_specific = |name: &str| is_node_specific(name) || self.is_sequence(name);
        let mut names = Lexer::new(text.as_bytes()).filter_map(|token| name(text, token));
        names.find(|name| is_specific(name)).map(std::borrow::Cow::into_owned)
    }

    pub(super) fn is_sequence(&self, name: &str) -> bool {
        self.sequences.contains(name)
    }

    pub(super) fn may_write(&self, name: &str) -> bool {
        self.writing.contains(name)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.reading.contains(name) || self.may_write(name)
    }

    /// The first name in a query string that denotes an object that may write.
    pub fn writing_in(&self, text: &str) -> Option<String> {
        let mut names = Lexer::new(text.as_bytes()).filter_map(|token| name(text, token));
        names.find(|name| self.writing.contains(&**name)).map(std::borrow::Cow::into_owned)
    }
}

/// Whether a case-folded name denotes a system column, a system catalog or function, or an object identifier type.
pub(super) fn is_node_specific(name: &str) -> bool {
    let r#type = name.strip_prefix("to_").unwrap_or(name).strip_prefix("reg");
    (name.starts_with("pg_") || name.starts_with("txid_")) && !PORTABLE.contains(&name)
        || r#type.is_some_and(|rest| IDENTIFIER_TYPES.contains(&rest))
        || SYSTEM_COLUMNS.contains(&name)
}

/// Whether a query string has the name `xmin`, which applications keep as the version of a row.
pub fn mentions_row_version(text: &[u8]) -> bool {
    contains(text, b"xmin") && super::effects::names(text).iter().any(|name| name == "xmin")
}

/// Decides whether every statement of a text only reads.
pub fn decide(text: &str, names: &Names) -> Verdict {
    if text.len() > TEXT_BYTES_MAX {
        return Verdict::Write(Reason::Unparsed);
    }
    let words = Traits::of(text.as_bytes()).flags;
    if words.has(NO_READS) || !all_verbs_read(text.as_bytes()) {
        return Verdict::Write(Reason::Words);
    }
    let (mut calls, mut parsed_tokens) = (false, 0);
    let mut previous = Kind::Symbol(b';');
    for token in Lexer::new(text.as_bytes()) {
        calls |= token.kind == Kind::Symbol(b'(') && previous != Kind::Symbol(b';');
        previous = token.kind;
        let is_value = matches!(
            token.kind,
            Kind::Number | Kind::String | Kind::EscapedString | Kind::Symbol(b',')
        );
        parsed_tokens += usize::from(!is_value);
        if let Some(name) = name(text, token).filter(|name| names.writing.contains(&**name)) {
            return Verdict::Write(Reason::Name(name.into_owned()));
        }
    }
    match calls {
        true if parsed_tokens > PARSED_TOKENS_MAX => Verdict::Write(Reason::Unparsed),
        true => decide_calls(text, names),
        false => Verdict::Read,
    }
}

/// The flags that rule out a read, or that tie a query string to one session or transaction.
const NO_READS: Flags = Flags::WRITES
    .with(Flags::MAY_SET)
    .with(Flags::MAY_HOLD)
    .with(Flags::MAY_RELEASE)
    .with(Flags::BEGIN)
    .with(Flags::END)
    .with(Flags::BACKSLASH);

/// Whether each statement starts with a read-only verb. Statements that leave state in their transaction do not count,
/// nor does COPY to anything but the client.
fn all_verbs_read(text: &[u8]) -> bool {
    use Keyword::{Copy, Explain, Select, Show, Table, To, Values, With};
    let (mut is_start, mut is_copy, mut after_to) = (true, false, false);
    for token in Lexer::new(text) {
        let piece = &text[token.start..token.end];
        let word = if token.kind == Kind::Word { keyword::of(piece) } else { None };
        if is_copy && after_to && piece.eq_ignore_ascii_case(b"stdout") {
            is_copy = false;
        }
        after_to = word == Some(To);
        match token.kind {
            Kind::Symbol(b';') if is_copy => return false,
            Kind::Symbol(b';') => is_start = true,
            Kind::Symbol(b'(') if is_start => {}
            _ if !is_start => {}
            Kind::Word => {
                match word {
                    Some(Select | Values | Table | With | Show | Explain) => {}
                    Some(Copy) => is_copy = true,
                    Some(_) | None => return false,
                }
                is_start = false;
            }
            Kind::Quoted | Kind::Escaped | Kind::String | Kind::EscapedString => return false,
            Kind::Number | Kind::Symbol(_) => return false,
        }
    }
    !is_copy
}

/// The identifier that a token denotes, case-folded as in PostgreSQL.
fn name(text: &str, token: Token) -> Option<std::borrow::Cow<'_, str>> {
    let piece = text.get(token.start..token.end)?;
    match token.kind {
        Kind::Word if !piece.bytes().any(|byte| byte.is_ascii_uppercase()) => Some(piece.into()),
        Kind::Word => Some(piece.to_ascii_lowercase().into()),
        Kind::Quoted if !piece[1..].contains("\"\"") => Some(piece.trim_matches('"').into()),
        Kind::Quoted => {
            let inside = piece.strip_prefix('"')?.strip_suffix('"')?;
            Some(inside.replace("\"\"", "\"").into())
        }
        Kind::Escaped | Kind::String | Kind::EscapedString | Kind::Number => None,
        Kind::Symbol(_) => None,
    }
}

/// Decides by the functions that PostgreSQL's parser finds in the text.
fn decide_calls(text: &str, names: &Names) -> Verdict {
    let Ok(Ok(summary)) = catch_unwind(|| pg_query::summary(text, 0, -1)) else {
        return Verdict::Write(Reason::Unparsed);
    };
    for function in summary.protobuf.functions {
        let name = function.function_name;
        if names.writing.contains(&*name) {
            return Verdict::Write(Reason::Name(name));
        }
        if !names.reading.contains(&*name) {
            return Verdict::Write(Reason::UnknownFunction(name));
        }
    }
    Verdict::Read
}

/// The value of the hint `synapsedb.route=…` in a leading comment.
pub fn route_hint(text: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(text).ok().or_else(|| {
        // The hint is ASCII in other encodings too.
        let end = text.iter().position(|byte| !byte.is_ascii())?;
        std::str::from_utf8(&text[..end]).ok()
    })?;
    let comment = text.trim_ascii_start().strip_prefix("/*")?.split_once("*/")?.0;
    let (name, value) = comment.trim_ascii().split_once('=')?;
    let is_hint = name.trim_ascii_end().eq_ignore_ascii_case("synapsedb.route");
    is_hint.then(|| value.trim_ascii_start())
}

/// Whether a query string is one SET that any node accepts alike, and whose result the server can list.
pub fn is_portable_setting(text: &[u8]) -> bool {
    const EXCLUDED: [&str; 10] = [
        "authorization",
        "characteristics",
        "client_encoding",
        "names",
        "role",
        "seed",
        "session_authorization",
        "standard_conforming_strings",
        "synapsedb",
        "transaction",
    ];
    let mut other_traits = Traits::of(text).flags;
    let sets = other_traits.has(Flags::MAY_SET);
    other_traits.remove(Flags::MAY_SET.with(Flags::UTILITY));
    sets && other_traits.is_empty() && !touches_read_only(text) && {
        let names = super::effects::names(text);
        names.first().is_some_and(|verb| verb == "set")
            && !names.iter().any(|name| EXCLUDED.contains(&name.as_str()))
    }
}

/// Whether a query string may leave or detect the read-only transaction in which it runs: it mentions the read-only
/// settings or READ WRITE. Settings with computed names ([`Flags::SETS_UNNAMED`]) are not covered.
pub fn touches_read_only(text: &[u8]) -> bool {
    const SETTING: &[u8] = b"transaction_read_only";
    let mut after_read = false;
    for token in Lexer::new(text) {
        let piece = &text[token.start..token.end];
        match token.kind {
            Kind::Word if after_read && piece.eq_ignore_ascii_case(b"write") => return true,
            Kind::Word | Kind::Quoted | Kind::String if contains(piece, SETTING) => return true,
            Kind::Escaped => return true,
            Kind::Word | Kind::Quoted | Kind::String | Kind::EscapedString => {}
            Kind::Number | Kind::Symbol(_) => {}
        }
        after_read = token.kind == Kind::Word && piece.eq_ignore_ascii_case(b"read");
    }
    false
}

#[cfg(test)]
mod tests;
