//! Buffers the client input that has not been sent to a server, and tracks how much of a message is still to come.

use std::ops::Deref;

/// The maximum size in bytes of a buffer that is kept for the next request.
const KEPT_BYTES: usize = 1024;

/// Client input: a partial message, or requests that are waiting.
#[derive(Debug, Default)]
pub(crate) struct InputBuffer {
    bytes: Vec<u8>,
    /// The bytes have not been processed.
    fresh: bool,
    /// The remaining bytes of a message body that is being forwarded.
    passing: usize,
    /// The remaining bytes of a message that is being discarded.
    discarding: usize,
    /// The client has sent messages that no Sync has followed yet.
    batch_open: bool,
}

impl Deref for InputBuffer {
    type Target = Vec<u8>;

    fn deref(&self) -> &Self::Target {
        &self.bytes
    }
}

impl InputBuffer {
    #[inline]
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Inserts a request of the router's own before the client's input.
    pub(crate) fn push_front(&mut self, bytes: Vec<u8>) {
        self.bytes.splice(..0, bytes);
        self.fresh = true;
    }

    /// Takes the bytes for processing.
    #[inline]
    pub(crate) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }

    /// Restores the bytes after [`take`](Self::take).
    #[inline]
    pub(crate) fn put_back(&mut self, bytes: Vec<u8>) {
        self.bytes = bytes;
    }

    /// Puts back the bytes after the first `used`, and frees a large buffer that has become empty.
    #[inline]
    pub(crate) fn put_back_rest(&mut self, mut bytes: Vec<u8>, used: usize) {
        bytes.drain(..used);
        if bytes.capacity() > KEPT_BYTES && bytes.is_empty() {
            bytes = Vec::new();
        }
        self.bytes = bytes;
    }

    #[inline]
    pub(crate) fn set_fresh(&mut self, fresh: bool) {
        self.fresh = fresh;
    }

    #[inline]
    pub(crate) fn take_fresh(&mut self) -> bool {
        std::mem::take(&mut self.fresh)
    }

    /// Whether the buffer must be processed even if no more input arrives.
    #[inline]
    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Removes the received part of a discarded message.
    pub(super) fn discard(&mut self) {
        let discarded = self.discarding.min(self.bytes.len());
        if discarded > 0 {
            self.bytes.drain(..discarded);
            self.discarding -= discarded;
        }
    }

    /// Discards the first message, which has `whole` bytes.
    pub(super) fn set_discarding(&mut self, whole: usize) {
        self.discarding = whole;
    }

    /// Whether more of a discarded message is still to come.
    pub(crate) fn is_discarding(&self) -> bool {
        self.discarding > 0
    }

    /// Discards the rest of the message that was being forwarded.
    pub(super) fn discard_rest(&mut self) {
        self.discarding = std::mem::take(&mut self.passing);
    }

    /// Sets the number of body bytes that remain to be forwarded.
    #[inline]
    pub(crate) fn set_passing(&mut self, rest: usize) {
        self.passing = rest;
    }

    /// Returns how many of the next bytes belong to the body that is being forwarded.
    #[inline]
    pub(crate) fn pass(&mut self, there: usize) -> usize {
        let passing = self.passing.min(there);
        self.passing -= passing;
        passing
    }

    /// Whether a message has been forwarded only in part.
    #[inline]
    pub(crate) fn is_passing(&self) -> bool {
        self.passing > 0
    }

    #[inline]
    pub(crate) fn set_batch_open(&mut self, open: bool) {
        self.batch_open = open;
    }

    /// Whether a Sync must follow the forwarded messages.
    #[inline]
    pub(crate) fn is_batch_open(&self) -> bool {
        self.batch_open
    }

    /// Whether the client is between requests.
    #[inline]
    pub(crate) fn is_between_requests(&self) -> bool {
        !self.batch_open && self.passing == 0
    }

    /// Resets the buffer to these bytes.
    pub(super) fn restart(&mut self, bytes: Vec<u8>) {
        *self = Self { bytes, fresh: self.fresh, ..Self::default() };
    }
}
