//! Recognizes the SQL and the replication commands that use logical replication slots.

use super::tokens::{Tokens, has_verb};

/// How a query string uses slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotUse {
    /// The query string lists, reads, copies, advances or drops existing slots.
    Existing,
    /// The query string creates a slot.
    Creates,
    /// The query string reads only the changes without a replication origin.
    OmitsOrigins,
}

/// Returns `None` for a string that names no slot, and for DDL that only mentions the functions and views.
pub fn usage(text: &[u8]) -> Option<SlotUse> {
    let is_candidate = |at: usize| {
        let word = text.get(at + 1..at + 5).unwrap_or_default();
        word.eq_ignore_ascii_case(b"slot") || word.eq_ignore_ascii_case(b"repl")
    };
    if !(0..text.len()).any(|at| text[at] == b'_' && is_candidate(at))
        || has_verb(text, &["create", "alter", "drop", "grant", "revoke", "comment"])
    {
        return None;
    }
    let tokens = Tokens::of(text);
    let reads = || match (0..tokens.len()).any(|at| omits_origins(&tokens, at)) {
        true => SlotUse::OmitsOrigins,
        false => SlotUse::Existing,
    };
    let of_name = |at: usize| match tokens.name(at)?.as_str() {
        "pg_create_logical_replication_slot" => Some(SlotUse::Creates),
        "pg_replication_slots"
        | "pg_get_replication_slots"
        | "pg_stat_replication_slots"
        | "pg_copy_logical_replication_slot"
        | "pg_replication_slot_advance"
        | "pg_drop_replication_slot" => Some(SlotUse::Existing),
        "start_replication" if at == 0 && tokens.is(3, &["logical"]) => Some(reads()),
        name => name.starts_with("pg_logical_slot_").then(reads),
    };
    (0..tokens.len()).filter_map(of_name).max()
}

/// Whether the token is such an option of pgoutput or test_decoding, in SQL or in START_REPLICATION.
fn omits_origins(tokens: &Tokens<'_>, at: usize) -> bool {
    let word = |at: usize| {
        let string = tokens.string(at).map(|text| String::from_utf8_lossy(&text).to_lowercase());
        string.or_else(|| tokens.name(at)).unwrap_or_default()
    };
    let value = word(tokens.skip(at + 1, &[","]));
    match word(at).as_str() {
        "origin" => value == "none",
        "only-local" => !matches!(value.as_str(), "0" | "f" | "false" | "n" | "no" | "off"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::SlotUse::{Creates, Existing, OmitsOrigins};
    use super::*;

    #[test]
    fn slots_are_recognized_in_sql_and_replication_commands() {
        for (text, expected) in [
            ("select time_slot, 'pg_replication_slots' from t", None),
            ("create view v as table pg_replication_slots", None),
            ("SELECT * FROM pg_catalog.PG_REPLICATION_SLOTS", Some(Existing)),
            ("select pg_create_logical_replication_slot($1, $2)", Some(Creates)),
            ("select pg_logical_slot_get_changes('s', null, 1, 'only-local', '0')", Some(Existing)),
            ("START_REPLICATION SLOT s LOGICAL 0/0 (origin 'any')", Some(Existing)),
            ("START_REPLICATION SLOT \"s\" LOGICAL 0/1A (origin 'NONE')", Some(OmitsOrigins)),
            ("START_REPLICATION SLOT s LOGICAL 0/0 (\"only-local\")", Some(OmitsOrigins)),
            ("START_REPLICATION SLOT s PHYSICAL 0/0", None),
        ] {
            assert_eq!(usage(text.as_bytes()), expected, "{text}");
        }
    }
}
