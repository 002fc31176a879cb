//! Parses the WAL records that logical decoding uses. The constants have the names of PostgreSQL's headers.

use bytes::{Buf as _, Bytes};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;

use super::tuple::HeapTuple;
use crate::pgoutput::streamed;

/// The size of `XLogRecord`, which ends with the checksum.
pub(super) const HEADER_BYTES: usize = 24;

const RM_XLOG_ID: u8 = 0;
const RM_XACT_ID: u8 = 1;
const RM_HEAP2_ID: u8 = 9;
const RM_HEAP_ID: u8 = 10;
const RM_LOGICALMSG_ID: u8 = 21;

const XLH_INSERT_LAST_IN_MULTI: u8 = 1 << 1;
const XLH_INSERT_IS_SPECULATIVE: u8 = 1 << 2;
const XLH_INSERT_CONTAINS_NEW_TUPLE: u8 = 1 << 3;
const XLH_INSERT_ON_TOAST_RELATION: u8 = 1 << 4;

/// The size of a `SharedInvalidationMessage`.
const INVALIDATION_BYTES: usize = 16;

/// A WAL record whose checksum is valid.
pub struct Record {
    /// Where the record starts.
    pub lsn: Lsn,
    /// Where the record ends.
    pub end_lsn: Lsn,
    /// The transaction or subtransaction that wrote the record, or 0.
    pub xid: u32,
    /// The record's meaning for logical decoding.
    pub content: Content,
}

/// The meaning of a record for logical decoding.
pub enum Content {
    /// Row changes, and whether they are the last that use the preceding TOAST chunks.
    Rows(RelationFile, Vec<RowChange>, bool),
    /// An insert of `ON CONFLICT`, which takes effect only if [`Content::Confirm`] follows.
    SpeculativeInsert(RelationFile, RowChange),
    /// The last speculative insert has succeeded.
    Confirm,
    /// The next part of the TOAST value with this ID.
    ToastChunk(u32, Bytes),
    /// A `TRUNCATE`: the OIDs of its tables, and its options as in pgoutput.
    Truncate(Vec<u32>, u8),
    /// The definitions of the relations with these OIDs have changed.
    Invalidations(Vec<u32>),
    /// A message of `pg_logical_emit_message`.
    Message {
        /// The OID of its database.
        database: u32,
        /// Whether the message belongs to a transaction.
        is_transactional: bool,
        /// The message's prefix, in the encoding of the database.
        prefix: Bytes,
        /// The message's content.
        content: Bytes,
    },
    /// A `COMMIT` or `COMMIT PREPARED`.
    Commit(Commit),
    /// The rest of the segment is unused.
    Switch,
    /// Anything else, including the changes of system catalogs.
    Other,
}

/// The storage of a relation within its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelationFile {
    /// The OID of the tablespace.
    pub tablespace: u32,
    /// The filenode number.
    pub filenode: u32,
}

/// An insert, update or delete.
pub struct RowChange {
    /// The tag of the pgoutput message: `I`, `U` or `D`.
    pub tag: u8,
    /// The tuples in the order of that message, each with its tag: `K`, `O` or `N`.
    pub tuples: Vec<(u8, HeapTuple)>,
}

/// A committed transaction.
pub struct Commit {
    /// The transaction's ID, position and time, as logical decoding reports them.
    pub header: streamed::Commit,
    /// The OID of its database.
    pub database: u32,
    /// The IDs of the transaction and of its committed subtransactions, sorted.
    pub xids: Vec<u32>,
    /// Whether the transaction was prepared.
    pub is_prepared: bool,
    /// The ID of its replication origin, and its position there.
    pub origin: Option<(u16, Lsn)>,
}

/// The parts of a record that follow its header.
#[derive(Default)]
struct Body {
    origin: u16,
    /// The relation and the data of block 0.
    file: RelationFile,
    block: Bytes,
    main: Bytes,
}

impl Record {
    /// `None` if the record is invalid.
    pub(super) fn parse(
        mut raw: Bytes,
        lsn: Lsn,
        end_lsn: Lsn,
        major_version: i32,
    ) -> Option<Self> {
        const XLOG_SWITCH: u8 = 0x40;
        const XLOG_XACT_COMMIT: u8 = 0x00;
        const XLOG_XACT_COMMIT_PREPARED: u8 = 0x30;
        const XLOG_XACT_INVALIDATIONS: u8 = 0x60;
        const XLOG_XACT_HAS_INFO: u8 = 0x80;
        const XLOG_HEAP2_MULTI_INSERT: u8 = 0x50;

        let header = take(&mut raw, HEADER_BYTES)?;
        if crc32c::crc32c_append(crc32c::crc32c(&raw), &header[..20]) != u32_at(&header, 20)? {
            return None;
        }
        let (xid, info, body) = (u32_at(&header, 4)?, header[16] & 0xF0, Body::parse(raw)?);
        let content = match (header[17], info & 0x70) {
            (RM_XLOG_ID, _) if info == XLOG_SWITCH => Content::Switch,
            (RM_XACT_ID, XLOG_XACT_COMMIT | XLOG_XACT_COMMIT_PREPARED)
                if info & XLOG_XACT_HAS_INFO != 0 =>
            {
                Content::Commit(body.commit(xid, lsn, end_lsn, major_version)?)
            }
            (RM_XACT_ID, XLOG_XACT_INVALIDATIONS) => body.invalidations()?,
            (RM_HEAP_ID, operation) => body.heap(operation)?,
            (RM_HEAP2_ID, XLOG_HEAP2_MULTI_INSERT) => body.multi_insert()?,
            (RM_LOGICALMSG_ID, _) => body.message()?,
            _ => Content::Other,
        };
        Some(Self { lsn, end_lsn, xid, content })
    }
}

impl Body {
    /// Follows `DecodeXLogRecord`: all headers come first, then the blocks' images and data, then the main data.
    fn parse(mut raw: Bytes) -> Option<Self> {
        const XLR_BLOCK_ID_DATA_SHORT: u8 = 255;
        const XLR_BLOCK_ID_DATA_LONG: u8 = 254;
        const XLR_BLOCK_ID_ORIGIN: u8 = 253;
        const XLR_BLOCK_ID_TOPLEVEL_XID: u8 = 252;
        const BKPBLOCK_HAS_IMAGE: u8 = 0x10;
        const BKPBLOCK_SAME_REL: u8 = 0x80;
        const BKPIMAGE_HAS_HOLE: u8 = 0x01;
        const BKPIMAGE_COMPRESSED: u8 = 0x1C;

        let (mut body, mut first_block) = (Self::default(), 0..0);
        let (mut block_bytes, mut main_bytes) = (0_usize, 0_usize);
        while raw.len() > block_bytes + main_bytes {
            match raw.get_u8() {
                XLR_BLOCK_ID_DATA_SHORT => main_bytes = raw.try_get_u8().ok()?.into(),
                XLR_BLOCK_ID_DATA_LONG => main_bytes = raw.try_get_u32_le().ok()? as usize,
                XLR_BLOCK_ID_ORIGIN => body.origin = raw.try_get_u16_le().ok()?,
                XLR_BLOCK_ID_TOPLEVEL_XID => drop(take(&mut raw, 4)?),
                id => {
                    let flags = raw.try_get_u8().ok()?;
                    let data_bytes = usize::from(raw.try_get_u16_le().ok()?);
                    if flags & BKPBLOCK_HAS_IMAGE != 0 {
                        let mut image = take(&mut raw, 5)?;
                        if image[4] & BKPIMAGE_HAS_HOLE != 0 && image[4] & BKPIMAGE_COMPRESSED != 0
                        {
                            take(&mut raw, 2)?;
                        }
                        block_bytes += usize::from(image.get_u16_le());
                    }
                    let address =
                        take(&mut raw, if flags & BKPBLOCK_SAME_REL == 0 { 16 } else { 4 })?;
                    if id == 0 {
                        let (tablespace, filenode) = (u32_at(&address, 0)?, u32_at(&address, 8)?);
                        body.file = RelationFile { tablespace, filenode };
                        first_block = block_bytes..block_bytes + data_bytes;
                    }
                    block_bytes += data_bytes;
                }
            }
        }
        body.block = take(&mut raw, block_bytes)?.slice(first_block);
        body.main = take(&mut raw, main_bytes)?;
        Some(body)
    }

    /// Follows `ParseCommitRecord`.
    fn commit(
        self,
        mut xid: u32,
        commit_lsn: Lsn,
        end_lsn: Lsn,
        major_version: i32,
    ) -> Option<Commit> {
        const XACT_XINFO_HAS_DBINFO: u32 = 1;
        const XACT_XINFO_HAS_SUBXACTS: u32 = 1 << 1;
        const XACT_XINFO_HAS_RELFILENODES: u32 = 1 << 2;
        const XACT_XINFO_HAS_INVALS: u32 = 1 << 3;
        const XACT_XINFO_HAS_TWOPHASE: u32 = 1 << 4;
        const XACT_XINFO_HAS_ORIGIN: u32 = 1 << 5;
        const XACT_XINFO_HAS_DROPPED_STATS: u32 = 1 << 8;

        let mut data = self.main;
        let (mut time, flags) = (data.try_get_i64_le().ok()?, data.try_get_u32_le().ok()?);
        let has = |flag: u32| flags & flag != 0;
        let database =
            if has(XACT_XINFO_HAS_DBINFO) { take(&mut data, 8)?.get_u32_le() } else { 0 };
        let mut list = |flag: u32, item_bytes: usize| {
            let count = if has(flag) { data.try_get_u32_le().ok()? } else { 0 };
            take(&mut data, count as usize * item_bytes)
        };
        let mut xids = u32s(&list(XACT_XINFO_HAS_SUBXACTS, 4)?);
        list(XACT_XINFO_HAS_RELFILENODES, 12)?;
        list(XACT_XINFO_HAS_DROPPED_STATS, if major_version < 18 { 12 } else { 16 })?;
        list(XACT_XINFO_HAS_INVALS, INVALIDATION_BYTES)?;
        let (is_prepared, mut origin) = (has(XACT_XINFO_HAS_TWOPHASE), None);
        if is_prepared {
            xid = u32_at(&data, 0)?;
        }
        if has(XACT_XINFO_HAS_ORIGIN) {
            let mut last = data.last_chunk::<16>()?.as_slice();
            origin = Some((self.origin, Lsn(last.get_u64_le())));
            time = last.get_i64_le();
        }
        xids.push(xid);
        xids.sort_unstable();
        let header = streamed::Commit { xid, commit_lsn, end_lsn, commit_time: Timestamp(time) };
        Some(Commit { header, database, xids, is_prepared, origin })
    }

    fn invalidations(self) -> Option<Content> {
        const SHAREDINVALRELCACHE_ID: i8 = -2;
        let (messages, _) = self.main.get(4..)?.as_chunks::<INVALIDATION_BYTES>();
        let relations =
            messages.iter().filter(|message| message[0].cast_signed() == SHAREDINVALRELCACHE_ID);
        Some(Content::Invalidations(relations.filter_map(|message| u32_at(message, 8)).collect()))
    }

    /// Parses a heap record. Only the records of logically logged tables contain tuples.
    fn heap(mut self, operation: u8) -> Option<Content> {
        const XLOG_HEAP_INSERT: u8 = 0x00;
        const XLOG_HEAP_DELETE: u8 = 0x10;
        const XLOG_HEAP_UPDATE: u8 = 0x20;
        const XLOG_HEAP_TRUNCATE: u8 = 0x30;
        const XLOG_HEAP_HOT_UPDATE: u8 = 0x40;
        const XLOG_HEAP_CONFIRM: u8 = 0x50;
        const XLH_DELETE_CONTAINS_OLD_TUPLE: u8 = 1 << 1;
        const XLH_UPDATE_CONTAINS_OLD_TUPLE: u8 = 1 << 2;
        const XLH_UPDATE_CONTAINS_NEW_TUPLE: u8 = 1 << 4;

        let (tag, is_old_row_full, has_new_row) = match operation {
            XLOG_HEAP_INSERT => return self.insert(),
            XLOG_HEAP_CONFIRM => return Some(Content::Confirm),
            XLOG_HEAP_TRUNCATE => {
                let options = take(&mut self.main, 12)?[8];
                return Some(Content::Truncate(u32s(&self.main), options));
            }
            XLOG_HEAP_DELETE => {
                let flags = take(&mut self.main, 8)?[7];
                (b'D', flags & XLH_DELETE_CONTAINS_OLD_TUPLE != 0, false)
            }
            XLOG_HEAP_UPDATE | XLOG_HEAP_HOT_UPDATE => {
                let flags = take(&mut self.main, 14)?[7];
                (
                    b'U',
                    flags & XLH_UPDATE_CONTAINS_OLD_TUPLE != 0,
                    flags & XLH_UPDATE_CONTAINS_NEW_TUPLE != 0,
                )
            }
            _ => return Some(Content::Other),
        };
        let mut tuples = Vec::new();
        if !self.main.is_empty() {
            tuples.push((if is_old_row_full { b'O' } else { b'K' }, HeapTuple::parse(self.main)?));
        }
        if has_new_row {
            tuples.push((b'N', HeapTuple::parse(self.block)?));
        }
        Some(match tuples.is_empty() {
            true => Content::Other,
            false => Content::Rows(self.file, vec![RowChange { tag, tuples }], true),
        })
    }

    fn insert(self) -> Option<Content> {
        let flags = *self.main.get(2)?;
        Some(if flags & XLH_INSERT_CONTAINS_NEW_TUPLE == 0 {
            Content::Other
        } else if flags & XLH_INSERT_ON_TOAST_RELATION != 0 {
            let (id, data) = HeapTuple::parse(self.block)?.toast_chunk()?;
            Content::ToastChunk(id, data)
        } else if flags & XLH_INSERT_IS_SPECULATIVE != 0 {
            Content::SpeculativeInsert(self.file, inserted(self.block)?)
        } else {
            Content::Rows(self.file, vec![inserted(self.block)?], true)
        })
    }

    fn multi_insert(mut self) -> Option<Content> {
        let flags = take(&mut self.main, 2)?[0];
        if flags & XLH_INSERT_CONTAINS_NEW_TUPLE == 0 {
            return Some(Content::Other);
        }
        let (mut rows, mut padding) = (Vec::new(), 0);
        for _ in 0..self.main.try_get_u16_le().ok()? {
            take(&mut self.block, padding)?;
            let length = HeapTuple::HEADER_BYTES + usize::from(self.block.try_get_u16_le().ok()?);
            rows.push(inserted(take(&mut self.block, length)?)?);
            padding = length % 2;
        }
        Some(Content::Rows(self.file, rows, flags & XLH_INSERT_LAST_IN_MULTI != 0))
    }

    fn message(mut self) -> Option<Content> {
        let header = take(&mut self.main, 24)?;
        let prefix = take(&mut self.main, (u32_at(&header, 8)? as usize).checked_sub(1)?)?;
        take(&mut self.main, 1)?;
        let (database, is_transactional) = (u32_at(&header, 0)?, header[4] != 0);
        Some(Content::Message { database, is_transactional, prefix, content: self.main })
    }
}

fn inserted(tuple: Bytes) -> Option<RowChange> {
    Some(RowChange { tag: b'I', tuples: vec![(b'N', HeapTuple::parse(tuple)?)] })
}

pub(super) fn take(bytes: &mut Bytes, count: usize) -> Option<Bytes> {
    (count <= bytes.len()).then(|| bytes.split_to(count))
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u32s(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks::<4>().0.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect()
}
