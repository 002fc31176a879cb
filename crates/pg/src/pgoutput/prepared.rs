//! The messages that delimit transactions in protocol version 3, which sends a prepared transaction at its PREPARE.

use bytes::Buf as _;
use synapsedb_core::lsn::Lsn;

use crate::error::{Error, Result};

/// The size of the two positions, the time and the transaction ID that precede the GID.
const BEFORE_GID_BYTES: usize = 28;

/// A message that begins or ends a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boundary<'a> {
    /// The changes of the transaction that was prepared under this GID follow.
    BeginPrepare(&'a [u8]),
    /// All its changes have been sent.
    Prepare,
    /// An ordinary or a prepared transaction has committed, and its commit record ends here.
    Commit(Lsn),
}

impl<'a> Boundary<'a> {
    /// Decodes a message; `None` if it is of another kind.
    ///
    /// # Errors
    /// The message is too short.
    pub fn decode(raw: &'a [u8]) -> Result<Option<Self>> {
        let Some((&tag, body)) = raw.split_first() else { return Ok(None) };
        let boundary = match tag {
            b'b' => {
                let gid = body.get(BEFORE_GID_BYTES..).and_then(|gid| gid.strip_suffix(&[0]));
                gid.map(Self::BeginPrepare)
            }
            b'P' => Some(Self::Prepare),
            // The flags and the start of the record precede its end.
            b'C' | b'K' => body.get(9..17).map(|mut end| Self::Commit(Lsn(end.get_u64()))),
            _ => return Ok(None),
        };
        let malformed = || Error::protocol(format!("invalid message '{}'", tag.escape_ascii()));
        boundary.map(Some).ok_or_else(malformed)
    }
}
