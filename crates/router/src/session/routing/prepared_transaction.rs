//! Recognizes a request that only finishes a prepared transaction.
//!
//! A switchover waits for prepared transactions, so such a request must not be held together with new writes.

use synapsedb_pg::sql::traits::{Flags, Traits};

use crate::wire::messages::{HEADER_BYTES, header, second_text, split_text};

/// Whether these client messages are one complete request for COMMIT PREPARED or ROLLBACK PREPARED.
pub(crate) fn is_finished_by(mut messages: &[u8]) -> bool {
    let (mut statements, mut executions) = (0, 0);
    while let Ok(Some((tag, length))) = header(messages)
        && let Some((body, rest)) = messages[HEADER_BYTES..].split_at_checked(length)
    {
        match tag {
            b'Q' => {
                return statements + executions == 0
                    && rest.is_empty()
                    && split_text(body).is_some_and(|(text, _)| finishes(text));
            }
            b'S' => return (statements, executions) == (1, 1) && rest.is_empty(),
            b'P' if second_text(body).is_some_and(finishes) => statements += 1,
            b'E' => executions += 1,
            b'B' | b'C' | b'D' => {}
            _ => return false,
        }
        messages = rest;
    }
    false
}

fn finishes(text: &[u8]) -> bool {
    let is_separator = |byte: &u8| byte.is_ascii_whitespace() || *byte == b'\'';
    let mut words = text.split(is_separator).filter(|word| !word.is_empty());
    let mut next_is = |expected: &[&[u8]]| {
        words.next().is_some_and(|word| expected.iter().any(|one| word.eq_ignore_ascii_case(one)))
    };
    next_is(&[b"commit", b"rollback"])
        && next_is(&[b"prepared"])
        && !Traits::of(text).flags.has(Flags::SEVERAL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::messages::put_message;

    fn request(messages: &[(u8, &str)]) -> bool {
        let mut bytes = Vec::new();
        for (tag, body) in messages {
            put_message(&mut bytes, *tag, &[body.as_bytes()]);
        }
        is_finished_by(&bytes)
    }

    #[test]
    fn commit_and_rollback_prepared_are_recognized_in_both_protocols() {
        assert!(request(&[(b'Q', "COMMIT PREPARED 'x'\0")]));
        assert!(request(&[(b'Q', " rollback\nprepared 'x';\0")]));
        let parse = (b'P', "\0commit prepared 'x'\0\0\0");
        assert!(request(&[parse, (b'B', ""), (b'D', ""), (b'E', ""), (b'S', "")]));
    }

    #[test]
    fn requests_that_can_run_other_statements_are_not_recognized() {
        assert!(!request(&[(b'Q', "commit\0")]));
        assert!(!request(&[(b'Q', "commit prepared 'x'; delete from t\0")]));
        assert!(!request(&[(b'Q', "/* commit prepared */ delete from t\0")]));
        assert!(!request(&[(b'Q', "commit prepared 'x'\0"), (b'Q', "delete from t\0")]));
        let parse = (b'P', "\0commit prepared 'x'\0\0\0");
        assert!(!request(&[parse, (b'B', ""), (b'E', "")]));
        assert!(!request(&[parse, (b'B', ""), (b'E', ""), (b'B', ""), (b'E', ""), (b'S', "")]));
    }
}
