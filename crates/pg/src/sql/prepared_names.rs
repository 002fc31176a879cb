//! Finds the places at which a query string refers to the session's prepared statements.

use std::ops::Range;

use super::lexer::Kind;
use super::statement::Reader;

const VIEW: &str = "pg_prepared_statements";
/// The key words that can follow a table without an alias.
const CLAUSES: &str = "where group having window order limit offset fetch for union except intersect returning \
    join inner left right full cross natural on using";

/// A command that names a prepared statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// `EXECUTE name`
    Execute,
    /// `PREPARE name`
    Prepare,
    /// `DEALLOCATE name`
    Deallocate,
}

/// The name of a prepared statement in a query string.
#[derive(Clone, Debug)]
pub struct Reference {
    /// The command that the name follows.
    pub command: Command,
    /// The position of the name.
    pub place: Range<usize>,
    /// The name, folded and truncated as the server does it.
    pub name: String,
}

/// The references up to the first `DEALLOCATE ALL`, in order.
pub fn references(text: &[u8]) -> Vec<Reference> {
    let (mut reader, mut found, mut is_start) = (Reader::new(text), Vec::new(), true);
    loop {
        let command = if reader.word("execute") {
            Command::Execute
        } else if is_start && reader.word("prepare") && !reader.word("transaction") {
            Command::Prepare
        } else if is_start && reader.word("deallocate") {
            let mut ahead = reader.clone();
            if ahead.word("prepare") && !ahead.is_statement_over() {
                reader = ahead;
            }
            if reader.word("all") {
                return found;
            }
            Command::Deallocate
        } else if let Some(token) = reader.tokens.next() {
            is_start = token.kind == Kind::Symbol(b';');
            continue;
        } else {
            return found;
        };
        let place = reader.tokens.clone().next().map(|token| token.start..token.end);
        found.extend(place.zip(reader.name()).map(|(place, name)| Reference {
            command,
            place,
            name,
        }));
        is_start = false;
    }
}

/// The names that follow `EXECUTE`.
pub fn executed(text: &[u8]) -> Vec<String> {
    let all = references(text).into_iter();
    all.filter(|found| found.command == Command::Execute).map(|found| found.name).collect()
}

/// The positions of `pg_prepared_statements` as a table of a query, up to the first statement that may store a query.
/// Each comes with whether an alias follows.
pub fn view_references(text: &[u8]) -> Vec<(Range<usize>, bool)> {
    let (mut reader, mut found) = (Reader::new(text), Vec::new());
    if !text
        .windows(VIEW.len())
        .any(|word| word[2] == b'_' && word.eq_ignore_ascii_case(VIEW.as_bytes()))
    {
        return found;
    }
    while !reader.word("create") && !reader.word("prepare") {
        if ["from", "join"].iter().any(|word| reader.word(word)) || reader.symbol(b',') {
            let (first, mut qualified) = (reader.tokens.clone().next(), reader.clone());
            if qualified.name().as_deref() == Some("pg_catalog") && qualified.symbol(b'.') {
                reader = qualified;
            }
            let last = reader
                .tokens
                .clone()
                .next()
                .filter(|_| reader.name().as_deref() == Some(VIEW) && !reader.symbol(b'.'));
            let has_alias = reader.clone().name().is_some()
                && !CLAUSES.split(' ').any(|word| reader.clone().word(word));
            found.extend(first.zip(last).map(|(first, last)| (first.start..last.end, has_alias)));
        } else if reader.tokens.next().is_none() {
            break;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_with_their_commands() {
        let long = format!("x{}", "\u{e4}".repeat(40));
        for (text, expected) in [
            ("begin; execute Q; EXPLAIN execute \"Sum\" (1)", "Execute q, Execute Sum"),
            ("select 'execute no', execute_at, prepare p -- execute none", ""),
            ("deallocate prepare B ; DEALLOCATE \"B\"\"c\"", "Deallocate b, Deallocate B\"c"),
            (
                "DEALLOCATE prepare; DEALLOCATE PREPARE prepare",
                "Deallocate prepare, Deallocate prepare",
            ),
            ("DEALLOCATE \"all\"; DEALLOCATE PREPARE all; execute a", "Deallocate all"),
            ("prepare p as select; prepare transaction 'a'", "Prepare p"),
            ("DEALLOCATE 'a'; DEALLOCATE", ""),
            (&format!("DEALLOCATE {long}"), &format!("Deallocate {}", &long[..63])),
        ] {
            let found = references(text.as_bytes());
            let found: Vec<_> =
                found.iter().map(|one| format!("{:?} {}", one.command, one.name)).collect();
            assert_eq!(found.join(", "), expected, "{text}");
        }
    }

    #[test]
    fn pg_prepared_statements_is_found_only_in_the_from_clause_of_a_query() {
        let text = "select 1, pg_prepared_statements.name from t, PG_prepared_statements
            join pg_catalog.pg_prepared_statements p using (name) join own.pg_prepared_statements o using (name);
            create view v as select from pg_prepared_statements";
        let found: Vec<_> = view_references(text.as_bytes())
            .into_iter()
            .map(|(place, has_alias)| (&text[place], has_alias))
            .collect();
        assert_eq!(
            found,
            [("PG_prepared_statements", false), ("pg_catalog.pg_prepared_statements", true)]
        );
    }
}
