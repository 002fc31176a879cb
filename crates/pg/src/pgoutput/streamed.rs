//! The messages of protocol version 2, with which the server streams a large transaction before it commits.
//!
//! The changes arrive in blocks between [`Control::Start`] and [`Control::Stop`]. Inside a block, a message carries the
//! ID of its transaction or subtransaction after its tag, and is otherwise a message of version 1.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;

use crate::error::{Error, Result};

/// A message that frames streamed changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// A block of this top-level transaction starts.
    Start(u32),
    /// The block ends.
    Stop,
    /// The transaction has committed, and all its changes have been sent.
    Commit(Commit),
    /// A subtransaction was rolled back, or the whole transaction if both IDs are equal.
    Abort {
        /// The top-level transaction.
        xid: u32,
        /// The transaction or subtransaction that was rolled back.
        aborted: u32,
    },
}

/// The commit of a streamed transaction. Unlike version 1, it does not include the position at a replication origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The top-level transaction.
    pub xid: u32,
    /// Where its commit record starts.
    pub commit_lsn: Lsn,
    /// Where the record ends.
    pub end_lsn: Lsn,
    /// The commit time; the origin's if the transaction has a replication origin.
    pub commit_time: Timestamp,
}

impl Control {
    /// Decodes a message; `None` if it is of another kind.
    ///
    /// # Errors
    /// The message's length is wrong.
    pub fn decode(raw: &[u8]) -> Result<Option<Self>> {
        let Some((&tag, mut body)) = raw.split_first() else { return Ok(None) };
        Ok(Some(match (tag, body.len()) {
            (b'S', 5) => Self::Start(body.get_u32()),
            (b'E', 0) => Self::Stop,
            (b'c', 29) => {
                let (xid, _flags) = (body.get_u32(), body.get_u8());
                let (commit_lsn, end_lsn) = (Lsn(body.get_u64()), Lsn(body.get_u64()));
                let commit_time = Timestamp(body.get_i64());
                Self::Commit(Commit { xid, commit_lsn, end_lsn, commit_time })
            }
            (b'A', 8) => Self::Abort { xid: body.get_u32(), aborted: body.get_u32() },
            (b'S' | b'E' | b'c' | b'A', _) => return Err(malformed(tag)),
            _ => return Ok(None),
        }))
    }
}

impl Commit {
    /// The message with which version 1 starts this transaction.
    pub fn begin_message(&self) -> Bytes {
        let mut raw = BytesMut::from(&b"B"[..]);
        raw.put_u64(self.commit_lsn.0);
        raw.put_i64(self.commit_time.0);
        raw.put_u32(self.xid);
        raw.freeze()
    }

    /// The message with which version 1 ends this transaction.
    pub fn commit_message(&self) -> Bytes {
        let mut raw = BytesMut::from(&b"C\0"[..]);
        raw.put_u64(self.commit_lsn.0);
        raw.put_u64(self.end_lsn.0);
        raw.put_i64(self.commit_time.0);
        raw.freeze()
    }
}

/// The message that names a transaction's replication origin and its position there.
pub fn origin_message(lsn: Lsn, name: &str) -> Bytes {
    [b"O", &lsn.0.to_be_bytes()[..], name.as_bytes(), b"\0"].concat().into()
}

/// A message inside a block, other than an origin message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// The kind of message.
    pub tag: u8,
    /// The transaction or subtransaction.
    pub xid: u32,
    /// The bytes that follow the tag in version 1.
    pub body: &'a [u8],
}

impl<'a> Change<'a> {
    /// Splits a message.
    ///
    /// # Errors
    /// The message is too short.
    pub fn decode(raw: &'a [u8]) -> Result<Self> {
        let (&tag, rest) = raw.split_first().ok_or_else(|| malformed(0))?;
        let (xid, body) = rest.split_first_chunk().ok_or_else(|| malformed(tag))?;
        Ok(Self { tag, xid: u32::from_be_bytes(*xid), body })
    }
}

fn malformed(tag: u8) -> Error {
    Error::protocol(format!("invalid message '{}' in a streamed transaction", tag.escape_ascii()))
}
