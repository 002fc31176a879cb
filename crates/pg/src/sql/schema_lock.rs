//! Recognizes the DDL that reads the database before `ddl_command_start` fires: CREATE TABLE AS, SELECT INTO, CREATE
//! MATERIALIZED VIEW, and DO blocks that contain DDL.

use std::collections::BTreeSet;

use super::commits::texts;
use super::tokens::{Tokens, has_verb, is_temporary_schema};

/// The words that can follow CREATE, ALTER or DROP in a statement that fires event triggers.
#[rustfmt::skip]
const KINDS: &[&str] = &[
    "access", "aggregate", "cast", "collation", "constraint", "conversion", "default", "domain", "extension",
    "foreign", "function", "index", "language", "materialized", "operator", "or", "owned", "policy", "procedure",
    "publication", "recursive", "routine", "rule", "schema", "sequence", "server", "statistics", "table", "text",
    "transform", "trigger", "type", "unique", "unlogged", "view",
];
/// The tokens after which a statement of PL/pgSQL starts.
const STATEMENT_FOLLOWS: &[&str] = &[";", "begin", "then", "else", "loop"];
/// How deeply strings inside a DO block are searched.
const DEPTH_MAX: u32 = 3;

/// Indicates that the DDL lock must be acquired before a query string runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlyLock {
    /// The value to which the string sets `lock_timeout` before its DDL.
    pub lock_timeout: Option<String>,
}

/// Determines whether a query string contains such DDL on an object that is not temporary.
pub fn early_lock(text: &[u8]) -> Option<EarlyLock> {
    let mut lock = EarlyLock::default();
    for statement in texts(text) {
        // The request for the lock would take the transaction's snapshot before the table is locked.
        if has_verb(statement, &["lock"]) {
            return None;
        }
        if !has_verb(statement, &["create", "select", "with", "do", "set", "reset"]) {
            continue;
        }
        let tokens = Tokens::of(statement);
        if let Some((_, value)) = tokens.setting().filter(|(name, _)| name == "lock_timeout") {
            let value =
                tokens.string(value).unwrap_or_else(|| tokens.span(value, value + 1).into());
            let value = String::from_utf8_lossy(&value).into_owned();
            lock.lock_timeout =
                value.starts_with(|first: char| first.is_ascii_digit()).then_some(value);
        } else if tokens.is(0, &["do"]) && has_ddl(&tokens) || creates_from_query(&tokens) {
            return Some(lock);
        }
    }
    None
}

/// Whether a query string may set a transaction characteristic that must precede the first snapshot.
pub fn sets_characteristics(text: &[u8]) -> bool {
    texts(text).filter(|statement| has_verb(statement, &["begin", "start", "set"])).any(
        |statement| {
            let tokens = Tokens::of(statement);
            tokens.setting().is_some_and(|(name, _)| name.starts_with("transaction"))
                || (1..tokens.len()).any(|at| tokens.is(at, &["isolation", "deferrable", "write"]))
        },
    )
}

fn creates_from_query(tokens: &Tokens<'_>) -> bool {
    let name = if tokens.is(0, &["create"]) {
        let kind = tokens.skip(1, &["unlogged", "materialized"]);
        let is_relation = tokens.is(kind, &["table"]) || tokens.is(1, &["materialized"]);
        let has_query = is_relation && tokens.top_level(kind).any(|at| tokens.is(at, &["as"]));
        has_query.then(|| tokens.skip(kind + 1, &["if", "not", "exists"]))
    } else if tokens.is(0, &["select", "with"]) {
        let is_into = |at: &usize| {
            tokens.is(*at, &["into"]) && !tokens.is(at - 1, &["insert", "merge", "as", "."])
        };
        let into = tokens.top_level(1).find(is_into);
        let is_temporary = |at: usize| {
            tokens.is(tokens.skip(at + 1, &["global", "local"]), &["temp", "temporary"])
        };
        into.filter(|at| !is_temporary(*at)).map(|at| tokens.skip(at + 1, &["unlogged", "table"]))
    } else {
        None
    };
    let schema = |at| tokens.qualified(at).and_then(|(schema, _)| schema);
    name.is_some_and(|at| !schema(at).is_some_and(|schema| is_temporary_schema(&schema)))
}

/// The DDL in a DO block.
#[derive(Default)]
struct Definitions {
    /// The temporary objects that the block creates.
    temporary: BTreeSet<String>,
    /// The unqualified names of the objects that its other DDL affects; `None` for any other object.
    affected: BTreeSet<Option<String>>,
}

fn has_ddl(block: &Tokens<'_>) -> bool {
    let mut found = Definitions::default();
    for body in (1..block.len()).filter_map(|at| block.string(at)) {
        found.search(&body, DEPTH_MAX);
    }
    found
        .affected
        .iter()
        .any(|name| name.as_ref().is_none_or(|name| !found.temporary.contains(name)))
}

impl Definitions {
    /// Searches PL/pgSQL code, and the strings that it may execute.
    fn search(&mut self, code: &[u8], depth: u32) {
        let tokens = Tokens::of(code);
        let mut may_execute = false;
        for at in 0..tokens.len() {
            if at == 0 || tokens.is(at - 1, STATEMENT_FOLLOWS) {
                self.note(&tokens, at);
                may_execute =
                    !tokens.is(at, &["raise", "insert", "update", "delete", "if", "elsif"]);
            }
            if let Some(string) = tokens.string(at).filter(|_| may_execute && depth > 0) {
                self.search(&string, depth - 1);
            }
        }
    }

    /// Records the statement that starts at `at` if it is DDL.
    fn note(&mut self, tokens: &Tokens<'_>, at: usize) {
        if let Some(name) = tokens.created_temporary(at) {
            self.temporary.insert(name);
            return;
        }
        let end = || (at..tokens.len()).find(|at| tokens.is(*at, &[";"])).unwrap_or(tokens.len());
        let after_on = || (at..end()).find(|at| tokens.is(*at, &["on"])).map(|on| on + 1);
        let object = if tokens.is(at, &["grant", "revoke", "comment"]) {
            after_on()
        } else if !tokens.is(at, &["create", "alter", "drop"]) || !tokens.is(at + 1, KINDS) {
            None
        } else if tokens.is(at, &["create"]) && tokens.is(at + 1, &["unique", "index", "trigger"]) {
            after_on().or(Some(at + 2))
        } else {
            Some(tokens.skip(at + 1, &["or", "replace"]) + 1)
        };
        let Some(object) = object else { return };
        match tokens.qualified(tokens.skip(object, &["if", "not", "exists", "only", "table"])) {
            Some((Some(schema), _)) if is_temporary_schema(&schema) => {}
            Some((None, name)) => _ = self.affected.insert(Some(name)),
            Some((Some(_), _)) | None => _ = self.affected.insert(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_ddl_that_reads_first() {
        for text in [
            "create table t as select 1",
            "CREATE UNLOGGED TABLE IF NOT EXISTS s.t (a) WITH (fillfactor = 50) AS TABLE u",
            "create materialized view v as select 1",
            "select 1 as a into t",
            "with w as (insert into u default values returning a) select a into table s.t from w",
            "begin; create temp table u (a int); create table t as table u; commit",
            "do $$ begin if to_regclass('t') is null then create table t (a int); end if; end $$",
            "do language plpgsql 'begin execute format(''alter table %I add b int'', ''t''); end'",
            "do $$ declare q text := 'drop table ' || 't'; begin execute q; end $$",
            "do $$ begin create temp table u (a int); create index on t (a); end $$",
            "do $$ begin grant select on t to public; end $$",
        ] {
            assert_eq!(early_lock(text.as_bytes()), Some(EarlyLock::default()), "{text}");
        }
        for text in [
            "create table t (a int generated always as (1) stored)",
            "create view v as select 1",
            "create temp table t as select 1",
            "create table pg_temp.t as select 1",
            "select 1 into local temporary table t",
            "select 1 into pg_temp.t",
            "with w as (select 1) insert into t table w",
            "create function f() returns void as $$ begin create table t as select 1; end $$ language plpgsql",
            "do $$ declare n int; begin select 1 into n; raise notice 'create table t'; end $$",
            "do $$ begin create role r; grant r to s; insert into t values ('drop table t'); end $$",
            "do $$ begin drop table if exists u; create temp table u (a int) on commit drop;
                create index on u (a); alter table pg_temp.v add b int; end $$",
            "do $$",
            "lock table u in share mode; create table t as table u",
        ] {
            assert_eq!(early_lock(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn finds_settings_that_affect_the_lock() {
        let timeout = |text: &str| early_lock(text.as_bytes()).and_then(|lock| lock.lock_timeout);
        assert_eq!(
            timeout("set local lock_timeout to '1s'; select 1 into t"),
            Some("1s".to_owned())
        );
        assert_eq!(timeout("set lock_timeout = 50; select 1 into t"), Some("50".to_owned()));
        assert_eq!(timeout("select 1 into t; set lock_timeout = 50"), None);
        assert!(sets_characteristics(b"begin isolation level serializable; select 1"));
        assert!(sets_characteristics(b"set local transaction_isolation = serializable"));
        assert!(!sets_characteristics(b"begin; set lock_timeout = 1; select 1; commit"));
    }
}
