//! Analyzes SQL with PostgreSQL's parser: splits a query string, classifies each statement, and rewrites the few
//! statements that cannot be replayed unchanged.
//!
//! The parser is that of PostgreSQL 18, which also accepts the syntax of versions 15 to 17 once the names that it
//! reserves are quoted. Statements whose expressions nest too deeply for the serialized parse tree (about 50 levels,
//! such as a long chain of `||`) are analyzed by their tokens instead ([`fallback`]).

mod clock_literals;
pub mod commits;
mod computed_values;
mod conditional;
mod created_object;
mod dialect;
pub mod effects;
mod event_trigger;
mod fallback;
mod grants;
pub mod impact;
mod keyword;
mod lexer;
mod long_names;
pub mod maintenance;
pub mod parse_settings;
pub mod prepared_names;
pub mod reads;
pub mod schema_lock;
pub mod script;
pub mod sequence_use;
pub mod session_scope;
pub mod set_targets;
pub mod signals;
pub mod slots;
pub mod statement;
mod tag;
pub mod targets;
mod temporary;
mod tokens;
pub mod traits;
pub mod traits_cache;
pub mod tree;

use std::panic::catch_unwind;

pub use clock_literals::{has_clock_literal, with_clock_values};
pub use computed_values::{with_bound, with_defaults, with_session_user};
pub use conditional::{detaching_in_any_state, ignoring_missing_relation};
pub use created_object::{CreatedObject, without_if_not_exists};
pub(crate) use dialect::with_byte_escapes;
pub use dialect::{quoting_later_keywords, with_escape_strings};
pub use event_trigger::{StatementPosition, fired};
pub use fallback::mentions;
pub use grants::without_granted;
use long_names::ShortNames;
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AlterTableStmt, CreateTableAsStmt, IntoClause, Node, ObjectType, ParseResult, SelectStmt,
};

/// The longest text that is parsed, in bytes.
pub const TEXT_BYTES_MAX: usize = 1 << 20;

/// The longest query string that is split into statements, in bytes. A client can send a whole migration as one.
pub const SPLIT_BYTES_MAX: usize = 64 << 20;

/// One statement of a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    /// The statement's text, without the semicolon and without leading comments.
    pub text: String,
    /// The command tag that PostgreSQL reports (`TG_TAG` of an event trigger): `CREATE TABLE`, `SELECT INTO`, ….
    pub tag: &'static str,
    /// Whether the statement creates or alters a temporary object (`CREATE TEMP …`, `pg_temp.x`).
    pub temporary: bool,
    /// Whether the statement affects a shared object, such as a role. Event triggers do not fire for shared objects.
    pub shared: bool,
}

/// Invalid SQL, or a statement that cannot be rewritten. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SqlError {
    /// PostgreSQL's parser rejects the SQL.
    #[error("could not parse SQL: {0}")]
    Syntax(String),
    /// The SQL exceeds the length limit.
    #[error("SQL of {bytes} bytes exceeds the limit ({max})")]
    TooLong {
        /// The length of the SQL.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The statement's expressions are nested too deeply to be rewritten.
    #[error("SQL is nested too deeply to be rewritten: {0}")]
    TooDeep(String),
    /// The rewrite does not apply to this kind of statement.
    #[error("not a statement that {0}")]
    OtherKind(&'static str),
}

/// Splits a query string into statements. A lone comment is not a statement, and dollar-quoted strings and
/// `BEGIN ATOMIC` bodies are not split.
///
/// Errors when PostgreSQL's parser refuses any part of it.
pub fn split(sql: &str) -> Result<Vec<Statement>, SqlError> {
    within(SPLIT_BYTES_MAX, sql, |sql| in_any_version(sql, split_here))
}

/// Splits a text that a server has accepted. Statements that the parser rejects are classified by their tokens.
///
/// # Errors
/// The text is too long, or has an invalid token.
pub fn split_accepted(sql: &str) -> Result<Vec<Statement>, SqlError> {
    split(sql).or_else(|_| within(SPLIT_BYTES_MAX, sql, split_by_tokens))
}

/// Rewrites `CREATE TABLE … AS`, `SELECT … INTO` and `CREATE MATERIALIZED VIEW` to create the same relation without
/// rows (`WITH NO DATA`); the rows arrive through replication.
///
/// Fails on any other statement, on multiple statements, and on `CREATE TABLE … AS EXECUTE`, whose prepared statement
/// exists in one session only.
pub fn without_data(sql: &str) -> Result<String, SqlError> {
    let short = ShortNames::of(sql);
    guarded(&short.sql, without_data_here).map(|rewritten| short.restore(rewritten))
}

/// Removes `CONCURRENTLY` from `CREATE INDEX`, `DROP INDEX`, `REINDEX` and `ALTER TABLE … DETACH PARTITION`, so that
/// they can run in a transaction. Anything else, including invalid SQL, is returned unchanged.
pub fn without_concurrently(sql: &str) -> String {
    if !fallback::mentions(sql, "concurrently") {
        return sql.to_owned();
    }
    let short = ShortNames::of(sql);
    match within(usize::MAX, &short.sql, without_concurrently_here) {
        Ok(Some(rewritten)) => short.restore(rewritten),
        Ok(None) | Err(_) => sql.to_owned(),
    }
}

/// Enforces the length limit, and contains a panic of the parser's bindings.
fn guarded<T>(sql: &str, work: fn(&str) -> Result<T, SqlError>) -> Result<T, SqlError> {
    within(TEXT_BYTES_MAX, sql, work)
}

fn within<T>(max: usize, sql: &str, work: fn(&str) -> Result<T, SqlError>) -> Result<T, SqlError> {
    if sql.len() > max {
        return Err(SqlError::TooLong { bytes: sql.len(), max });
    }
    catch_unwind(|| work(sql))
        .unwrap_or_else(|_| Err(SqlError::Syntax("the parser failed".to_owned())))
}

/// A parse tree, or `None` if it is too deep or too large to be serialized.
fn parse(sql: &str) -> Result<Option<ParseResult>, SqlError> {
    in_any_version(sql, parse_verbatim)
}

/// Retries a text that the parser rejects as earlier versions would read it.
fn in_any_version<T>(sql: &str, work: fn(&str) -> Result<T, SqlError>) -> Result<T, SqlError> {
    work(sql).or_else(|error| {
        dialect::earlier_readings(sql).find_map(|sql| work(&sql).ok()).ok_or(error)
    })
}

/// Like [`parse`], but the tree's locations always refer to `sql`.
fn parse_verbatim(sql: &str) -> Result<Option<ParseResult>, SqlError> {
    if sql.len() > TEXT_BYTES_MAX {
        return Ok(None);
    }
    match pg_query::parse(sql, 0) {
        Ok(parsed) => Ok(Some(parsed.protobuf)),
        Err(pg_query::Error::Decode(_)) => Ok(None),
        // The parser has its own depth limit, but a tree below that limit can already be too deep.
        Err(pg_query::Error::Parse(text)) if text.contains("stack depth limit") => Ok(None),
        Err(error) => Err(syntax(error)),
    }
}

fn first_node(parsed: ParseResult) -> Option<NodeEnum> {
    parsed.stmts.into_iter().next()?.stmt?.node
}

/// The value of a `String` node.
fn string(node: &Node) -> Option<&str> {
    let Some(NodeEnum::String(string)) = &node.node else { return None };
    Some(&string.sval)
}

fn syntax(error: pg_query::Error) -> SqlError {
    match error {
        pg_query::Error::Parse(text) | pg_query::Error::Split(text) => SqlError::Syntax(text),
        other => SqlError::Syntax(other.to_string()),
    }
}

fn split_here(sql: &str) -> Result<Vec<Statement>, SqlError> {
    let Some(parsed) = parse_verbatim(sql)? else {
        let parts = pg_query::split_with_parser(sql).map_err(syntax)?;
        return parts.into_iter().map(split_deep).collect();
    };
    let mut statements = Vec::with_capacity(parsed.stmts.len());
    for raw in &parsed.stmts {
        let start = raw.stmt_location.max(0) as usize;
        let end = if raw.stmt_len > 0 { start + raw.stmt_len as usize } else { sql.len() };
        let text = sql.get(start..end).unwrap_or(sql).trim().to_owned();
        let node = raw.stmt.as_ref().and_then(|node| node.node.as_ref());
        statements.push(statement_of(text, node));
    }
    Ok(statements)
}

fn split_by_tokens(mut rest: &str) -> Result<Vec<Statement>, SqlError> {
    let mut statements = Vec::new();
    let is_start = |token: &lexer::Token| token.kind != lexer::Kind::Symbol(b';');
    while let Some(first) = lexer::Lexer::new(rest.as_bytes()).find(is_start) {
        let start = &rest[first.start..];
        let (text, after) = start.split_at(script::statement_bytes(start));
        statements.push(split_deep(text)?);
        rest = after;
    }
    Ok(statements)
}

fn statement_of(text: String, node: Option<&NodeEnum>) -> Statement {
    let tag = node.map_or(tag::UNKNOWN, tag::of);
    let temporary = node.is_some_and(temporary::is);
    Statement { text, tag, temporary, shared: node.is_some_and(event_trigger::is_shared) }
}

/// One statement of a query string that has no parse tree. Each statement may or may not have a tree of its own.
fn split_deep(text: &str) -> Result<Statement, SqlError> {
    let text = text.trim();
    match parse(&fallback::condensed(text)).ok().flatten() {
        Some(parsed) => Ok(statement_of(text.to_owned(), first_node(parsed).as_ref())),
        None => {
            let (tag, temporary) = fallback::tag_and_temporary(text).map_err(syntax)?;
            Ok(Statement { text: text.to_owned(), tag, temporary, shared: false })
        }
    }
}

fn without_data_here(sql: &str) -> Result<String, SqlError> {
    const WANTED: &str = "creates a table from a query";
    let Some(mut parsed) = parse(sql)? else {
        return fallback::without_data(sql)
            .map_err(syntax)?
            .ok_or_else(|| SqlError::TooDeep(sql.chars().take(80).collect()));
    };
    let [raw] = &mut parsed.stmts[..] else { return Err(SqlError::OtherKind(WANTED)) };
    let node = raw.stmt.as_mut().and_then(|node| node.node.as_mut());
    match node {
        Some(NodeEnum::CreateTableAsStmt(create)) => {
            let query = create.query.as_ref().and_then(|query| query.node.as_ref());
            if matches!(query, Some(NodeEnum::ExecuteStmt(_))) {
                return Err(SqlError::OtherKind(
                    "can be run elsewhere: it executes a prepared statement",
                ));
            }
            let into = create.into.as_mut().ok_or(SqlError::OtherKind(WANTED))?;
            into.skip_data = true;
        }
        Some(NodeEnum::SelectStmt(select)) => {
            let mut into = take_into(select).ok_or(SqlError::OtherKind(WANTED))?;
            into.skip_data = true;
            let query = Node { node: Some(NodeEnum::SelectStmt(select.clone())) };
            let create = CreateTableAsStmt {
                query: Some(Box::new(query)),
                into: Some(into),
                objtype: ObjectType::ObjectTable as i32,
                is_select_into: false,
                if_not_exists: false,
            };
            let node = Some(NodeEnum::CreateTableAsStmt(Box::new(create)));
            raw.stmt = Some(Box::new(Node { node }));
        }
        _ => return Err(SqlError::OtherKind(WANTED)),
    }
    deparse(&parsed)
}

/// Removes the INTO clause of a SELECT; in a UNION it is in the leftmost branch.
fn take_into(select: &mut SelectStmt) -> Option<Box<IntoClause>> {
    match &mut select.larg {
        Some(left) => take_into(left),
        None => select.into_clause.take(),
    }
}

/// The INTO of a SELECT.
fn into_clause(select: &SelectStmt) -> Option<&IntoClause> {
    select.larg.as_deref().map_or(select.into_clause.as_deref(), into_clause)
}

fn without_concurrently_here(sql: &str) -> Result<Option<String>, SqlError> {
    let Some(mut parsed) = parse(sql)? else {
        return fallback::without_concurrently(sql).map_err(syntax);
    };
    let mut changed = false;
    for raw in &mut parsed.stmts {
        let node = raw.stmt.as_mut().and_then(|node| node.node.as_mut());
        changed |= node.is_some_and(make_plain);
    }
    if changed { deparse(&parsed).map(Some) } else { Ok(None) }
}

/// Removes CONCURRENTLY from a statement, and returns whether it was present.
fn make_plain(node: &mut NodeEnum) -> bool {
    match node {
        NodeEnum::IndexStmt(index) => std::mem::take(&mut index.concurrent),
        NodeEnum::DropStmt(drop) => std::mem::take(&mut drop.concurrent),
        NodeEnum::ReindexStmt(reindex) => {
            let before = reindex.params.len();
            reindex.params.retain(|param| {
                !matches!(&param.node, Some(NodeEnum::DefElem(option)) if option.defname == "concurrently")
            });
            reindex.params.len() < before
        }
        NodeEnum::AlterTableStmt(alter) => detach_plainly(alter),
        _ => false,
    }
}

fn detach_plainly(alter: &mut AlterTableStmt) -> bool {
    let mut changed = false;
    for command in &mut alter.cmds {
        let Some(NodeEnum::AlterTableCmd(command)) = &mut command.node else { continue };
        let definition = command.def.as_mut().and_then(|node| node.node.as_mut());
        if let Some(NodeEnum::PartitionCmd(partition)) = definition {
            changed |= std::mem::take(&mut partition.concurrent);
        }
    }
    changed
}

/// Adds IF EXISTS to a DROP. Any other statement is returned unchanged.
pub fn dropping_what_exists(sql: &str) -> String {
    /// As in DROP TEXT SEARCH CONFIGURATION.
    const LEADING_WORDS_MAX: usize = 4;
    let is_conditional = |sql: &str| {
        let parsed = guarded(sql, parse).ok().flatten().filter(|parsed| parsed.stmts.len() == 1)?;
        let NodeEnum::DropStmt(drop) = first_node(parsed)? else { return None };
        Some(drop.missing_ok)
    };
    if is_conditional(sql) != Some(false) {
        return sql.to_owned();
    }
    // The rest stays verbatim, because the deparser omits the quotes of some names.
    let tokens = tokens::Tokens::of(sql.as_bytes());
    (2..=LEADING_WORDS_MAX.min(tokens.len()))
        .map(|at| tokens.edited([(at..at, " IF EXISTS".to_owned())]))
        .find(|edited| is_conditional(edited) == Some(true))
        .unwrap_or_else(|| sql.to_owned())
}

fn deparse(parsed: &ParseResult) -> Result<String, SqlError> {
    pg_query::deparse(parsed, Default::default()).map_err(syntax)
}

#[cfg(test)]
mod tests;
