//! Validates streamed WAL, and finds the records that matter to a restore or to synchronous commit.
//!
//! The layout is that of `xlog_internal.h` and `xlogrecord.h` in PostgreSQL 15 to 18, with the default block size.

use anyhow::{Result, ensure};
use synapsedb_core::database::commits::{CommitRecord, LatestWriters};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;

use crate::wal_entries::WalEntries;

pub(crate) const PAGE: u64 = 8192;
const ALIGNMENT: u64 = 8;
const SHORT_PAGE_HEADER: u64 = 24;
const LONG_PAGE_HEADER: u64 = 40;
const FIRST_IS_CONTRECORD: u16 = 0x01;
const FIRST_IS_OVERWRITE_CONTRECORD: u16 = 0x08;
const RECORD_HEADER: usize = 24;
const CRC_OFFSET: usize = 20;
/// The length of a record's prefix that is buffered. It exceeds the longest `CREATE TABLESPACE` record.
const BUFFERED: usize = 2048;

// Record types: the resource manager, and the high bits of `xl_info`.
const SWITCH: (u8, u8) = (0, 0x40);
const BACKUP_END: (u8, u8) = (0, 0x50);
const CREATE_TABLESPACE: (u8, u8) = (5, 0x00);
const LOGICAL_MESSAGE: (u8, u8) = (21, 0x00);
const TRANSACTION_MANAGER: u8 = 1;
const TRANSACTION_OPERATION: u8 = 0x70;
/// Commit and abort, also of prepared transactions. Recovery to a time can stop only at these records.
const TRANSACTION_ENDS: [u8; 4] = [0x00, 0x20, 0x30, 0x40];

/// A summary of the WAL that has been scanned.
#[derive(Debug, Default)]
pub struct WalSummary {
    /// The latest time at which a transaction ended. Recovery reaches any earlier target time.
    pub last_commit: Option<Timestamp>,
    /// `last_commit` at the end of the base backup. Recovery cannot stop at an earlier time.
    pub consistent_at: Option<Timestamp>,
    /// The bytes to overwrite so that every `CREATE TABLESPACE` creates an in-place tablespace. PostgreSQL has no
    /// tablespace mapping for WAL replay, and would write into the directory of the source server.
    pub tablespace_patches: Vec<(Lsn, u8)>,
}

/// A parser that accepts WAL in chunks of any size.
#[derive(Default)]
pub struct WalScanner {
    /// A summary of the WAL scanned so far.
    pub summary: WalSummary,
    /// The commit records so far, if they are collected.
    pub(crate) commits: Option<Vec<CommitRecord>>,
    /// The archived rows of other nodes, if they are collected.
    pub entries: Option<WalEntries>,
    writers: LatestWriters,
    segment_bytes: u64,
    backup_start: Option<Lsn>,
    /// The next byte to parse.
    position: u64,
    page_header: Vec<u8>,
    /// The prefix of the current record, and the position and length of each fragment of that prefix.
    record: Vec<u8>,
    fragments: Vec<(u64, usize)>,
    /// The number of bytes of the current record that have been parsed, and the CRC of those after its header.
    parsed: usize,
    crc: u32,
}

impl WalScanner {
    /// Starts at the redo position of a base backup.
    pub fn at_backup(start: Lsn, segment_bytes: u64) -> Self {
        Self { segment_bytes, backup_start: Some(start), position: start.0, ..Self::default() }
    }

    /// Starts at the first record that begins on a page at or after `from`.
    pub fn after(from: Lsn, segment_bytes: u64) -> Self {
        Self { segment_bytes, position: from.0.next_multiple_of(PAGE), ..Self::default() }
    }

    /// Parses the WAL at `start`, which may overlap the previous chunk.
    pub fn feed(&mut self, start: Lsn, bytes: &[u8]) -> Result<()> {
        ensure!(
            start.0 <= self.position,
            "the WAL from {} to {start} is missing",
            Lsn(self.position)
        );
        while self.position - start.0 < bytes.len() as u64 {
            let rest = &bytes[(self.position - start.0) as usize..];
            let offset = self.position % PAGE;
            let is_first_page = self.position % self.segment_bytes < PAGE;
            let header = if is_first_page { LONG_PAGE_HEADER } else { SHORT_PAGE_HEADER };
            if offset < header {
                let length = rest.len().min((header - offset) as usize);
                self.page_header.extend_from_slice(&rest[..length]);
                self.position += length as u64;
                if self.position % PAGE == header {
                    self.start_page()?;
                }
            } else {
                self.continue_record(&rest[..rest.len().min((PAGE - offset) as usize)])?;
            }
        }
        Ok(())
    }

    fn start_page(&mut self) -> Result<()> {
        let header = std::mem::take(&mut self.page_header);
        let page = self.position - self.position % PAGE;
        let flags = u16::from_ne_bytes(field(&header, 2));
        let address = u64::from_ne_bytes(field(&header, 8));
        let remaining = u64::from(u32::from_ne_bytes(field(&header, 16)));
        if address == 0 && self.backup_start.is_none() {
            // The scan started in the padding after a segment switch.
            self.position = page + PAGE;
            return Ok(());
        }
        ensure!(address == page, "invalid WAL page header at {}", Lsn(page));
        if flags & FIRST_IS_OVERWRITE_CONTRECORD != 0 {
            // The server crashed before it had written the rest of the record.
            self.clear_record();
        } else if flags & FIRST_IS_CONTRECORD != 0 && self.parsed == 0 {
            self.position =
                (self.position + remaining).next_multiple_of(ALIGNMENT).min(page + PAGE);
        }
        Ok(())
    }

    fn continue_record(&mut self, bytes: &[u8]) -> Result<()> {
        let in_header = self.parsed < RECORD_HEADER;
        let end = if in_header { RECORD_HEADER } else { self.record_length() };
        let bytes = &bytes[..bytes.len().min(end - self.parsed)];
        if !in_header {
            self.crc = crc32c::crc32c_append(self.crc, bytes);
        }
        let is_needed_whole = self.entries.is_some()
            && self
                .record
                .get(17)
                .is_some_and(|manager| [TRANSACTION_MANAGER, LOGICAL_MESSAGE.0].contains(manager));
        let buffered = if is_needed_whole {
            bytes.len()
        } else {
            bytes.len().min(BUFFERED - self.record.len())
        };
        if buffered > 0 {
            self.record.extend_from_slice(&bytes[..buffered]);
            self.fragments.push((self.position, buffered));
        }
        self.parsed += bytes.len();
        self.position += bytes.len() as u64;
        if self.parsed >= RECORD_HEADER.max(self.record_length()) {
            self.finish_record()?;
        }
        Ok(())
    }

    fn record_length(&self) -> usize {
        u32::from_ne_bytes(field(&self.record, 0)) as usize
    }

    fn finish_record(&mut self) -> Result<()> {
        let crc = crc32c::crc32c_append(self.crc, &self.record[..CRC_OFFSET]);
        ensure!(
            crc == u32::from_ne_bytes(field(&self.record, CRC_OFFSET)),
            "incorrect checksum in the WAL record at {}",
            Lsn(self.fragments[0].0)
        );
        self.position = self.position.next_multiple_of(ALIGNMENT);
        let xid = u32::from_ne_bytes(field(&self.record, 4));
        if xid != 0
            && self.commits.is_some()
            && let Some(database) = self.written_database()
        {
            self.writers.record(database, xid);
        }
        match (self.record[17], self.record[16] & 0xF0) {
            SWITCH => self.position = self.position.next_multiple_of(self.segment_bytes),
            BACKUP_END => {
                let start = Lsn(u64::from_ne_bytes(field(&self.record, self.main_data())));
                if self.backup_start == Some(start) {
                    self.summary.consistent_at = self.summary.last_commit;
                }
            }
            CREATE_TABLESPACE => self.clear_tablespace_location()?,
            (TRANSACTION_MANAGER, info)
                if TRANSACTION_ENDS.contains(&(info & TRANSACTION_OPERATION)) =>
            {
                let time = Timestamp(i64::from_ne_bytes(field(&self.record, self.main_data())));
                self.summary.last_commit = self.summary.last_commit.max(Some(time));
                self.collect_commit(info);
                let start = self.main_data();
                if let Some(entries) = &mut self.entries {
                    entries.end_transaction(
                        Lsn(self.fragments[0].0),
                        xid,
                        info,
                        &self.record[start..],
                    )?;
                }
            }
            LOGICAL_MESSAGE => {
                let start = self.main_data();
                if let Some(entries) = &mut self.entries {
                    entries.add_message(Lsn(self.fragments[0].0), xid, &self.record[start..]);
                }
            }
            _ => {}
        }
        self.clear_record();
        Ok(())
    }

    /// With `wal_level = logical`, the time of a commit is followed by flags and by the OID of the database.
    fn collect_commit(&mut self, info: u8) {
        const COMMIT: u8 = 0x00;
        const COMMIT_PREPARED: u8 = 0x30;
        let word = |offset| u32::from_ne_bytes(field(&self.record, offset));
        let xid = match info & TRANSACTION_OPERATION {
            COMMIT => Some(word(4)),
            COMMIT_PREPARED => None,
            _ => return,
        };
        let database = word(self.main_data() + 12);
        let commit = CommitRecord {
            database,
            xid,
            lsn: Lsn(self.fragments[0].0),
            is_maintenance: xid.is_some_and(|xid| !self.writers.may_have_written(database, xid)),
        };
        if let Some(commits) = &mut self.commits {
            commits.push(commit);
        }
    }

    /// The database in which the record emits a message, or changes a sequence or rows other than statistics.
    fn written_database(&self) -> Option<u32> {
        const HEAP: u8 = 10;
        const SEQUENCE: u8 = 15;
        const MULTI_INSERT: (u8, u8) = (9, 0x50);
        // This record has no block, and accompanies an update of `pg_class`.
        const TRUNCATE: u8 = 0x30;
        const INPLACE: u8 = 0x70;
        const HAS_IMAGE: u8 = 0x10;
        const HAS_HOLE: u8 = 0x01;
        const IS_COMPRESSED: u8 = 0x1C;
        /// The initial filenodes of `pg_statistic`, `pg_statistic_ext_data` and their TOAST tables.
        const STATISTICS: [u32; 4] = [2619, 2840, 3429, 3430];

        let word = |offset| u32::from_ne_bytes(field(&self.record, offset));
        match (self.record[17], self.record[16] & 0x70) {
            LOGICAL_MESSAGE => return Some(word(self.main_data())),
            (HEAP, operation) if operation != TRUNCATE && operation != INPLACE => {}
            (SEQUENCE, _) | MULTI_INSERT => {}
            _ => return None,
        }
        // The headers of the first block and its image precede the tablespace, the database and the filenode.
        let [_, flags, .., image] = field::<9>(&self.record, RECORD_HEADER);
        let mut offset = RECORD_HEADER + 4;
        if flags & HAS_IMAGE != 0 {
            offset += if image & HAS_HOLE != 0 && image & IS_COMPRESSED != 0 { 7 } else { 5 };
        }
        (!STATISTICS.contains(&word(offset + 8))).then(|| word(offset + 4))
    }

    /// The offset of the main data in a record without block references.
    fn main_data(&self) -> usize {
        const TOPLEVEL_XID: u8 = 252;
        const ORIGIN: u8 = 253;
        const DATA_LONG: u8 = 254;
        let mut offset = RECORD_HEADER;
        loop {
            match self.record.get(offset).copied() {
                Some(TOPLEVEL_XID) => offset += 5,
                Some(ORIGIN) => offset += 3,
                Some(DATA_LONG) => return offset + 5,
                _ => return offset + 2,
            }
        }
    }

    /// The main data is an OID followed by the location as a C string.
    fn clear_tablespace_location(&mut self) -> Result<()> {
        let location = self.main_data() + size_of::<u32>();
        ensure!(
            self.parsed <= BUFFERED && location < self.parsed,
            "invalid CREATE TABLESPACE record at {}",
            Lsn(self.fragments[0].0)
        );
        let mut record = self.record.clone();
        record[location] = 0;
        set_checksum(&mut record);
        let positions = self.fragments.iter().flat_map(|(start, length)| (*start..).take(*length));
        for (position, (new, old)) in positions.zip(record.iter().zip(&self.record)) {
            if new != old {
                self.summary.tablespace_patches.push((Lsn(position), *new));
            }
        }
        Ok(())
    }

    fn clear_record(&mut self) {
        self.record.clear();
        self.fragments.clear();
        (self.parsed, self.crc) = (0, 0);
    }
}

fn set_checksum(record: &mut [u8]) {
    let crc =
        crc32c::crc32c_append(crc32c::crc32c(&record[RECORD_HEADER..]), &record[..CRC_OFFSET]);
    record[CRC_OFFSET..RECORD_HEADER].copy_from_slice(&crc.to_ne_bytes());
}

/// The bytes at an offset, or zeros if the slice ends before them.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).copied().unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SEGMENT: u64 = 1 << 20;
    const START: Lsn = Lsn(SEGMENT + PAGE);

    fn append(wal: &mut Vec<u8>, (manager, info): (u8, u8), data: &[u8]) {
        let mut record =
            [&[0; RECORD_HEADER][..], &[254], &(data.len() as u32).to_ne_bytes(), data].concat();
        let length = record.len() as u32;
        record[..4].copy_from_slice(&length.to_ne_bytes());
        (record[16], record[17]) = (info, manager);
        set_checksum(&mut record);
        for (written, byte) in (0..).zip(record) {
            let position = START.0 + wal.len() as u64;
            if position.is_multiple_of(PAGE) {
                let (flags, remaining) =
                    (u16::from(written > 0).to_ne_bytes(), (length - written).to_ne_bytes());
                wal.extend(
                    [&[0; 2][..], &flags, &[0; 4], &position.to_ne_bytes(), &remaining, &[0; 4]]
                        .concat(),
                );
            }
            wal.push(byte);
        }
        wal.resize(wal.len().next_multiple_of(8), 0);
    }

    fn scan(mut scanner: WalScanner, wal: &[u8]) -> Result<WalSummary> {
        for (number, chunk) in (0..).zip(wal.chunks(7)) {
            scanner.feed(Lsn(START.0 + number * 7), chunk)?;
        }
        Ok(scanner.summary)
    }

    #[test]
    fn records_are_parsed_and_patched_across_page_boundaries() {
        for filler in (8060..8160).step_by(8) {
            let build = |tablespace: &[u8]| {
                let mut wal = Vec::new();
                append(&mut wal, (10, 0), &vec![7; filler]);
                append(&mut wal, CREATE_TABLESPACE, tablespace);
                append(&mut wal, (10, 0), &[7; 20_000]);
                append(&mut wal, (TRANSACTION_MANAGER, 0x80), &42_i64.to_ne_bytes());
                wal
            };
            let mut wal = build(b"oid_/mnt/fast\0");
            let tail = scan(WalScanner::after(Lsn(START.0 + 9000), SEGMENT), &wal).unwrap();
            assert_eq!(tail.last_commit, Some(Timestamp(42)));
            for (lsn, byte) in
                scan(WalScanner::at_backup(START, SEGMENT), &wal).unwrap().tablespace_patches
            {
                wal[(lsn.0 - START.0) as usize] = byte;
            }
            assert!(wal == build(b"oid_\0mnt/fast\0"));
            wal[12_000] ^= 1;
            assert!(scan(WalScanner::at_backup(START, SEGMENT), &wal).is_err());
        }
    }

    #[test]
    fn a_record_that_a_crash_left_incomplete_is_skipped() {
        let mut wal = Vec::new();
        append(&mut wal, (10, 0), &[7; 9000]);
        wal.truncate(8192);
        append(&mut wal, (TRANSACTION_MANAGER, 0), &42_i64.to_ne_bytes());
        wal[8194..8196].copy_from_slice(&FIRST_IS_OVERWRITE_CONTRECORD.to_ne_bytes());
        assert_eq!(
            scan(WalScanner::at_backup(START, SEGMENT), &wal).unwrap().last_commit,
            Some(Timestamp(42))
        );
    }
}
