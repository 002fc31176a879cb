//! Finds the part of a client's request that must be buffered before routing: a Query, or all messages up to a Sync. No
//! I/O.

use super::messages::{HEADER_BYTES, header};

/// How much of a request has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// More input is needed.
    Partial,
    /// The complete request, with its length in bytes.
    Whole(usize),
    /// The request continues in an unknown way: it exceeds the buffer limit, or the client wants responses before its
    /// end (Flush).
    Open,
}

/// How much of the first request in `data` has arrived, waiting for at most `max` bytes.
pub(crate) fn extent(data: &[u8], max: usize) -> Extent {
    let mut at = 0;
    loop {
        let (tag, length) = match header(&data[at..]) {
            Ok(Some(header)) => header,
            Ok(None) => return Extent::Partial,
            // The error is reported when the message is forwarded.
            Err(_) => return Extent::Open,
        };
        at += HEADER_BYTES + length;
        if at > max || matches!(tag, b'H' | b'X') {
            return Extent::Open;
        }
        if at > data.len() {
            return Extent::Partial;
        }
        if matches!(tag, b'Q' | b'F' | b'S') {
            return Extent::Whole(at);
        }
    }
}

/// The tags and bodies of the messages of a complete request.
pub(crate) fn messages_of(mut request: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, length) = header(request).ok().flatten()?;
        let (message, rest) = request.split_at_checked(HEADER_BYTES + length)?;
        request = rest;
        Some((tag, &message[HEADER_BYTES..]))
    })
}

/// Whether the first request in `data` is complete, and only prepares, describes or closes statements.
pub(crate) fn only_prepares(data: &[u8]) -> bool {
    matches!(messages_of(data).find(|(tag, _)| !matches!(tag, b'P' | b'D' | b'C')), Some((b'S', _)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::messages::put_message;

    fn said(messages: &[(u8, &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        messages.iter().for_each(|(tag, body)| put_message(&mut out, *tag, &[body]));
        out
    }

    #[test]
    fn a_request_ends_with_its_query_or_sync() {
        let query = said(&[(b'Q', b"select 1\0"), (b'Q', b"select 2\0")]);
        assert_eq!(extent(&query, 100), Extent::Whole(query.len() / 2));
        for length in 0..query.len() / 2 {
            assert_eq!(extent(&query[..length], 100), Extent::Partial, "{length}");
        }
        let batch = said(&[(b'P', b"\0a\0\0\0"), (b'B', b"\0\0"), (b'E', b"\0"), (b'S', b"")]);
        let more = [&batch[..], &query].concat();
        assert_eq!(extent(&more, 100), Extent::Whole(batch.len()));
        let tags: Vec<u8> = messages_of(&batch).map(|(tag, _)| tag).collect();
        assert_eq!(tags, b"PBES");
        assert_eq!(extent(&more, batch.len() - 1), Extent::Open);
        for other in [&[(b'P', &b"\0a\0\0\0"[..]), (b'H', b"")][..], &[(b'X', b"")]] {
            assert_eq!(extent(&said(other), 100), Extent::Open);
        }
        assert_eq!(extent(b"Q\0\0\0\0", 100), Extent::Open);
        assert_eq!(extent(b"Q\x7f\xff\xff\xff", 100), Extent::Open);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes: Vec<u8>, max in 0_usize..100) {
            let _ = extent(&bytes, max);
            let _ = messages_of(&bytes).count();
        }
    }
}
