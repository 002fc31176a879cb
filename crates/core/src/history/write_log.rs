//! The writes of one origin to tables with a conflict policy, in the order in which they were recorded. The newest are
//! in memory, and older ones in [`Storage`](super::Storage).

use std::collections::VecDeque;
use std::sync::Arc;

use super::storage::{Extent, Overflow, field};
use super::{Digest, KnownWrite};
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::Effect;
use crate::time::Timestamp;
use crate::version::{RowVersion, VersionVector};

/// The size of an entry without its version vector and its columns.
const HEADER_BYTES: usize = 58;
/// Set in the node number of an element that is a single transaction; see [`VersionVector::include`].
const INCLUDED: u16 = 1 << 15;
/// The size of one element of a version vector.
const POSITION_BYTES: usize = 10;
/// How many bytes stay in memory per [`Overflow::entries_max`].
const MEMORY_BYTES_PER_ENTRY: usize = 16;
const EFFECTS: [Effect; 3] = [Effect::Insert, Effect::Update, Effect::Delete];

/// One change of a row, or a new state of a write that was recorded before.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) table: Digest,
    pub(super) row: Digest,
    pub(super) write: KnownWrite,
    /// Whether this entry replaces the earlier entries of its row and version, instead of adding to them.
    pub(super) replaces: bool,
}

/// See the [module](self). An entry is addressed by its offset, counted from the first entry ever recorded.
#[derive(Clone, Debug)]
pub(super) struct WriteLog {
    origin: NodeId,
    /// The stored entries, each extent with the offset at which it starts.
    extents: VecDeque<(u64, Arc<dyn Extent>)>,
    memory: Vec<u8>,
    memory_start: u64,
    /// The offset of the oldest retained entry.
    start: u64,
    len: usize,
    /// The greatest LSN that was recorded.
    last: Lsn,
    /// Offsets and LSNs of entries that were recorded after a greater LSN. Both ascend, so the first has the least LSN.
    out_of_order: VecDeque<(u64, Lsn)>,
    /// After a failed write: how many bytes must be in memory before the next attempt.
    retry_at: usize,
}

impl WriteLog {
    pub(super) fn new(origin: NodeId) -> Self {
        Self {
            origin,
            extents: VecDeque::new(),
            memory: Vec::new(),
            memory_start: 0,
            start: 0,
            len: 0,
            last: Lsn::ZERO,
            out_of_order: VecDeque::new(),
            retry_at: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn start(&self) -> u64 {
        self.start
    }

    /// The offset of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.memory_start + self.memory.len() as u64
    }

    /// The greatest LSN that was recorded.
    pub(super) fn last(&self) -> Lsn {
        self.last
    }

    /// The least LSN of the retained entries.
    pub(super) fn least(&self) -> Option<Lsn> {
        let first = self.first()?.write.version.lsn;
        Some(self.out_of_order.front().map_or(first, |(_, lsn)| first.min(*lsn)))
    }

    pub(super) fn first(&self) -> Option<Entry> {
        (self.len > 0).then(|| self.get(self.start))
    }

    /// The retained entry at this offset.
    pub(super) fn get(&self, offset: u64) -> Entry {
        let mut bytes = vec![0; self.size_at(offset)];
        self.read(offset, &mut bytes);
        decode(self.origin, &bytes)
    }

    /// Appends an entry and returns its offset.
    pub(super) fn push(&mut self, entry: &Entry, overflow: Option<&Overflow>) -> u64 {
        let (offset, lsn) = (self.end(), entry.write.version.lsn);
        if lsn < self.last {
            let smaller = self.out_of_order.partition_point(|(_, earlier)| *earlier < lsn);
            self.out_of_order.truncate(smaller);
            self.out_of_order.push_back((offset, lsn));
        }
        (self.last, self.len) = (self.last.max(lsn), self.len + 1);
        encode(entry, &mut self.memory);
        if let Some(overflow) = overflow
            && self.memory.len() > self.retry_at.max(overflow.entries_max * MEMORY_BYTES_PER_ENTRY)
        {
            let extent = overflow.storage.allocate(self.memory.len() as u64);
            match extent.filter(|extent| extent.write(0, &self.memory)) {
                Some(extent) => {
                    self.extents.push_back((self.memory_start, extent));
                    (self.memory_start, self.memory, self.retry_at) = (self.end(), Vec::new(), 0);
                }
                None => self.retry_at = 2 * self.memory.len(),
            }
        }
        offset
    }

    /// Removes the oldest entry, which must exist.
    pub(super) fn remove_first(&mut self) {
        if self.out_of_order.front().is_some_and(|(offset, _)| *offset == self.start) {
            self.out_of_order.pop_front();
        }
        self.start += self.size_at(self.start) as u64;
        self.len -= 1;
        if self.extents.get(1).map_or(self.memory_start, |(start, _)| *start) <= self.start {
            self.extents.pop_front();
        }
        let unused = self.start.saturating_sub(self.memory_start) as usize;
        if unused > self.memory.len() / 2 {
            (self.memory_start, self.memory) = (self.start, self.memory.split_off(unused));
        }
    }

    fn size_at(&self, offset: u64) -> usize {
        let mut size = [0; 4];
        self.read(offset, &mut size);
        u32::from_le_bytes(size) as usize
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) {
        if let Some(at) = offset.checked_sub(self.memory_start) {
            return buffer.copy_from_slice(&self.memory[at as usize..][..buffer.len()]);
        }
        let after = self.extents.partition_point(|(start, _)| *start <= offset);
        let (start, extent) = &self.extents[after - 1];
        extent.read(offset - start, buffer);
    }
}

fn encode(Entry { table, row, write, replaces }: &Entry, bytes: &mut Vec<u8>) {
    let positions = write.vector.len() + write.vector.included().len();
    let size = HEADER_BYTES + positions * POSITION_BYTES + write.changed.len() * 2;
    bytes.extend((size as u32).to_le_bytes());
    bytes.extend(table.0.to_le_bytes());
    bytes.extend(row.0.to_le_bytes());
    bytes.extend(write.version.commit_time.0.to_le_bytes());
    bytes.extend(write.version.lsn.0.to_le_bytes());
    bytes.push(write.effect as u8);
    bytes.extend([write.settled, write.truncated, *replaces].map(u8::from));
    bytes.extend((positions as u16).to_le_bytes());
    let included =
        write.vector.included().iter().map(|(origin, lsn)| (origin.get() | INCLUDED, *lsn));
    for (origin, lsn) in
        write.vector.iter().map(|(origin, lsn)| (origin.get(), lsn)).chain(included)
    {
        bytes.extend(origin.to_le_bytes());
        bytes.extend(lsn.0.to_le_bytes());
    }
    bytes.extend(write.changed.iter().flat_map(|column| column.to_le_bytes()));
}

fn decode(origin: NodeId, bytes: &[u8]) -> Entry {
    let positions = usize::from(u16::from_le_bytes(field(bytes, 56)));
    let (positions, changed) = bytes[HEADER_BYTES..].split_at(positions * POSITION_BYTES);
    let mut vector = VersionVector::new();
    for position in positions.chunks_exact(POSITION_BYTES) {
        let number = u16::from_le_bytes(field(position, 0));
        let lsn = Lsn(u64::from_le_bytes(field(position, 2)));
        match NodeId::new(number & !INCLUDED) {
            Some(origin) if number & INCLUDED != 0 => vector.include(origin, lsn),
            Some(origin) => drop(vector.advance(origin, lsn)),
            None => {}
        }
    }
    let commit_time = Timestamp(i64::from_le_bytes(field(bytes, 36)));
    let lsn = Lsn(u64::from_le_bytes(field(bytes, 44)));
    let write = KnownWrite {
        version: RowVersion { commit_time, origin, lsn },
        vector,
        effect: EFFECTS[usize::from(bytes[52])],
        changed: changed.chunks_exact(2).map(|bytes| u16::from_le_bytes(field(bytes, 0))).collect(),
        settled: bytes[53] != 0,
        truncated: bytes[54] != 0,
    };
    Entry {
        table: Digest(u128::from_le_bytes(field(bytes, 4))),
        row: Digest(u128::from_le_bytes(field(bytes, 20))),
        write,
        replaces: bytes[55] != 0,
    }
}
