//! A function call of the router that is sent in the same write as the end of a client's transaction, which saves a
//! round trip. Its response follows all others, and is hidden from the client.

use std::io;

use bytes::BytesMut;
use synapsedb_pg::wire::backend;

use super::connection::{Connection, FUNCTION_CALL_RESPONSE, next_message};

/// A call whose response has not ended. Nothing else may be sent meanwhile, except the end of a failed transaction.
#[derive(Debug)]
pub(crate) struct TrailingCall {
    /// The number of ReadyForQuery messages that precede the response.
    readies_before: usize,
    /// `None` until the call has succeeded.
    pub(crate) result: Option<String>,
}

impl TrailingCall {
    pub(crate) fn after(readies_before: usize) -> Self {
        Self { readies_before, result: None }
    }

    /// Whether the server's next messages belong to the call.
    pub(crate) fn is_responding(&self) -> bool {
        self.readies_before == 0
    }

    /// Takes the server's next message. Returns whether it belongs to the call.
    pub(crate) fn takes(&mut self, tag: u8, body: &[u8]) -> bool {
        if !self.is_responding() {
            self.readies_before -= usize::from(tag == backend::READY_FOR_QUERY);
            return false;
        }
        if tag == FUNCTION_CALL_RESPONSE {
            self.result = body.get(4..).map(|value| String::from_utf8_lossy(value).into_owned());
        }
        !matches!(tag, backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE)
    }
}

impl Connection {
    /// Reads the rest of the response to the trailing call, and returns its result. A lost connection is cut.
    pub(crate) async fn finish_trailing_call(&mut self) -> Option<String> {
        let mut call = self.trailing_call.take()?;
        let read = self.unless_failed(async |server| server.read_response(&mut call).await).await;
        self.is_cut |= !matches!(read, Ok(Ok(())));
        call.result
    }

    async fn read_response(&mut self, call: &mut TrailingCall) -> io::Result<()> {
        let mut buffer = BytesMut::from(std::mem::take(&mut self.inbox).as_slice());
        loop {
            let (tag, body) = next_message(&mut self.io, &mut buffer, usize::MAX).await?;
            let is_taken = call.takes(tag, &body);
            self.note_side_effects(tag, body);
            if is_taken && tag == backend::READY_FOR_QUERY {
                self.hear(&mut buffer);
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_call_consumes_only_messages_after_the_responses_to_earlier_requests() {
        let mut call = TrailingCall::after(2);
        for tag in *b"CZVEZ" {
            assert!(!call.takes(tag, b"\0\0\0\x01x"));
        }
        assert!(!call.takes(b'A', b"") && call.result.is_none());
        assert!(call.takes(b'V', b"\0\0\0\x017") && call.takes(b'Z', b"I"));
        assert_eq!(call.result.as_deref(), Some("7"));
    }
}
