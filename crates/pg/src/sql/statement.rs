//! Token-based parsing of the few statements that a proxy must handle itself or track.

use super::lexer::{Kind, Lexer, Token, identifier};

/// PostgreSQL truncates longer names to this many bytes (`NAMEDATALEN - 1`).
const NAME_BYTES_MAX: usize = 63;

/// A setting that belongs to the proxy's session rather than to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnSetting {
    /// `synapsedb.consistency`
    Consistency,
    /// `synapsedb.token`
    Token,
    /// `synapsedb.last_route`
    LastRoute,
    /// `synapsedb.route`
    Route,
    /// `synapsedb.report_token`
    ReportToken,
    /// `synapsedb.commit_scope`. Unlike the other settings, its value is stored in the server session.
    CommitScope,
}

impl OwnSetting {
    /// All settings, by their names without the prefix.
    pub const ALL: [(&str, Self); 6] = [
        ("consistency", Self::Consistency),
        ("token", Self::Token),
        ("last_route", Self::LastRoute),
        ("route", Self::Route),
        ("report_token", Self::ReportToken),
        ("commit_scope", Self::CommitScope),
    ];

    /// The setting's name, including the prefix.
    pub fn name(self) -> &'static str {
        match self {
            Self::Consistency => "synapsedb.consistency",
            Self::Token => "synapsedb.token",
            Self::LastRoute => "synapsedb.last_route",
            Self::Route => "synapsedb.route",
            Self::ReportToken => "synapsedb.report_token",
            Self::CommitScope => "synapsedb.commit_scope",
        }
    }
}

/// A statement that sets, resets or shows an [`OwnSetting`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OwnStatement {
    /// `SHOW synapsedb.x`
    Show(OwnSetting),
    /// `SET [SESSION] synapsedb.x = value`
    Set(OwnSetting, String),
    /// `RESET synapsedb.x`, or `SET … TO DEFAULT`
    Reset(OwnSetting),
    /// A statement that a server would accept but that would have no effect, with the message for the client.
    Refused(OwnSetting, &'static str),
}

/// The access mode that a transaction block requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// READ ONLY.
    ReadOnly,
    /// READ WRITE.
    ReadWrite,
    /// Unspecified: `default_transaction_read_only` applies.
    Default,
}

/// Parses a query string that is a single BEGIN or START TRANSACTION.
pub fn begin(text: &[u8]) -> Option<Access> {
    let mut reader = Reader::new(text);
    let begins = match reader.word("begin") {
        true => {
            let _ = reader.word("work") || reader.word("transaction");
            true
        }
        false => reader.word("start") && reader.word("transaction"),
    };
    let mut access = Access::Default;
    while begins && !reader.is_over() {
        if reader.word("read") {
            // The last access mode takes precedence.
            access = match reader.word("only") {
                true => Access::ReadOnly,
                false if reader.word("write") => Access::ReadWrite,
                false => return None,
            };
        } else if reader.word("isolation") {
            let is_level = reader.word("level")
                && (reader.word("serializable")
                    || reader.word("repeatable") && reader.word("read")
                    || reader.word("read")
                        && (reader.word("committed") || reader.word("uncommitted")));
            if !is_level {
                return None;
            }
        } else if !(reader.word("deferrable") || reader.word("not") && reader.word("deferrable")) {
            return None;
        }
        reader.symbol(b',');
    }
    begins.then_some(access)
}

/// Parses a single statement on one of the proxy's settings. Other settings with the same prefix belong to the server.
pub fn own(text: &[u8]) -> Option<OwnStatement> {
    let mut reader = Reader::new(text);
    if reader.word("show") {
        let setting = reader.own_setting()?;
        return reader.is_over().then_some(OwnStatement::Show(setting));
    }
    if reader.word("reset") {
        let setting = reader.own_setting()?;
        return reader.is_over().then_some(OwnStatement::Reset(setting));
    }
    if !reader.word("set") {
        return None;
    }
    let is_local = reader.word("local");
    let _ = is_local || reader.word("session");
    let setting = reader.own_setting()?;
    if !(reader.symbol(b'=') || reader.word("to")) {
        return None;
    }
    let read = reader.own_value();
    if is_local {
        return Some(OwnStatement::Refused(
            setting,
            "it cannot be set for one transaction (SET LOCAL)",
        ));
    }
    Some(match read {
        Value::Default if reader.is_over() => OwnStatement::Reset(setting),
        Value::Text(value) if reader.is_over() => OwnStatement::Set(setting, value),
        Value::Default | Value::Text(_) if reader.is_statement_over() => return None,
        Value::Default | Value::Text(_) | Value::Other => OwnStatement::Refused(
            setting,
            "it takes one plain value: a word, a number or a '…' string",
        ),
    })
}

/// A `CREATE`, `ALTER` or `DROP DATABASE` that creates, removes or renames a database, or needs it to be unused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseCommand {
    /// The names that may appear or disappear.
    pub names: Vec<String>,
    /// The database that must have no other sessions.
    pub exclusive: Option<String>,
}

/// Reads a text that starts with such a command.
pub fn database_command(text: &[u8]) -> Option<DatabaseCommand> {
    let mut reader = Reader::new(text);
    let creates = reader.word("create");
    if !creates && !reader.word("alter") {
        return drop_database(text)
            .map(|name| DatabaseCommand { names: vec![name.clone()], exclusive: Some(name) });
    }
    let name = reader.word("database").then(|| reader.name())??;
    let (mut names, option) = (vec![name.clone()], if creates { "template" } else { "tablespace" });
    if reader.word("rename") && reader.word("to") {
        names.push(reader.name()?);
        return Some(DatabaseCommand { names, exclusive: Some(name) });
    }
    while !reader.word(option) {
        if reader.is_statement_over() || !reader.take(|_, _| true) {
            return creates.then_some(DatabaseCommand { names, exclusive: None });
        }
    }
    reader.symbol(b'=');
    let exclusive =
        if creates { reader.clone().name().or_else(|| reader.string()) } else { Some(name) };
    Some(DatabaseCommand { names, exclusive })
}

/// Parses a single DROP DATABASE, and returns the database name.
pub fn drop_database(text: &[u8]) -> Option<String> {
    let mut reader = Reader::new(text);
    if !(reader.word("drop") && reader.word("database")) {
        return None;
    }
    let named_if = reader.clone();
    if reader.word("if") && !reader.word("exists") {
        reader = named_if;
    }
    let name = reader.name()?;
    reader.word("with");
    if reader.symbol(b'(') {
        while reader.word("force") || reader.symbol(b',') {}
        if !reader.symbol(b')') {
            return None;
        }
    }
    reader.is_over().then_some(name)
}

/// The value in a SET.
enum Value {
    Default,
    Text(String),
    Other,
}

/// Reads a query string token by token. A token that does not match is not consumed.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    text: &'a [u8],
    pub(super) tokens: Lexer<'a>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { text, tokens: Lexer::new(text) }
    }

    fn piece(&self, token: Token) -> &'a [u8] {
        &self.text[token.start..token.end]
    }

    /// Consumes the next token if it matches.
    fn take(&mut self, is_wanted: impl FnOnce(Kind, &'a [u8]) -> bool) -> bool {
        let mut ahead = self.tokens.clone();
        let is_next = ahead.next().is_some_and(|token| is_wanted(token.kind, self.piece(token)));
        if is_next {
            self.tokens = ahead;
        }
        is_next
    }

    pub(super) fn word(&mut self, word: &str) -> bool {
        self.take(|kind, piece| kind == Kind::Word && piece.eq_ignore_ascii_case(word.as_bytes()))
    }

    pub(super) fn symbol(&mut self, symbol: u8) -> bool {
        self.take(|kind, _| kind == Kind::Symbol(symbol))
    }

    /// Whether nothing follows but semicolons.
    fn is_over(&self) -> bool {
        self.tokens.clone().all(|token| token.kind == Kind::Symbol(b';'))
    }

    pub(super) fn is_statement_over(&self) -> bool {
        self.tokens.clone().next().is_none_or(|token| token.kind == Kind::Symbol(b';'))
    }

    /// Consumes an identifier, folded and truncated as in PostgreSQL.
    pub(super) fn name(&mut self) -> Option<String> {
        let mut ahead = self.tokens.clone();
        let token = ahead.next()?;
        let piece = std::str::from_utf8(self.piece(token)).ok()?;
        let mut name = identifier(token.kind, piece)?;
        while name.len() > NAME_BYTES_MAX {
            name.pop();
        }
        self.tokens = ahead;
        (!name.is_empty()).then_some(name)
    }

    /// Takes a string without escapes.
    pub(super) fn string(&mut self) -> Option<String> {
        let mut ahead = self.tokens.clone();
        let token = ahead.next().filter(|token| token.kind == Kind::String)?;
        let piece = std::str::from_utf8(self.piece(token)).ok()?;
        let text = match piece.strip_prefix('\'') {
            Some(rest) => {
                // A string that continues on a later line is not supported.
                let halves = rest.strip_suffix('\'')?.replace("''", "\0");
                if halves.contains('\'') {
                    return None;
                }
                halves.replace('\0', "'")
            }
            None => {
                let tag = &piece[..piece.strip_prefix('$')?.find('$')? + 2];
                piece.strip_prefix(tag)?.strip_suffix(tag)?.to_owned()
            }
        };
        self.tokens = ahead;
        Some(text)
    }

    /// Takes the name of a parameter, in lower case. Quotes can enclose several parts, as in `"a.b"`.
    pub(super) fn parameter_name(&mut self) -> Option<String> {
        let mut name = self.name()?;
        while self.symbol(b'.') {
            name = format!("{name}.{}", self.name()?);
        }
        Some(name.to_ascii_lowercase())
    }

    fn own_setting(&mut self) -> Option<OwnSetting> {
        let name = self.parameter_name()?;
        OwnSetting::ALL.into_iter().map(|(_, setting)| setting).find(|it| it.name() == name)
    }

    fn own_value(&mut self) -> Value {
        if self.word("default") {
            return Value::Default;
        }
        let number = |kind, piece: &[u8]| kind == Kind::Number && !piece.starts_with(b"$");
        let before = self.clone();
        if self.take(number) {
            let digits = before.clone().tokens.next().map(|token| before.piece(token));
            let digits = String::from_utf8_lossy(digits.unwrap_or_default());
            return Value::Text(digits.into_owned());
        }
        match self.string().or_else(|| self.name()) {
            Some(text) => Value::Text(text),
            None => Value::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn statements_on_router_settings_are_recognized() {
        use OwnSetting::{Consistency, LastRoute, Route, Token};
        let set = |setting, value: &str| Some(OwnStatement::Set(setting, value.to_owned()));
        for (text, expected) in [
            ("SHOW synapsedb.token", Some(OwnStatement::Show(Token))),
            ("/* a */ show SynapseDB.\"last_route\" ; ;-- b", Some(OwnStatement::Show(LastRoute))),
            ("SHOW synapsedb . route", Some(OwnStatement::Show(Route))),
            ("SET synapsedb.consistency = 'session'", set(Consistency, "session")),
            ("set session synapsedb.Consistency to Eventual;", set(Consistency, "eventual")),
            ("SET synapsedb.token = $$a'b$$", set(Token, "a'b")),
            ("SET synapsedb.token = $x$a$$b$x$", set(Token, "a$$b")),
            ("SET synapsedb.token='it''s'", set(Token, "it's")),
            ("SET synapsedb.token=''", set(Token, "")),
            ("SET \"synapsedb.token\" = 1", set(Token, "1")),
            ("SET synapsedb.route TO 3", set(Route, "3")),
            ("SET synapsedb.route TO \"Node\"", set(Route, "Node")),
            ("SET synapsedb.route TO DEFAULT", Some(OwnStatement::Reset(Route))),
            ("RESET synapsedb.consistency", Some(OwnStatement::Reset(Consistency))),
            // Server settings, settings with another prefix, or multiple statements.
            ("SET synapsedb.durability = 'quorum'", None),
            ("SHOW synapsedb.applied", None),
            ("SHOW token", None),
            ("SHOW other.token", None),
            ("SHOW synapsedb.token.more", None),
            ("SHOW synapsedb.token; SELECT 1", None),
            ("SET synapsedb.route = 1; SELECT 1", None),
            ("RESET synapsedb.route; RESET ALL", None),
            ("SELECT 1; SHOW synapsedb.token", None),
            ("SHOW 'synapsedb.token'", None),
            ("SET SESSION SESSION synapsedb.token = 1", None),
            ("SET synapsedb.token", None),
            ("", None),
        ] {
            assert_eq!(own(text.as_bytes()), expected, "{text}");
        }
        for text in [
            "SET LOCAL synapsedb.token = 'x'",
            "SET synapsedb.token = E'a\\n'",
            "SET synapsedb.token = 'a', 'b'",
            "SET synapsedb.token = 'a'\n'b'",
            "SET synapsedb.token = -1",
        ] {
            let found = own(text.as_bytes());
            assert!(matches!(found, Some(OwnStatement::Refused(Token, _))), "{text} {found:?}");
        }
        for (name, setting) in OwnSetting::ALL {
            assert_eq!(setting.name(), format!("synapsedb.{name}"));
        }
    }

    #[test]
    fn begin_statements_report_their_access_mode() {
        use Access::{Default, ReadOnly, ReadWrite};
        for (text, expected) in [
            ("BEGIN", Some(Default)),
            ("/* a */ begin work;;", Some(Default)),
            ("START TRANSACTION READ ONLY", Some(ReadOnly)),
            (
                "BEGIN TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY, NOT DEFERRABLE",
                Some(ReadOnly),
            ),
            ("begin isolation level serializable read only deferrable", Some(ReadOnly)),
            ("BEGIN ISOLATION LEVEL READ COMMITTED", Some(Default)),
            ("BEGIN READ ONLY READ WRITE", Some(ReadWrite)),
            ("BEGIN READ ONLY; SELECT 1", None),
            ("BEGIN READ", None),
            ("BEGIN ISOLATION LEVEL READ ONLY", None),
            ("BEGIN ATOMIC", None),
            ("START", None),
            ("COMMIT", None),
            ("SELECT 1; BEGIN READ ONLY", None),
            ("", None),
        ] {
            assert_eq!(begin(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn drop_database_reports_the_database_name() {
        for (text, expected) in [
            ("DROP DATABASE a", Some("a")),
            ("drop database if exists \"B c\" with (force);", Some("B c")),
            ("DROP DATABASE a (FORCE, FORCE)", Some("a")),
            ("DROP DATABASE if", Some("if")),
            ("DROP TABLE a", None),
            ("DROP DATABASE a, b", None),
            ("DROP DATABASE a (", None),
            ("DROP DATABASE", None),
            ("DROP DATABASE a; DROP DATABASE b", None),
        ] {
            assert_eq!(drop_database(text.as_bytes()).as_deref(), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(
            bytes: Vec<u8>, text in "(SET|BEGIN|set_config|DROP DATABASE|DEALLOCATE|SHOW)[ a.'\"$(;=ä]{0,30}",
        ) {
            for text in [&bytes[..], text.as_bytes()] {
                let _ = (own(text), drop_database(text), crate::sql::set_targets::of(text));
                let _ = crate::sql::prepared_names::references(text);
                let _ = begin(text);
            }
        }
    }
}
