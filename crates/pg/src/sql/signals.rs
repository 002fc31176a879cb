//! Finds the process IDs that a query string passes to `pg_terminate_backend` and `pg_cancel_backend`, and
//! the queries that obtain such an ID.

use std::ops::Range;

use super::effects;
use super::lexer::{Kind, Lexer, is_any};

const SUFFIX: &[u8] = b"_backend";

/// The positions of the first arguments, in order, up to the first statement that may store a query.
pub fn process_ids(text: &[u8]) -> Vec<Range<usize>> {
    let (mut tokens, mut found) = (Lexer::new(text), Vec::new());
    if !has_suffix(text) {
        return found;
    }
    while let Some(token) = tokens.next() {
        let word = &text[token.start..token.end];
        if is_any(word, &["create", "prepare", "function", "routine"]) {
            break;
        } else if is_any(word, &["pg_terminate_backend", "pg_cancel_backend"]) {
            found.extend(first_argument(text, &mut tokens));
        }
    }
    found
}

/// Whether a query string has the name `pg_backend_pid` outside its strings and comments.
pub fn mentions_process_id(text: &[u8]) -> bool {
    has_suffix(text) && effects::names(text).iter().any(|name| name == "pg_backend_pid")
}

fn has_suffix(text: &[u8]) -> bool {
    text.windows(SUFFIX.len()).any(|part| part[0] == b'_' && part.eq_ignore_ascii_case(SUFFIX))
}

/// Consumes the first argument of a call. Returns its position, unless it is missing or named.
fn first_argument(text: &[u8], tokens: &mut Lexer<'_>) -> Option<Range<usize>> {
    let start = tokens.next().filter(|token| token.kind == Kind::Symbol(b'('))?.end;
    let (mut depth, mut end) = (0_usize, None);
    for token in tokens {
        match text[token.start..] {
            [b',' | b')', ..] if depth == 0 => return Some(start..end?),
            [b'=', b'>', ..] | [b':', b'=', ..] if depth == 0 => return None,
            [b'(' | b'[', ..] => depth += 1,
            [b')' | b']', ..] => depth = depth.checked_sub(1)?,
            _ => {}
        }
        end = Some(token.end);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arguments_of_calls_are_found() {
        let text = "select 'pg_cancel_backend(0)', PG_terminate_backend(a.pid -- )
            , 5), pg_catalog.pg_cancel_backend(unnest(array[1, $1])), pg_terminate_backend(pid => 2),
            pg_cancel_backend(); grant execute on function pg_cancel_backend(int) to r";
        let found: Vec<_> = process_ids(text.as_bytes()).into_iter().map(|at| &text[at]).collect();
        assert_eq!(found, ["a.pid", "unnest(array[1, $1])"]);
    }

    #[test]
    fn pg_backend_pid_is_detected_outside_strings() {
        for (text, is_mentioned) in [
            ("select 1, pg_catalog.PG_BACKEND_PID ()::text as pid", true),
            ("select register(pid := pg_backend_pid())", true),
            ("select from pg_locks where pid = pg_backend_pid()", true),
            ("select 'pg_backend_pid()'", false),
        ] {
            assert_eq!(mentions_process_id(text.as_bytes()), is_mentioned, "{text}");
        }
    }
}
