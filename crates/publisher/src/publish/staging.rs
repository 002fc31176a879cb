//! Holds the messages of a streamed transaction until it commits, in a temporary file once they are many.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::{Buf as _, Bytes, BytesMut};
use synapsedb_pg::pgoutput::streamed::Change;
use synapsedb_replica::this_node::temporary_files::temporary_file;

/// How many bytes are written or read at a time.
const BLOCK_BYTES: usize = 256 << 10;
/// The size of the length that precedes each message.
const LENGTH_BYTES: usize = 4;

/// Messages in the form of protocol version 1.
#[derive(Default)]
pub(super) struct Staging {
    file: Option<File>,
    written: u64,
    /// The bytes that follow the file's contents.
    buffer: Vec<u8>,
    /// The start of each subtransaction whose ID is later than all preceding IDs.
    subtransactions: Vec<(u32, u64)>,
}

impl Staging {
    /// The offset of the next message.
    pub(super) fn len(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    pub(super) fn push(&mut self, change: Change<'_>, directory: &Path) -> io::Result<()> {
        if self.subtransactions.last().is_none_or(|(last, _)| precedes(*last, change.xid)) {
            self.subtransactions.push((change.xid, self.len()));
        }
        let length = u32::try_from(1 + change.body.len()).map_err(io::Error::other)?;
        self.buffer.extend(length.to_be_bytes());
        self.buffer.push(change.tag);
        if self.buffer.len() + change.body.len() < BLOCK_BYTES {
            self.buffer.extend_from_slice(change.body);
            return Ok(());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(temporary_file(directory)?),
        };
        for bytes in [self.buffer.as_slice(), change.body] {
            file.write_all_at(bytes, self.written)?;
            self.written += bytes.len() as u64;
        }
        self.buffer.clear();
        Ok(())
    }

    /// Removes the messages of a subtransaction and of its children, whose IDs are later. They are the last ones.
    pub(super) fn roll_back(&mut self, xid: u32) {
        let index = self.subtransactions.partition_point(|(known, _)| precedes(*known, xid));
        let Some(&(_, offset)) = self.subtransactions.get(index) else { return };
        self.subtransactions.truncate(index);
        self.buffer.truncate(offset.saturating_sub(self.written) as usize);
        self.written = self.written.min(offset);
    }

    pub(super) fn into_reader(self) -> StagedMessages {
        StagedMessages { staging: self, offset: 0, block: Bytes::new() }
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        let mut block = BytesMut::zeroed(length);
        let in_file = self.written.saturating_sub(offset).min(length as u64) as usize;
        let (from_file, from_buffer) = block.split_at_mut(in_file);
        if let Some(file) = &self.file {
            file.read_exact_at(from_file, offset)?;
        }
        let start = offset.saturating_sub(self.written) as usize;
        from_buffer.copy_from_slice(&self.buffer[start..start + from_buffer.len()]);
        Ok(block.freeze())
    }
}

/// Reads the messages of a [`Staging`] in their order.
pub(super) struct StagedMessages {
    staging: Staging,
    /// The offset of the next message.
    offset: u64,
    /// The bytes from `offset` on that were read ahead.
    block: Bytes,
}

impl StagedMessages {
    pub(super) fn next(&mut self) -> io::Result<Option<Bytes>> {
        let left = self.staging.len() - self.offset;
        if left == 0 {
            return Ok(None);
        }
        loop {
            let length = self.block.first_chunk().map_or(0, |length| u32::from_be_bytes(*length));
            let needed = LENGTH_BYTES + length as usize;
            if self.block.len() >= needed {
                let mut message = self.block.split_to(needed);
                message.advance(LENGTH_BYTES);
                self.offset += needed as u64;
                return Ok(Some(message));
            }
            if needed as u64 > left {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let length = left.min(needed.max(BLOCK_BYTES) as u64);
            self.block = self.staging.read(self.offset, length as usize)?;
        }
    }
}

/// Compares transaction IDs, which wrap around.
fn precedes(earlier: u32, later: u32) -> bool {
    earlier.wrapping_sub(later).cast_signed() < 0
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Write(usize),
        Savepoint,
        Release,
        RollBack,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let size = prop_oneof![0usize..50, 100_000usize..300_000];
        let step = prop_oneof![
            3 => size.prop_map(Step::Write),
            2 => Just(Step::Savepoint),
            1 => Just(Step::Release),
            1 => Just(Step::RollBack),
        ];
        prop::collection::vec(step, 0..30)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn messages_that_were_not_rolled_back_are_read_in_order(steps in steps()) {
            let directory = tempfile::tempdir().unwrap();
            let (mut staging, mut expected) = (Staging::default(), Vec::new());
            // The IDs wrap around within the transaction.
            let mut last_xid = u32::MAX - 2;
            let mut open = vec![(last_xid, 0)];
            for (number, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write(size) => {
                        let (body, xid) = (vec![number as u8; size], open.last().unwrap().0);
                        let change = Change { tag: b'I', xid, body: &body };
                        staging.push(change, directory.path()).unwrap();
                        expected.push([b"I", body.as_slice()].concat());
                    }
                    Step::Savepoint => {
                        last_xid = last_xid.wrapping_add(1);
                        open.push((last_xid, expected.len()));
                    }
                    Step::Release | Step::RollBack if open.len() == 1 => {}
                    Step::Release => drop(open.pop()),
                    Step::RollBack => {
                        let (xid, kept) = open.pop().unwrap();
                        staging.roll_back(xid);
                        expected.truncate(kept);
                    }
                }
            }
            let mut reader = staging.into_reader();
            let read: Vec<_> = std::iter::from_fn(|| reader.next().unwrap()).collect();
            prop_assert!(read == expected);
        }
    }
}
