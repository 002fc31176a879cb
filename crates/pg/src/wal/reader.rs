//! Fetches WAL pages through a superuser's session, and assembles and verifies their records.

use bytes::{Buf as _, Bytes};
use synapsedb_core::lsn::Lsn;

use super::record::{Content, HEADER_BYTES, Record};
use crate::client::Client;
use crate::error::{Error, Result};

/// The alignment and the maximum size of one read. No segment is smaller.
const CHUNK_BYTES: u64 = 1 << 20;
const XLP_LONG_HEADER: u16 = 0x2;
const XLP_FIRST_IS_OVERWRITE_CONTRECORD: u16 = 0x8;

/// A position in the WAL that was flushed when the reader was opened.
pub struct Reader<'a> {
    client: &'a Client,
    segment_bytes: u64,
    page_bytes: u64,
    major_version: i32,
    position: u64,
    end: u64,
    /// The bytes from `position` on that were read ahead.
    chunk: Bytes,
}

impl<'a> Reader<'a> {
    /// Reads from `start`, where a record must start or end.
    ///
    /// # Errors
    /// The server cannot be queried, or has an unknown WAL format.
    pub async fn open(client: &'a Client, start: Lsn) -> Result<Self> {
        let row = client.query_one(include_str!("sql/layout.sql"), &[]).await?;
        let [segment_bytes, page_bytes, end] =
            [0_usize, 1, 2].map(|column| row.get::<_, i64>(column).cast_unsigned());
        let (alignment, major_version): (i32, i32) = (row.get(3), row.get(4));
        if alignment != 8 || !(15..=18).contains(&major_version) {
            return Err(Error::protocol("the WAL format of this server is not supported"));
        }
        let (position, chunk) = (start.0, Bytes::new());
        Ok(Self { client, segment_bytes, page_bytes, major_version, position, end, chunk })
    }

    /// The next record; `None` at the end.
    ///
    /// # Errors
    /// The server cannot read the WAL, or the record is invalid.
    pub async fn next_record(&mut self) -> Result<Option<Record>> {
        let Some((lsn, raw)) = self.assemble().await? else { return Ok(None) };
        self.skip_to(self.position.next_multiple_of(8));
        let record = Record::parse(raw, lsn, Lsn(self.position), self.major_version);
        let record = record.ok_or_else(|| invalid(lsn.0))?;
        if matches!(record.content, Content::Switch) {
            self.skip_to(self.position.next_multiple_of(self.segment_bytes));
        }
        Ok(Some(record))
    }

    /// The position and the bytes of the next record, without page headers.
    async fn assemble(&mut self) -> Result<Option<(Lsn, Bytes)>> {
        let (mut raw, mut start, mut length) = (Vec::<u8>::new(), 0, 0);
        while self.position < self.end {
            if self.chunk.is_empty() {
                self.fetch().await?;
            }
            let offset = self.position % self.page_bytes;
            let mut page = &self.chunk[..(self.page_bytes - offset) as usize];
            if offset == 0 {
                let (flags, address) = ((&page[2..]).get_u16_le(), (&page[8..]).get_u64_le());
                if address != self.position {
                    return Err(invalid(self.position));
                }
                if flags & XLP_FIRST_IS_OVERWRITE_CONTRECORD != 0 {
                    // The server crashed before it had written the rest of the record.
                    raw.clear();
                }
                self.skip_to(self.position + if flags & XLP_LONG_HEADER == 0 { 24 } else { 40 });
                continue;
            }
            if raw.is_empty() {
                start = self.position;
                length = page.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes)) as usize;
                if length < HEADER_BYTES {
                    return Err(invalid(start));
                }
            }
            page = &page[..page.len().min(length - raw.len())];
            raw.extend_from_slice(page);
            let next = self.position + page.len() as u64;
            self.skip_to(next);
            if raw.len() == length && next <= self.end {
                return Ok(Some((Lsn(start), raw.into())));
            }
        }
        Ok(None)
    }

    async fn fetch(&mut self) -> Result<()> {
        let offset = (self.position % self.segment_bytes).cast_signed();
        let length = (CHUNK_BYTES - self.position % CHUNK_BYTES).cast_signed();
        let (sql, lsn) = (include_str!("sql/read.sql"), Lsn(self.position).to_string());
        let row = self.client.query_one_again(sql, &[&lsn, &offset, &length]).await?;
        self.chunk = row.get::<_, Vec<u8>>(0).into();
        if self.chunk.len() == length as usize { Ok(()) } else { Err(invalid(self.position)) }
    }

    fn skip_to(&mut self, position: u64) {
        let count = self.chunk.len().min((position - self.position) as usize);
        self.chunk.advance(count);
        self.position = position;
    }
}

fn invalid(position: u64) -> Error {
    Error::protocol(format!("invalid WAL record at {}", Lsn(position)))
}
