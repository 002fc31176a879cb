//! Splits an SQL file into statements as psql does, and classifies them for execution by a migration tool.

use pg_query::NodeEnum;
use pg_query::protobuf::{
    DefElem, DiscardMode, Node, RangeVar, TransactionStmt, TransactionStmtKind, VariableSetStmt,
};

use super::lexer::{Kind as TokenKind, Lexer, Token};
use super::{SqlError, first_node, make_plain, parse, string, syntax, tag, temporary};
use crate::quote;

/// The meta-commands of psql that do not affect the database.
const IGNORED_META_COMMANDS: [&str; 6] =
    ["\\restrict", "\\unrestrict", "\\echo", "\\timing", "\\set ON_ERROR_STOP", "\\set VERBOSITY"];
/// The maximum length of an error message. After an unterminated string, the parser quotes the rest of the file.
const ERROR_CHARS_MAX: usize = 200;

/// A statement of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptStatement {
    /// The line on which it starts, counted from 1.
    pub line: usize,
    /// The statement's text without the semicolon.
    pub text: String,
    /// The statement's command tag.
    pub tag: &'static str,
    /// How the statement must be run.
    pub kind: Kind,
    /// The lines that follow `COPY … FROM STDIN`.
    pub copy_data: Option<String>,
}

/// The classes of statements that need special handling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Any statement that can run in a transaction block and is not listed here.
    Ordinary,
    /// `BEGIN` or `START TRANSACTION`.
    Begin,
    /// `COMMIT` or `END`.
    Commit {
        /// `AND CHAIN`.
        chain: bool,
    },
    /// `ROLLBACK`, or a statement of two-phase commit.
    OtherTransactionEnd,
    /// `SET`, `RESET` or `SELECT set_config(…)` with constant arguments; the parameter's name is in lower case.
    Setting(String),
    /// `DO` or `CALL`, which may commit.
    Routine,
    /// Creates a temporary table or view with this name.
    TemporaryTable(String),
    /// `ALTER TYPE … ADD VALUE` with this label, which cannot be used before the commit.
    NewEnumValue(String),
    /// `CREATE EXTENSION`.
    Extension {
        /// The extension.
        name: String,
        /// The requested version.
        version: Option<String>,
    },
    /// `CREATE INDEX CONCURRENTLY`.
    ConcurrentIndex {
        /// The quoted name of the table.
        table: String,
        /// The name of the index; empty if the server chooses it.
        name: String,
    },
    /// Another statement that cannot run in a transaction block.
    NonTransactional,
    /// A statement that concerns the server or the session rather than the database, such as `ALTER SYSTEM`.
    ServerWide,
}

/// A file that is not valid SQL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct ScriptError {
    /// The line, counted from 1.
    pub line: usize,
    /// The error message.
    pub message: String,
}

impl ScriptStatement {
    /// The line of a position in the statement, which the server counts in characters from 1.
    pub fn line_at(&self, position: Option<u32>) -> usize {
        let before = self.text.chars().take(position.unwrap_or(0).saturating_sub(1) as usize);
        self.line + before.filter(|character| *character == '\n').count()
    }
}

/// The unread part of a file.
struct Input<'a> {
    rest: &'a str,
    line: usize,
}

impl<'a> Input<'a> {
    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        (self.rest, self.line) = (rest, self.line + line_breaks(taken));
        taken
    }

    fn take_line(&mut self) -> &'a str {
        self.take(self.rest.find('\n').map_or(self.rest.len(), |end| end + 1))
    }

    /// Reads the data of a COPY, up to the line `\.` or the end of the file.
    fn take_copy_data(&mut self) -> Result<String, ScriptError> {
        let line = self.line;
        if Lexer::new(self.take_line().as_bytes()).next().is_some() {
            let message = "COPY FROM STDIN must be the last statement on its line".to_owned();
            return Err(ScriptError { line, message });
        }
        let lines = std::iter::from_fn(|| Some(self.take_line()).filter(|line| !line.is_empty()));
        Ok(lines.take_while(|line| line.trim_end_matches(['\r', '\n']) != "\\.").collect())
    }
}

/// Splits and parses a file.
///
/// # Errors
/// The file has a syntax error, or a meta-command of psql that would affect the result.
pub fn read(text: &str) -> Result<Vec<ScriptStatement>, ScriptError> {
    let (mut input, mut statements) = (Input { rest: text, line: 1 }, Vec::new());
    while let Some(first) = Lexer::new(input.rest.as_bytes()).next() {
        input.take(first.start);
        let line = input.line;
        if first.kind == TokenKind::Symbol(b';') {
            input.take(1);
        } else if first.kind == TokenKind::Symbol(b'\\') {
            let command = input.take_line().trim();
            if !IGNORED_META_COMMANDS.iter().any(|ignored| command.starts_with(ignored)) {
                let name = command.split_whitespace().next().unwrap_or_default();
                let message = format!("psql meta-command {name} is not supported");
                return Err(ScriptError { line, message });
            }
        } else {
            let text = input.take(statement_bytes(input.rest));
            let node = parse_one(text).map_err(|error| locate(text, line, &error))?;
            let copies_in = matches!(&node, Some(NodeEnum::CopyStmt(copy))
                if copy.is_from && copy.filename.is_empty());
            input.take(usize::from(input.rest.starts_with(';')));
            statements.push(ScriptStatement {
                line,
                text: text.to_owned(),
                tag: node.as_ref().map_or("statement", tag::of),
                kind: node.map_or(Kind::Ordinary, |node| classify(node, text)),
                copy_data: copies_in.then(|| input.take_copy_data()).transpose()?,
            });
        }
    }
    // An unterminated comment would hide the statements after it.
    if let Err(error) = parse_one(input.rest) {
        input.take(input.rest.find("/*").unwrap_or(0));
        return Err(locate("", input.line, &error));
    }
    Ok(statements)
}

/// The quoted name of a relation, qualified if the statement qualifies it.
pub(super) fn relation_name(relation: &RangeVar) -> String {
    match relation.schemaname.as_str() {
        "" => quote::ident(&relation.relname),
        schema => quote::qualified(schema, &relation.relname),
    }
}

/// The options of a statement.
pub(super) fn options(nodes: &[Node]) -> impl Iterator<Item = &DefElem> {
    nodes.iter().filter_map(|node| match &node.node {
        Some(NodeEnum::DefElem(option)) => Some(&**option),
        _ => None,
    })
}

/// The parse tree of one statement; `None` if it is valid, but too deep or too large for a tree.
pub(super) fn parse_one(text: &str) -> Result<Option<NodeEnum>, SqlError> {
    match parse(text)? {
        Some(parsed) => Ok(first_node(parsed)),
        None => pg_query::split_with_parser(text).map(|_| None).map_err(syntax),
    }
}

fn line_breaks(text: &str) -> usize {
    text.bytes().filter(|byte| *byte == b'\n').count()
}

/// The length of the first statement. A semicolon in parentheses or in a `BEGIN ATOMIC` body does not end it.
pub(super) fn statement_bytes(text: &str) -> usize {
    let (mut parentheses, mut blocks, mut end, mut follows_begin) = (0_usize, 0_usize, 0, false);
    for token in Lexer::new(text.as_bytes()) {
        let is = |word: &str| {
            text.as_bytes()[token.start..token.end].eq_ignore_ascii_case(word.as_bytes())
        };
        match token.kind {
            TokenKind::Symbol(b';') if parentheses == 0 && blocks == 0 => return token.start,
            TokenKind::Symbol(b'(') => parentheses += 1,
            TokenKind::Symbol(b')') => parentheses = parentheses.saturating_sub(1),
            _ if parentheses > 0 => {}
            _ if (follows_begin && is("atomic")) || (blocks > 0 && is("case")) => blocks += 1,
            _ if is("end") => blocks = blocks.saturating_sub(1),
            _ => {}
        }
        (end, follows_begin) = (token.end, is("begin"));
    }
    end
}

/// Finds the line of a syntax error. The parser's bindings omit the position, so this searches for the shortest
/// prefix that has the same error.
fn locate(text: &str, line: usize, error: &SqlError) -> ScriptError {
    let message = match error {
        SqlError::Syntax(message) => message.clone(),
        other => other.to_string(),
    };
    let tokens: Vec<Token> = Lexer::new(text.as_bytes()).collect();
    let is_before_error = |token: &Token| {
        message.ends_with("at end of input")
            || pg_query::split_with_parser(&text[..token.end]).err().map(syntax).as_ref()
                != Some(error)
    };
    let token = tokens.get(tokens.partition_point(is_before_error)).or(tokens.last());
    let line = line + token.map_or(0, |token| line_breaks(&text[..token.start]));
    let first_line = message.lines().next().unwrap_or_default();
    ScriptError { line, message: first_line.chars().take(ERROR_CHARS_MAX).collect() }
}

fn classify(mut node: NodeEnum, text: &str) -> Kind {
    match &node {
        NodeEnum::TransactionStmt(statement) => return transaction_control(statement),
        NodeEnum::VariableSetStmt(VariableSetStmt { name, .. }) => {
            return Kind::Setting(name.to_ascii_lowercase());
        }
        NodeEnum::SelectStmt(_) => {
            if let Some(name) = configured_name(text) {
                return Kind::Setting(name);
            }
        }
        NodeEnum::DoStmt(_) | NodeEnum::CallStmt(_) => return Kind::Routine,
        NodeEnum::AlterEnumStmt(alter) if alter.old_val.is_empty() => {
            return Kind::NewEnumValue(alter.new_val.clone());
        }
        NodeEnum::CreateExtensionStmt(create) => {
            let version = options(&create.options).find(|option| option.defname == "new_version");
            let version = version.and_then(|it| string(it.arg.as_ref()?)).map(str::to_owned);
            return Kind::Extension { name: create.extname.clone(), version };
        }
        NodeEnum::IndexStmt(index) if index.concurrent => {
            let table = index.relation.as_ref().map(relation_name).unwrap_or_default();
            return Kind::ConcurrentIndex { table, name: index.idxname.clone() };
        }
        _ if is_server_wide(&node) => return Kind::ServerWide,
        _ => {}
    }
    let covers_many_tables = match &node {
        NodeEnum::VacuumStmt(vacuum) => vacuum.is_vacuumcmd,
        NodeEnum::ClusterStmt(cluster) => cluster.relation.is_none(),
        NodeEnum::ReindexStmt(reindex) => reindex.relation.is_none(),
        _ => false,
    };
    if covers_many_tables || make_plain(&mut node) {
        Kind::NonTransactional
    } else if let Some(relation) = created_relation(&node).filter(|_| temporary::is(&node)) {
        Kind::TemporaryTable(relation.relname.clone())
    } else {
        Kind::Ordinary
    }
}

fn created_relation(node: &NodeEnum) -> Option<&RangeVar> {
    match node {
        NodeEnum::CreateStmt(create) => create.relation.as_ref(),
        NodeEnum::CreateTableAsStmt(create) => create.into.as_ref()?.rel.as_ref(),
        NodeEnum::SelectStmt(select) => select.into_clause.as_ref()?.rel.as_ref(),
        NodeEnum::ViewStmt(view) => view.view.as_ref(),
        _ => None,
    }
}

fn transaction_control(statement: &TransactionStmt) -> Kind {
    use TransactionStmtKind as Control;
    match statement.kind() {
        Control::TransStmtBegin | Control::TransStmtStart => Kind::Begin,
        Control::TransStmtCommit => Kind::Commit { chain: statement.chain },
        Control::TransStmtSavepoint | Control::TransStmtRelease | Control::TransStmtRollbackTo => {
            Kind::Ordinary
        }
        _ => Kind::OtherTransactionEnd,
    }
}

fn is_server_wide(node: &NodeEnum) -> bool {
    match node {
        NodeEnum::DiscardStmt(discard) => discard.target() == DiscardMode::DiscardAll,
        NodeEnum::CreatedbStmt(_)
        | NodeEnum::DropdbStmt(_)
        | NodeEnum::CreateTableSpaceStmt(_)
        | NodeEnum::DropTableSpaceStmt(_)
        | NodeEnum::AlterSystemStmt(_)
        | NodeEnum::CreateSubscriptionStmt(_)
        | NodeEnum::AlterSubscriptionStmt(_)
        | NodeEnum::DropSubscriptionStmt(_) => true,
        _ => false,
    }
}

/// The parameter that a statement of the form `SELECT [pg_catalog.]set_config('name', 'value', false)` sets.
fn configured_name(text: &str) -> Option<String> {
    let tokens: Vec<Token> = Lexer::new(text.as_bytes()).take(13).collect();
    let shape: Vec<&str> = tokens
        .iter()
        .map(|token| match token.kind {
            TokenKind::String | TokenKind::EscapedString => "'",
            _ => &text[token.start..token.end],
        })
        .collect();
    let shape = shape.join(" ").to_ascii_lowercase().replace("pg_catalog . ", "");
    let arguments = shape.strip_prefix("select set_config ( ' , ' , ")?;
    let name = tokens.iter().find(|token| token.kind == TokenKind::String)?;
    matches!(arguments, "false )" | "true )")
        .then(|| text[name.start..name.end].trim_matches('\'').to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn splits_like_psql() {
        let text = "\\restrict it's\r\n-- a; comment\r\nSELECT pg_catalog.set_config('search_path', '', false);;\r\n\
            create function f() returns int begin atomic select case when true then 1 end; select 2; end;\n\
            COPY t (a) FROM stdin;\nit's; é\n\\.\n\
            create rule r as on insert to t do (select 1; select ';');\n\
            create index concurrently i on s.t (a);\nvacuum; analyze t; end -- no semicolon";
        let statements = read(text).unwrap();
        let index = Kind::ConcurrentIndex { table: "\"s\".\"t\"".into(), name: "i".into() };
        let expected = [
            (3, Kind::Setting("search_path".into())),
            (4, Kind::Ordinary),
            (5, Kind::Ordinary),
            (8, Kind::Ordinary),
            (9, index),
            (10, Kind::NonTransactional),
            (10, Kind::Ordinary),
            (10, Kind::Commit { chain: false }),
        ];
        let found: Vec<_> = statements.iter().map(|one| (one.line, one.kind.clone())).collect();
        assert_eq!(found, expected);
        assert_eq!(statements[2].copy_data.as_deref(), Some("it's; é\n"));
        assert_eq!(read("-- nothing\n/* at all */"), Ok(Vec::new()));
    }

    #[test]
    fn errors_name_their_line() {
        for (text, line, part) in [
            ("select 1;\ncreate table t (\n  a int,\n  b int,,\n  c int\n);", 4, "near \",\""),
            ("create table t (a int)\n\ncreate table u (a int);", 3, "near \"create\""),
            ("create table t (a int;\nselect 1;\nselect 2;", 1, "near \";\""),
            ("select 'é';\nselect\n'open;\nselect 2;", 3, "unterminated quoted string"),
            ("select 1;\n\n/* open\nselect 2;", 3, "unterminated /* comment"),
            ("select 1 from\nt where", 2, "end of input"),
            ("select 1;\n\\i other.sql", 2, "meta-command \\i"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.line == line && error.message.contains(part), "{text}: {error}");
        }
    }
}
