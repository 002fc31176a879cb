//! Extracts the entries of `shard_archive.sql` from WAL records, and finds the commits that make them valid.
//!
//! The layouts are those of `message.h` and `xact.h` in PostgreSQL 15 to 18.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use bytes::Buf as _;
use synapsedb_core::lsn::Lsn;

const PREFIX: &[u8] = b"synapsedb.rows\0";
/// The offset of the prefix in `xl_logical_message`.
const PREFIX_OFFSET: usize = 8 + 2 * size_of::<usize>();
/// The operations `XLOG_XACT_COMMIT` and `XLOG_XACT_COMMIT_PREPARED`.
const COMMITS: [u8; 2] = [0x00, 0x30];
const HAS_INFO: u8 = 0x80;
const HAS_DATABASE: u32 = 1;
const HAS_SUBTRANSACTIONS: u32 = 1 << 1;
const HAS_FILES: u32 = 1 << 2;
const HAS_INVALIDATIONS: u32 = 1 << 3;
const IS_PREPARED: u32 = 1 << 4;
const HAS_STATISTICS: u32 = 1 << 8;

/// The entries and commits found since the caller last cleared them.
#[derive(Default)]
pub struct WalEntries {
    /// The position, the OID of the database and the text of each entry.
    pub found: Vec<(Lsn, u32, Vec<u8>)>,
    /// The position of an entry, and that of its commit.
    pub committed: Vec<(Lsn, Lsn)>,
    /// The entries of the open transactions and subtransactions.
    pending: HashMap<u32, Vec<Lsn>>,
    statistics_bytes: usize,
}

impl WalEntries {
    /// Creates an empty collection for the WAL of this PostgreSQL major version.
    pub fn new(major: u32) -> Self {
        Self { statistics_bytes: if major < 18 { 12 } else { 16 }, ..Self::default() }
    }

    pub(crate) fn add_message(&mut self, lsn: Lsn, xid: u32, mut data: &[u8]) {
        if let Some(text) =
            data.get(PREFIX_OFFSET..).and_then(|payload| payload.strip_prefix(PREFIX))
        {
            self.found.push((lsn, data.get_u32_ne(), text.to_vec()));
            self.pending.entry(xid).or_default().push(lsn);
        }
    }

    pub(crate) fn end_transaction(
        &mut self,
        lsn: Lsn,
        xid: u32,
        info: u8,
        data: &[u8],
    ) -> Result<()> {
        let xids = if info & HAS_INFO == 0 { Some(vec![xid]) } else { self.ended(xid, data) };
        for xid in xids.with_context(|| format!("invalid transaction record at {lsn}"))? {
            let entries =
                self.pending.remove(&xid).filter(|_| COMMITS.contains(&(info & !HAS_INFO)));
            self.committed.extend(entries.into_iter().flatten().map(|entry| (entry, lsn)));
        }
        Ok(())
    }

    /// The transaction and the subtransactions of a commit or abort record.
    fn ended(&self, xid: u32, data: &[u8]) -> Option<Vec<u32>> {
        let mut rest = data.get(8..)?;
        let flags = rest.try_get_u32_ne().ok()?;
        rest.split_off(..if flags & HAS_DATABASE == 0 { 0 } else { 8 })?;
        let mut array = |flag: u32, bytes: usize| {
            let count = if flags & flag == 0 { 0 } else { rest.try_get_u32_ne().ok()? };
            rest.split_off(..count as usize * bytes)
        };
        let subtransactions =
            array(HAS_SUBTRANSACTIONS, 4)?.chunks(4).map(|mut xid| xid.get_u32_ne());
        array(HAS_FILES, 12)?;
        array(HAS_STATISTICS, self.statistics_bytes)?;
        array(HAS_INVALIDATIONS, 16)?;
        let xid = if flags & IS_PREPARED == 0 { xid } else { rest.try_get_u32_ne().ok()? };
        Some(subtransactions.chain([xid]).collect())
    }
}
