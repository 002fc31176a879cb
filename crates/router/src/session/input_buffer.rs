//! Buffers the client input that has not been sent to a server, and tracks how much of a message is still to come.

use std::ops::Deref;

/// A request's buffer up to this size is kept for the next one, in bytes.
const KEPT_BYTES: usize = 1024;

/// Client input: a partial message, or requests that are waiting.
#[derive(Debug, Default)]
pub(super) struct InputBuffer {
    bytes: Vec<u8>,
    /// They have not been looked at.
    fresh: bool,
    /// So much of a message's body is still to be passed on to the server.
    passing: usize,
    /// So much of a message's body is still to be thrown away.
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
    /// More has come.
    #[inline]
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Inserts a request of the router's own before the client's input.
    pub(super) fn push_front(&mut self, bytes: Vec<u8>) {
        self.bytes.splice(..0, bytes);
        self.fresh = true;
    }

    /// Gives the bytes away, for as long as they are looked at.
    #[inline]
    pub(super) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }

    /// Puts back what is left of them.
    #[inline]
    pub(super) fn put_back(&mut self, bytes: Vec<u8>) {
        self.bytes = bytes;
    }

    /// Puts back the bytes after the first `used`, and frees a large buffer that has become empty.
    #[inline]
    pub(super) fn put_back_rest(&mut self, mut bytes: Vec<u8>, used: usize) {
        bytes.drain(..used);
        if bytes.capacity() > KEPT_BYTES && bytes.is_empty() {
            bytes = Vec::new();
        }
        self.bytes = bytes;
    }

    /// What is there must be looked at, or need not.
    #[inline]
    pub(super) fn set_fresh(&mut self, fresh: bool) {
        self.fresh = fresh;
    }

    /// Whether what is there must be looked at; who asks does so.
    #[inline]
    pub(super) fn take_fresh(&mut self) -> bool {
        std::mem::take(&mut self.fresh)
    }

    /// Whether what is there must be looked at.
    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Throws away what is there of a message that nobody needs.
    pub(super) fn discard(&mut self) {
        let discarded = self.discarding.min(self.bytes.len());
        if discarded > 0 {
            self.bytes.drain(..discarded);
            self.discarding -= discarded;
        }
    }

    /// Nobody needs the message at the front, which has so many bytes.
    pub(super) fn set_discarding(&mut self, whole: usize) {
        self.discarding = whole;
    }

    /// Whether more of such a message is still to come.
    pub(super) fn is_discarding(&self) -> bool {
        self.discarding > 0
    }

    /// What is still to come of a message has no server to go to.
    pub(super) fn discard_rest(&mut self) {
        self.discarding = std::mem::take(&mut self.passing);
    }

    /// So many bytes of a message's body are still to be passed on.
    #[inline]
    pub(super) fn set_passing(&mut self, rest: usize) {
        self.passing = rest;
    }

    /// Of the next `there` bytes so many belong to the body that is being passed on.
    #[inline]
    pub(super) fn pass(&mut self, there: usize) -> usize {
        let passing = self.passing.min(there);
        self.passing -= passing;
        passing
    }

    /// Whether a message is passed on of which not all has come.
    #[inline]
    pub(super) fn is_passing(&self) -> bool {
        self.passing > 0
    }

    /// A message goes on that a Sync must follow, or one that ends that.
    #[inline]
    pub(super) fn set_batch_open(&mut self, open: bool) {
        self.batch_open = open;
    }

    /// Whether a Sync must follow what has gone on.
    #[inline]
    pub(super) fn is_batch_open(&self) -> bool {
        self.batch_open
    }

    /// Whether the client is in the middle of nothing.
    #[inline]
    pub(super) fn is_between_requests(&self) -> bool {
        !self.batch_open && self.passing == 0
    }

    /// Begins anew with these bytes.
    pub(super) fn restart(&mut self, bytes: Vec<u8>) {
        *self = Self { bytes, fresh: self.fresh, ..Self::default() };
    }
}
