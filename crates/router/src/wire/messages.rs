//! The PostgreSQL protocol messages that the router generates or inspects.

use bytes::{BufMut as _, Bytes, BytesMut};
use synapsedb_pg::wire::startup as wire;

/// Tag and length of a message.
pub(crate) const HEADER_BYTES: usize = 5;

/// A message's header: its tag and the length of its body; `None` if it is incomplete.
///
/// # Errors
/// The length is invalid.
pub(crate) fn header(data: &[u8]) -> Result<Option<(u8, usize)>, Failure> {
    let Some(&[tag, a, b, c, d]) = data.first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes([a, b, c, d]);
    match length.checked_sub(4) {
        Some(body) if length <= i32::MAX as u32 => Ok(Some((tag, body as usize))),
        _ => Err(violation(format!("invalid message length {length}"))),
    }
}

pub(crate) fn violation(message: String) -> Failure {
    Failure { sqlstate: "08P01", message, hint: String::new() }
}

/// One of the router's own errors, with the fields of an ErrorResponse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// Five characters.
    pub(crate) sqlstate: &'static str,
    /// One line.
    pub(crate) message: String,
    /// The suggested remedy; may be empty.
    pub(crate) hint: String,
}

impl Failure {
    pub(crate) fn new(sqlstate: &'static str, message: impl Into<String>, hint: &str) -> Self {
        Self { sqlstate, message: message.into(), hint: hint.to_owned() }
    }

    /// As an ErrorResponse that ends the session.
    pub(crate) fn fatal(&self) -> Bytes {
        self.encode("FATAL")
    }

    /// As an ErrorResponse that ends a statement.
    pub(crate) fn error(&self) -> Bytes {
        self.encode("ERROR")
    }

    fn encode(&self, severity: &str) -> Bytes {
        let hint = (!self.hint.is_empty()).then_some(self.hint.as_str());
        let mut buffer = BytesMut::new();
        wire::error_response(&mut buffer, severity, self.sqlstate, &self.message, None, hint);
        buffer.freeze()
    }
}

/// An ErrorResponse that ends a statement.
pub(crate) fn error(
    sqlstate: &str,
    message: &str,
    detail: Option<&str>,
    hint: Option<&str>,
) -> Bytes {
    let mut buffer = BytesMut::new();
    wire::error_response(&mut buffer, "ERROR", sqlstate, message, detail, hint);
    buffer.freeze()
}

/// Appends a NoticeResponse with the severity WARNING.
pub(crate) fn put_warning(out: &mut Vec<u8>, message: &str, detail: &str, hint: &str) {
    let mut buffer = BytesMut::new();
    wire::notice(&mut buffer, "WARNING", "01000", message, Some(detail), Some(hint));
    out.extend_from_slice(&buffer);
}

/// Appends a message whose body is `parts`.
pub(crate) fn put_message(buffer: &mut Vec<u8>, tag: u8, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    buffer.put_u8(tag);
    buffer.put_u32(u32::try_from(length + 4).unwrap_or(u32::MAX));
    parts.iter().for_each(|part| buffer.put_slice(part));
}

/// The message with this body.
pub(crate) fn message(tag: u8, parts: &[&[u8]]) -> Bytes {
    let mut message = Vec::new();
    put_message(&mut message, tag, parts);
    message.into()
}

/// A NUL-terminated string, and the bytes after it.
pub(crate) fn split_text(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|&byte| byte == 0)?;
    Some((&bytes[..end], &bytes[end + 1..]))
}

/// The second string of a body: the statement that a Bind names, or the query of a Parse.
pub(crate) fn second_text(body: &[u8]) -> Option<&[u8]> {
    let (_, rest) = split_text(body)?;
    split_text(rest).map(|(text, _)| text)
}

/// The cancel request for the session with this BackendKeyData body (process ID and key).
pub(crate) fn cancel_request(key_data: &[u8]) -> Bytes {
    let mut request = Vec::with_capacity(8 + key_data.len());
    request.put_u32(u32::try_from(8 + key_data.len()).unwrap_or(u32::MAX));
    request.put_u32(wire::CANCEL_CODE);
    request.put_slice(key_data);
    request.into()
}

/// The value of one field (`b'C'` the SQLSTATE, `b'M'` the message …) of an ErrorResponse body.
pub(crate) fn error_field(body: &[u8], field: u8) -> Option<&str> {
    let mut rest = body;
    while let Some((&tag, tail)) = rest.split_first() {
        if tag == 0 {
            return None;
        }
        let (value, after) = split_text(tail)?;
        if tag == field {
            return std::str::from_utf8(value).ok();
        }
        rest = after;
    }
    None
}

/// Whether a NoticeResponse reports that the wait for synchronous replication was canceled.
pub(crate) fn is_canceled_wait(notice: &[u8]) -> bool {
    // Unlike the message, the routine does not depend on `lc_messages`. After 57P01, the lost connection is reported.
    error_field(notice, b'V') == Some("WARNING")
        && error_field(notice, b'C') != Some("57P01")
        && error_field(notice, b'R') == Some("SyncRepWaitForLSN")
}

/// The ErrorResponse with this body, in which a field has another value.
pub(crate) fn with_error_field(body: &[u8], field: u8, value: &str) -> bytes::Bytes {
    let (replacement, mut message) = ([&[field], value.as_bytes(), b"\0"].concat(), Vec::new());
    let fields = body
        .split_inclusive(|byte| *byte == 0)
        .map(|it| if it[0] == field { &replacement[..] } else { it });
    put_message(&mut message, b'E', &Vec::from_iter(fields));
    message.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn error_fields_round_trip() {
        let failure = Failure {
            sqlstate: "57P01",
            message: "moved".to_owned(),
            hint: "Connect again.".to_owned(),
        };
        let message = failure.fatal();
        assert_eq!(error_field(&message[5..], b'S'), Some("FATAL"));
        assert_eq!(error_field(&message[5..], b'C'), Some("57P01"));
        assert_eq!(error_field(&message[5..], b'M'), Some("moved"));
        assert_eq!(error_field(&message[5..], b'H'), Some("Connect again."));
        assert_eq!(error_field(&message[5..], b'D'), None);
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = error_field(&bytes, b'C');
        }
    }
}
