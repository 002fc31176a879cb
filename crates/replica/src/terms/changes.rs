//! Reads spooled transactions message by message, without holding a whole transaction in memory.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_core::change::Relation;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_spool::{Header, Reader, Spool};

/// After this many bytes the reader lets other tasks run.
const YIELD_BYTES: usize = 32 << 10;

/// A position in the complete transactions of a spool.
pub struct ChangeReader {
    reader: Reader,
    messages: std::vec::IntoIter<Bytes>,
    /// Whether the current transaction has further frames.
    continues: bool,
    relations: HashMap<u32, RelationMessage>,
    bytes: usize,
}

/// A relation message, decoded when it is first needed.
struct RelationMessage {
    raw: Bytes,
    decoded: Option<Arc<Relation>>,
}

impl ChangeReader {
    /// Reads the transactions after `lsn`, as far as the spool still has them.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub fn after(spool: &Spool, lsn: Lsn) -> Result<Self> {
        let reader = spool.reader_after(lsn.max(spool.first_available()))?;
        let (messages, relations) = (Vec::new().into_iter(), HashMap::new());
        Ok(Self { reader, messages, continues: false, relations, bytes: 0 })
    }

    /// Reads the transaction at `lsn`.
    ///
    /// # Errors
    /// The spool cannot be read or does not have the transaction.
    pub async fn at(spool: &Spool, lsn: Lsn) -> Result<(Self, Header)> {
        let mut reader = Self::after(spool, Lsn(lsn.0.saturating_sub(1)))?;
        let header = reader.next_transaction().await?.filter(|header| header.commit_lsn == lsn);
        let origin = spool.id().origin;
        let missing = || format!("the spool of node {origin} does not have transaction {lsn}");
        Ok((reader, header.with_context(missing)?))
    }

    /// Moves to the next transaction; `None` at the end of the spool.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn next_transaction(&mut self) -> Result<Option<Header>> {
        while self.continues {
            self.read_frame().await?;
        }
        self.read_frame().await
    }

    /// The next message of the current transaction that does not describe a relation.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn next_message(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.messages.next() {
                Some(raw) if raw.first() == Some(&b'R') => self.describe(&raw)?,
                Some(raw) => return Ok(Some(raw)),
                None if self.continues => drop(self.read_frame().await?),
                None => return Ok(None),
            }
        }
    }

    /// The relation with this OID at the origin.
    ///
    /// # Errors
    /// The current transaction has not described it.
    pub fn relation(&mut self, id: u32) -> Result<Arc<Relation>> {
        let unknown = || format!("the spool contains a change of unknown relation {id}");
        let described = self.relations.get_mut(&id).with_context(unknown)?;
        if described.decoded.is_none()
            && let Message::Relation(relation) = pgoutput::decode(&described.raw)?
        {
            described.decoded = Some(Arc::new(relation));
        }
        described.decoded.clone().with_context(unknown)
    }

    fn describe(&mut self, raw: &[u8]) -> Result<()> {
        let id = raw.get(1..).and_then(<[u8]>::first_chunk).context("truncated relation")?;
        let id = u32::from_be_bytes(*id);
        if self.relations.get(&id).is_none_or(|known| known.raw != raw) {
            let raw = Bytes::copy_from_slice(raw);
            self.relations.insert(id, RelationMessage { raw, decoded: None });
        }
        Ok(())
    }

    async fn read_frame(&mut self) -> Result<Option<Header>> {
        if self.bytes >= YIELD_BYTES {
            self.bytes = 0;
            tokio::task::yield_now().await;
        }
        let Some(frame) = self.reader.try_next()? else {
            anyhow::ensure!(!self.continues, "the spool ends within a transaction");
            self.messages = Vec::new().into_iter();
            return Ok(None);
        };
        self.bytes += frame.raw.len();
        self.continues = !frame.is_last();
        self.messages = frame.messages().collect::<Vec<_>>().into_iter();
        Ok(frame.header())
    }
}
