//! Stores and reads the rows of the shards that the copied node lacks: their initial state in parts of the backup, and
//! their changes in the WAL.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use synapsedb_core::lsn::Lsn;
use synapsedb_replication::wal_entries::WalEntries;
use synapsedb_replication::wal_scanner::WalScanner;
use tokio::sync::mpsc;

use super::parts::{self, WriterInput};
use super::record::{BASE, Content, Record};
use super::store::Store;
use super::wal::{self, Piece};

/// Sends the initial entries, each with the OID of its database.
pub type Export =
    Arc<dyn Fn(mpsc::Sender<(u32, String)>) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// See [`WalEntries`]. The entries of the backup itself have position zero, and name their commit as `position`.
pub struct Entries {
    /// The position, the OID of the database and the text of each entry.
    pub found: Vec<(Lsn, u32, Vec<u8>)>,
    /// The position of an entry, and that of its commit.
    pub committed: Vec<(Lsn, Lsn)>,
}

pub(super) async fn write(export: &Export, feed: &mpsc::Sender<WriterInput>) -> Result<()> {
    let (sender, mut entries) = mpsc::channel::<(u32, String)>(1);
    let forward = async move {
        let mut current = None;
        while let Some((database, entry)) = entries.recv().await {
            if current.replace(database) != Some(database) {
                feed.send(WriterInput::Begin(Content::Rows(database))).await.ok()?;
            }
            feed.send(WriterInput::Bytes((entry + "\n").into())).await.ok()?;
        }
        Some(())
    };
    match tokio::join!(export(sender), forward) {
        (exported, Some(())) => exported.context("could not copy the shards of other nodes"),
        // The writer reports why it has stopped.
        (_, None) => Ok(()),
    }
}

/// The entries of each object of a backup and of its WAL.
pub fn read<'a>(
    store: &'a Store,
    record: &'a Record,
    pieces: &'a [Piece],
) -> BoxStream<'a, Result<Entries>> {
    let initial =
        futures_util::stream::iter(record.copy.parts.clone()).filter_map(move |part| async move {
            let Content::Rows(database) = part.content else { return None };
            let folder = store.below(BASE).below(&record.id);
            let entries = parts::read(&folder, &part, move |from| {
                let found = std::io::read_to_string(from)?
                    .lines()
                    .map(|line| (Lsn::ZERO, database, line.into()))
                    .collect();
                Ok(Entries { found, committed: Vec::new() })
            });
            Some(entries.await)
        });
    let mut scanner = WalScanner::at_backup(record.copy.start_lsn, record.copy.segment_bytes);
    scanner.entries = Some(WalEntries::new(record.postgres_version / 10_000));
    let changes = wal::fetch(store, pieces).and_then(move |(piece, bytes)| {
        std::future::ready(scanner.feed(piece.start, &bytes).map(|()| {
            let WalEntries { found, committed, .. } = scanner.entries.get_or_insert_default();
            Entries { found: std::mem::take(found), committed: std::mem::take(committed) }
        }))
    });
    initial.chain(changes).boxed()
}
