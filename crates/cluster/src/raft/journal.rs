//! A write-ahead journal that makes a batch of log entries durable with one sync, where redb needs two.
//!
//! The file is filled with zeros in advance, so a sync writes no metadata. Each record is written twice, to blocks that
//! hold no earlier record of its *generation*. A torn write therefore cannot damage an acknowledged record, and a
//! damaged last record is not mistaken for a torn write. A record is `length | crc32c | JSON`. The checksum covers the
//! generation, so the records of earlier generations are invalid.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use uuid::Uuid;

use super::machine::Entry;
use super::store;

/// The name of the file.
pub(super) const FILE: &str = "raft.journal";
pub(super) const BLOCK_BYTES: usize = 4096;
/// Room for 255 small batches. It limits the duration of the commit that moves them to redb.
const FILE_BYTES: usize = 512 * BLOCK_BYTES;

/// The generation that is being written.
pub(super) struct Journal {
    file: File,
    generation: Uuid,
    records: usize,
    offset: usize,
}

impl Journal {
    /// Starts a generation with an empty record. The previous generation must no longer be needed.
    pub(super) fn start(path: &Path) -> Result<Self> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        if file.metadata()?.len() < FILE_BYTES as u64 {
            // Sync the directory first, so that a file of full length also has a durable name.
            File::open(path.parent().context("the path has no directory")?)?.sync_all()?;
            // After one large write, the kernel could cache the file in large pages, and write a whole page per sync.
            for offset in (0..FILE_BYTES).step_by(BLOCK_BYTES) {
                file.write_all_at(&[0; BLOCK_BYTES], offset as u64)?;
            }
        }
        let mut journal = Self { file, generation: Uuid::new_v4(), records: 0, offset: 0 };
        journal.append(&[])?;
        Ok(journal)
    }

    pub(super) fn generation(&self) -> Uuid {
        self.generation
    }

    /// Writes a batch durably, and returns its encoded size; `None` if it does not fit.
    pub(super) fn append(&mut self, entries: &[Entry]) -> Result<Option<usize>> {
        let sealed = store::seal(self.generation.as_bytes(), &(self.records, entries))?;
        let mut blocks = [&u32::try_from(sealed.len())?.to_le_bytes()[..], &sealed].concat();
        blocks.resize(blocks.len().next_multiple_of(BLOCK_BYTES), 0);
        blocks.extend_from_within(..);
        if self.offset + blocks.len() > FILE_BYTES {
            return Ok(None);
        }
        self.file.write_all_at(&blocks, self.offset as u64)?;
        self.file.sync_data()?;
        (self.records, self.offset) = (self.records + 1, self.offset + blocks.len());
        Ok(Some(sealed.len()))
    }
}

/// The entries of a generation.
///
/// # Errors
/// The file is missing, truncated or of another generation, or it lacks a record before the last one.
pub(super) fn read(path: &Path, generation: Uuid) -> Result<Vec<Entry>> {
    let bytes = std::fs::read(path)?;
    ensure!(bytes.len() >= FILE_BYTES, "it is truncated");
    let record_at = |offset: usize| {
        let (length, rest) = bytes[offset..].split_first_chunk()?;
        let sealed = rest.get(..u32::from_le_bytes(*length) as usize)?;
        store::verified(generation.as_bytes(), sealed).ok()
    };
    let records = (0..FILE_BYTES).step_by(BLOCK_BYTES).filter_map(record_at);
    let records: BTreeMap<usize, Vec<Entry>> =
        records.map(serde_json::from_slice::<(_, _)>).collect::<Result<_, _>>()?;
    for number in 0..records.len().max(1) {
        ensure!(records.contains_key(&number), "record {number} is missing");
    }
    Ok(records.into_values().flatten().collect())
}
