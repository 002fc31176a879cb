//! The decoded changes of a prepared transaction: pgoutput messages, each preceded by its length.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{Buf as _, Bytes, BytesMut};
use synapsedb_replica::this_node::temporary_files::temporary_file;

/// How much of a change set is kept in memory, and how much is sent in one call.
const PART_BYTES: usize = 256 << 10;
const LENGTH_BYTES: usize = 4;

/// A change set on its origin. All but its end is in a temporary file.
#[derive(Default)]
pub(super) struct ChangeSet {
    file: Option<File>,
    written: u64,
    end: Vec<u8>,
}

impl ChangeSet {
    pub(super) fn len(&self) -> u64 {
        self.written + self.end.len() as u64
    }

    /// Appends a message. A temporary file is created in `directory` when it is needed.
    pub(super) fn push(&mut self, message: &[u8], directory: &Path) -> io::Result<()> {
        self.end.extend(u32::try_from(message.len()).map_err(io::Error::other)?.to_be_bytes());
        if self.end.len() + message.len() <= PART_BYTES {
            self.end.extend_from_slice(message);
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(temporary_file(directory)?),
        };
        for bytes in [self.end.as_slice(), message] {
            file.write_all_at(bytes, self.written)?;
            self.written += bytes.len() as u64;
        }
        self.end.clear();
        Ok(())
    }

    /// Some bytes from `offset` on; none at the end.
    pub(super) fn part(&self, offset: u64) -> io::Result<Bytes> {
        let Some(file) = self.file.as_ref().filter(|_| offset < self.written) else {
            let start = usize::try_from(offset - self.written).unwrap_or(usize::MAX);
            return Ok(Bytes::copy_from_slice(self.end.get(start..).unwrap_or_default()));
        };
        let mut part = BytesMut::zeroed((self.written - offset).min(PART_BYTES as u64) as usize);
        file.read_exact_at(&mut part, offset)?;
        Ok(part.freeze())
    }
}

/// Reassembles the messages from the parts of a change set.
#[derive(Default)]
pub(super) struct Reassembly {
    buffer: BytesMut,
    received: u64,
}

impl Reassembly {
    /// The offset of the next part.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    pub(super) fn push(&mut self, part: &[u8]) {
        self.buffer.extend_from_slice(part);
        self.received += part.len() as u64;
    }

    /// The next message, if it is complete.
    pub(super) fn next_message(&mut self) -> Option<Bytes> {
        let length = u32::from_be_bytes(*self.buffer.first_chunk()?) as usize;
        if let Some(missing @ 1..) = (LENGTH_BYTES + length).checked_sub(self.buffer.len()) {
            // One allocation for a large message, instead of repeated doubling.
            self.buffer.reserve(missing + PART_BYTES);
            return None;
        }
        self.buffer.advance(LENGTH_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn messages_round_trip_through_the_transfer_format(
            sizes in prop::collection::vec(prop_oneof![0usize..50, 100_000usize..600_000], 0..12),
        ) {
            let directory = tempfile::tempdir().unwrap();
            let messages: Vec<_> = sizes.iter().zip(1u8..).map(|(size, byte)| vec![byte; *size]).collect();
            let mut changes = ChangeSet::default();
            messages.iter().for_each(|message| changes.push(message, directory.path()).unwrap());
            let (mut reassembly, mut read) = (Reassembly::default(), Vec::new());
            while reassembly.received() < changes.len() {
                let part = changes.part(reassembly.received()).unwrap();
                prop_assert!((1..=PART_BYTES).contains(&part.len()));
                reassembly.push(&part);
                read.extend(std::iter::from_fn(|| reassembly.next_message()));
            }
            prop_assert!(read == messages);
        }
    }
}
