//! Recognizes the SET statements that a connection pooler treats specially.

use super::commits::texts;
use super::tokens::{Tokens, has_verb};
use super::traits::{Flags, Traits, contains};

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

/// Whether a query string contains SET SEED, whose value the server cannot show.
pub fn sets_seed(text: &[u8]) -> bool {
    contains(text, b"seed")
        && texts(text).map(Tokens::of).any(|tokens| {
            let at = tokens.skip(1, &["session"]);
            tokens.is(0, &["set"]) && tokens.is(at, &["seed"]) && !tokens.is(at + 1, &["."])
        })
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
        let tokens = Tokens::of(statement);
        if traits.has(Flags::UTILITY) {
            return tokens.is(0, &["set"]) && tokens.is(tokens.skip(1, &["session"]) + 1, &["."]);
        }
        (0..tokens.len())
            .filter(|at| tokens.is(*at, &["set_config", "\"set_config\""]))
            .all(|at| tokens.string(at + 2).is_some_and(|name| name.contains(&b'.')))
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
