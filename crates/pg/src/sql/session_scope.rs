//! Recognizes the statements that a connection pooler treats specially.

use super::commits::{full_texts, texts};
use super::effects::runs_code;
use super::lexer::{Lexer, is_any};
use super::set_targets;
use super::tokens::{Tokens, has_verb};
use super::traits::{Flags, Traits, contains};

const QUERY_VERBS: &[&str] =
    &["select", "insert", "update", "delete", "merge", "with", "values", "table", "copy", "("];

/// The words with which a SELECT can skip a call.
const CONDITIONS: &[&str] = &["where", "having", "case", "and", "or", "limit", "offset", "fetch"];

/// A longer query string is not examined by [`openings`].
const OPENING_BYTES_MAX: usize = 8 * 1024;

/// The role of a statement before a transaction's first query. Only [`Self::Other`] can read a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// BEGIN or START TRANSACTION.
    Begin,
    /// SET or RESET.
    Setup,
    /// A SELECT without a table or a condition that calls nothing but `set_config`.
    SetConfig,
    /// A plain COMMIT or ROLLBACK.
    End,
    /// Anything else.
    Other,
}

/// The statements of a query string, each with its [`Opening`] classification.
pub fn openings(text: &[u8]) -> impl Iterator<Item = (&[u8], Opening)> {
    let is_long = text.len() > OPENING_BYTES_MAX;
    let statements = texts(if is_long { b"" } else { text }).map(|it| (it, opening(it)));
    statements.chain(is_long.then_some((text, Opening::Other)))
}

fn opening(statement: &[u8]) -> Opening {
    let mut words = Lexer::new(statement).map(|token| &statement[token.start..token.end]);
    let mut previous = words.next().unwrap_or_default();
    let (opening, is_plain) = if is_any(previous, &["begin", "start"]) {
        (Opening::Begin, true)
    } else if is_any(previous, &["set", "reset"]) {
        (Opening::Setup, !words.any(|word| is_any(word, &["snapshot"])))
    } else if is_any(previous, &["commit", "end", "rollback", "abort"]) {
        (Opening::End, words.all(|word| is_any(word, &["work", "transaction"])))
    } else {
        let is_select = is_any(previous, &["select"]);
        let is_simple = |word| {
            let before = std::mem::replace(&mut previous, word);
            !is_any(word, &["from", "table", "into"])
                && !is_any(word, CONDITIONS)
                && (word != b"(" || is_any(before, &["set_config"]))
        };
        (Opening::SetConfig, is_select && words.all(is_simple))
    };
    // A pooler can repeat neither a random seed nor a text in an unknown encoding on another connection.
    let is_seed = |target: &_| matches!(target, set_targets::Target::Name(name) if name == "seed");
    let is_repeatable =
        || !set_targets::of(statement).iter().any(is_seed) && str::from_utf8(statement).is_ok();
    if is_plain && is_repeatable() { opening } else { Opening::Other }
}

/// Whether a statement is SHOW, for which even Parse looks up the parameter.
pub fn is_show(statement: &[u8]) -> bool {
    has_verb(statement, &["show"])
}

/// The identifier in the first SET TRANSACTION SNAPSHOT of a query string, if it is well-formed.
pub fn imported_snapshot(text: &[u8]) -> Option<String> {
    if !contains(text, b"snapshot") {
        return None;
    }
    texts(text).filter(|statement| has_verb(statement, &["set"])).find_map(|statement| {
        let tokens = Tokens::of(statement);
        let at = tokens.skip(1, &["local", "session"]);
        let imports = tokens.is(at, &["transaction"]) && tokens.is(at + 1, &["snapshot"]);
        let id = tokens.string(at + 2).filter(|id| imports && is_snapshot_id(id))?;
        String::from_utf8(id.into_owned()).ok()
    })
}

fn is_snapshot_id(id: &[u8]) -> bool {
    !id.is_empty() && id.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b'-')
}

/// Whether a query string consists of queries, data changes and transaction control, which leave no session state
/// unless the code that they call does.
pub fn has_only_stateless_commands(text: &[u8]) -> bool {
    let others = [
        "begin",
        "commit",
        "rollback",
        "start",
        "end",
        "abort",
        "savepoint",
        "release",
        "show",
        "notify",
    ];
    texts(text).all(|statement| has_verb(statement, &others) || has_verb(statement, QUERY_VERBS))
}

/// The offset of the first statement of a query string that can execute cached plans.
pub fn first_use_of_plans(text: &[u8]) -> Option<usize> {
    let others =
        ["call", "do", "execute", "explain", "declare", "fetch", "move", "truncate", "refresh"];
    let first = full_texts(text).find(|statement| {
        has_verb(statement, QUERY_VERBS)
            || has_verb(statement, &others)
            || has_verb(statement, &["create"]) && runs_code(statement)
            || has_verb(statement, &["alter", "create"])
                && Tokens::of(statement).is(1, &["table", "domain", "index", "unique"])
            || is_maintenance(statement)
    });
    first.map(|statement| statement.as_ptr().addr() - text.as_ptr().addr())
}

/// Whether a statement is a maintenance command or concurrent DDL. Most of them must be the first in their transaction.
pub fn is_maintenance(statement: &[u8]) -> bool {
    let is_concurrent = || {
        let tokens = Tokens::of(statement);
        (0..tokens.len()).any(|at| tokens.is(at, &["concurrently"]))
    };
    has_verb(statement, &["vacuum", "analyze", "analyse", "reindex", "cluster"])
        || has_verb(statement, &["create", "alter", "drop"]) && is_concurrent()
}

/// Whether a query string contains LOCK, which must not be preceded by a statement that takes a snapshot.
pub fn has_lock_command(text: &[u8]) -> bool {
    texts(text).any(|statement| has_verb(statement, &["lock"]))
}

/// The traits of a query string, without the commands whose traits are only a precaution.
pub fn explicit_traits(text: &[u8]) -> Flags {
    let explicit = texts(text).filter(|it| !has_verb(it, &["do", "call", "alter"]));
    explicit.fold(Flags::default(), |all, statement| all | Traits::of(statement).flags)
}

/// Whether a query string names every parameter that it sets for the session, and all of them have two-part names.
pub fn sets_only_custom(text: &[u8]) -> bool {
    texts(text).all(|statement| {
        let traits = Traits::of(statement).flags;
        if !traits.has(Flags::MAY_SET) {
            return true;
        }
        if traits.has(Flags::SETS_UNNAMED.with(Flags::OWN).with(Flags::SETS_SCOPE)) {
            return false;
        }
        (!traits.has(Flags::UTILITY) || has_verb(statement, &["set"]))
            && set_targets::of(statement).into_iter().all(|it| it.custom_name().is_some())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_imported_snapshots() {
        let id = imported_snapshot(b"begin; SET TRANSACTION SNAPSHOT '0003-001B-1'");
        assert_eq!(id.as_deref(), Some("0003-001B-1"));
        for text in ["set transaction snapshot '../x'", "set snapshot to '1'", "select 'snapshot'"]
        {
            assert_eq!(imported_snapshot(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn transaction_setup_statements_are_distinguished_from_those_that_may_read_a_parameter() {
        for (text, expected) in [
            ("START TRANSACTION READ ONLY", Opening::Begin),
            ("set local a.b = 'from ('", Opening::Setup),
            (
                "select pg_catalog.set_config('a.b', $1::text, true), set_config($2, '', false)",
                Opening::SetConfig,
            ),
            ("rollback work", Opening::End),
            ("commit and chain", Opening::Other),
            ("rollback to s", Opening::Other),
            ("show a.b", Opening::Other),
            ("set seed = 0.5", Opening::Other),
            ("set local a.b = 'seed'", Opening::Setup),
            ("select set_config('a.b', $1, true) where $1 <> ''", Opening::Other),
            ("set transaction snapshot '1'", Opening::Other),
            ("select set_config('a.b', current_setting('a.b', true), true)", Opening::Other),
            ("select set_config('a.b', name, true) from tenant", Opening::Other),
            ("select 1 union table tenant", Opening::Other),
        ] {
            assert_eq!(
                Vec::from_iter(openings(text.as_bytes()).map(|it| it.1)),
                [expected],
                "{text}"
            );
        }
    }

    #[test]
    fn distinguishes_custom_from_built_in_parameters() {
        assert!(sets_only_custom(b"begin; set a.b = 1; select set_config('a.c', $1, false)"));
        for text in [
            "set a.b = 1; set role x",
            "select set_config('a.b', '', false), set_config('role', 'a.b', false)",
            "select set_config('a.' || $1, '', false)",
            "reset all",
        ] {
            assert!(!sets_only_custom(text.as_bytes()), "{text}");
        }
    }
}
