//! Recognizes requests for advisory locks, and the statements that can be repeated to start a transaction elsewhere.

use super::tokens::{Tokens, has_verb};

/// The built-in functions that acquire an advisory lock, with their OIDs.
const FUNCTIONS: [(&str, [u32; 2]); 8] = [
    ("pg_advisory_lock", [2880, 2886]),
    ("pg_advisory_lock_shared", [2881, 2887]),
    ("pg_try_advisory_lock", [2882, 2888]),
    ("pg_try_advisory_lock_shared", [2883, 2889]),
    ("pg_advisory_xact_lock", [3089, 3093]),
    ("pg_advisory_xact_lock_shared", [3090, 3094]),
    ("pg_try_advisory_xact_lock", [3091, 3095]),
    ("pg_try_advisory_xact_lock_shared", [3092, 3096]),
];
/// How deeply strings inside a DO block are searched.
const DEPTH_MAX: u32 = 3;

/// Whether a query string calls a built-in function that acquires an advisory lock, directly or in a DO block.
pub fn takes_lock(text: &[u8]) -> bool {
    text.windows(10).any(|part| part.eq_ignore_ascii_case(b"_advisory_"))
        && calls(text, &|name| FUNCTIONS.iter().any(|(known, _)| *known == name))
}

/// Whether the built-in function with this OID acquires an advisory lock.
pub fn is_lock_function(oid: u32) -> bool {
    FUNCTIONS.iter().any(|(_, oids)| oids.contains(&oid))
}

/// Whether a query string calls a function with one of the wanted names, directly or in a DO block.
pub fn calls(text: &[u8], is_wanted: &dyn Fn(&str) -> bool) -> bool {
    super::commits::texts(text).any(|statement| {
        let depth = if has_verb(statement, &["do"]) { DEPTH_MAX } else { 0 };
        !only_defines(statement) && calls_within(statement, is_wanted, depth)
    })
}

/// Whether a statement names functions without calling them.
fn only_defines(statement: &[u8]) -> bool {
    let fills_relation = || {
        let tokens = Tokens::of(statement);
        let kind = tokens.skip(1, &["global", "local", "temp", "temporary", "unlogged"]);
        tokens.is(kind, &["table", "materialized"])
    };
    has_verb(statement, &["alter", "drop", "grant", "revoke", "comment"])
        || has_verb(statement, &["create"]) && !fills_relation()
}

fn calls_within(text: &[u8], is_wanted: &dyn Fn(&str) -> bool, depth: u32) -> bool {
    let tokens = Tokens::of(text);
    (0..tokens.len()).any(|at| {
        if tokens.is(at + 1, &["("]) && tokens.name(at).is_some_and(|name| is_wanted(&name)) {
            return true;
        }
        depth > 0 && tokens.string(at).is_some_and(|code| calls_within(&code, is_wanted, depth - 1))
    })
}

/// Whether a statement only starts or configures a transaction, so that it has the same effect on every server.
pub fn is_transaction_setup(statement: &[u8]) -> bool {
    has_verb(statement, &["begin", "start", "set", "reset", "show", "savepoint", "release"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_lock_requests() {
        for text in [
            "SELECT pg_advisory_lock(72707369)",
            "select pg_catalog.PG_TRY_ADVISORY_XACT_LOCK_SHARED ($1, $2)",
            "begin; select \"pg_advisory_xact_lock\"(1)",
            "select id from job where pg_try_advisory_lock(id) limit 1",
            "do $x$ begin perform pg_advisory_lock(1); end $x$",
            "do 'begin execute ''select pg_advisory_lock(1)''; end'",
        ] {
            assert!(takes_lock(text.as_bytes()), "{text}");
        }
        for text in [
            "select pg_advisory_unlock_all()",
            "select 'pg_advisory_lock(1)' -- pg_advisory_lock(1)",
            "select 1 as pg_advisory_lock",
            "create view v as select pg_advisory_lock(1)",
            "revoke all on function pg_advisory_lock(bigint) from public",
            "create function f() returns void language sql as 'select pg_advisory_lock(1)'",
        ] {
            assert!(!takes_lock(text.as_bytes()), "{text}");
        }
    }
}
