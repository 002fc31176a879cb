//! Reads the spool ahead of the apply worker, and queues the keys of the changed rows.

use anyhow::Result;
use synapsedb_core::change::OldTuple;
use synapsedb_core::prefetch::{ApplyPosition, FramePosition, Window};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::{RecentWrites, relation_id};
use synapsedb_spool::{Frame, Piece, Reader};

use super::batch::{Queue, enqueue};
use super::tables::TableCache;
use crate::source::Source;

/// No further frame is read while this many batches wait.
const BATCHES_MAX: usize = 128;

/// A reader that stays within a [`Window`] of the apply worker.
pub(super) struct Lookahead<'a> {
    recent: &'a RecentWrites,
    source: &'a Source,
    reader: Reader,
    /// The frame that was read last.
    position: FramePosition,
    window: Window,
    tables: TableCache,
}

impl<'a> Lookahead<'a> {
    /// Starts at the first transaction that has not been applied.
    pub(super) async fn start(recent: &'a RecentWrites, source: &'a Source) -> Result<Self> {
        let client = recent.node.shared_sql().await?;
        let buffers = client.query_one(include_str!("sql/shared_buffers.sql"), &[]).await?;
        let window = Window::new(usize::try_from(buffers.get::<_, i64>(0))?);
        let applied = recent.node.applied.visible().get(source.origin);
        let (reader, tables) = (source.spool.reader_after(applied)?, TableCache::default());
        Ok(Self { recent, source, reader, position: (applied, 0), window, tables })
    }

    /// Removes the batches that apply has overtaken, and queues the keys of the available frames.
    pub(super) async fn fill(&mut self, queue: &mut Queue) -> Result<()> {
        let (applied, origin) = (&self.recent.node.applied, self.source.origin);
        let committed = applied.with_visible(|visible| visible.get(origin));
        let apply = ApplyPosition { committed, read: applied.partial(origin) };
        queue.retain(|batch| !apply.has_applied(batch.frame));
        while self.window.advance(apply) && queue.len() < BATCHES_MAX {
            let Some(piece) = self.reader.try_next_piece()? else { break };
            self.position.1 += 1;
            match piece {
                Piece::Frame(frame) => self.read(&frame, apply, queue).await?,
                Piece::Large(_) => self.window.push(self.position, 1),
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn read(&mut self, frame: &Frame, apply: ApplyPosition, queue: &mut Queue) -> Result<()> {
        if let Some(lsn) = frame.commit_lsn() {
            self.position = (lsn, 0);
        }
        let (is_applied, mut is_barrier, mut keys) = (apply.has_applied(self.position), false, 0);
        for raw in frame.messages() {
            match raw.first() {
                Some(b'R') => self.tables.define(&raw),
                _ if is_applied || is_barrier => {}
                Some(b'I' | b'U' | b'D') => keys += self.change(&raw, queue).await?,
                Some(b'T') => is_barrier = true,
                Some(b'M') => is_barrier = is_ddl(&raw),
                _ => {}
            }
        }
        match is_barrier {
            true => self.window.push_barrier(self.position),
            false => self.window.push(self.position, keys),
        }
        Ok(())
    }

    /// Queues the old row's key and the new row's keys, and returns the change's weight in the window.
    async fn change(&mut self, raw: &[u8], queue: &mut Queue) -> Result<usize> {
        let lookups = self.tables.lookups(self.recent, relation_id(raw)).await?;
        let Some(first) = lookups.first() else { return Ok(1) };
        let Message::Change(change) = pgoutput::decode(raw)? else { return Ok(1) };
        let (old, new) = change.rows();
        if let Some(OldTuple::Key(old) | OldTuple::Full(old)) = old
            && new.is_none_or(|new| first.columns.iter().any(|&at| old.get(at) != new.get(at)))
        {
            enqueue(queue, first, old, self.position);
        }
        let Some(new) = new else { return Ok(1) };
        lookups.iter().for_each(|lookup| enqueue(queue, lookup, new, self.position));
        Ok(lookups.len())
    }
}

fn is_ddl(raw: &[u8]) -> bool {
    matches!(
        pgoutput::decode(raw),
        Ok(Message::LogicalMessage { prefix: synapsedb_ddl::PREFIX, .. })
    )
}
