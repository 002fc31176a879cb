//! Archives the local server's WAL continuously while this node is the source of the newest backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::base_backup::{self, Wal};
use synapsedb_pg::{Config as PgConfig, client, replication};
use synapsedb_replication::removal;
use tokio::time::{Instant, sleep_until, timeout};

use super::context::{BackupContext, written};
use super::store::Store;
use super::{orphan_periods, slot, spool_archive, wal};

/// The maximum size of an archived WAL object.
const PIECE_BYTES: usize = 16 << 20;
/// The interval between status updates to the server, which disconnects after `wal_sender_timeout`.
const ALIVE_EVERY: Duration = Duration::from_secs(10);
/// The delay after a failure of the server or the store.
const PAUSE: Duration = Duration::from_secs(2);
/// Replaces `wal_delay_ms` for the first object after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) async fn run(context: Arc<BackupContext>, stop: Shutdown) -> Result<()> {
    let mut wanted = context.wanted.subscribe();
    while !stop.is_cancelled() {
        let is_wanted = *wanted.borrow_and_update();
        context.postgres.wait_ready(&stop).await;
        let local = context.postgres.local().named("synapsedb archive");
        let done = tokio::select! {
            () = stop.cancelled() => break,
            // The removal drops the slot, which must be neither in use nor created again.
            () = removal::removed(&context.raft, context.identity.node) => break,
            changed = wanted.changed() => changed.context("the agent is stopping"),
            done = async {
                match is_wanted {
                    Some(true) => archive(&context, &local).await?,
                    Some(false) => slot::remove(&client::connect(&local).await?).await?,
                    // The slot is retained until the store has been listed.
                    None => {}
                }
                std::future::pending().await
            } => done,
        };
        context.archived.send_replace(None);
        if let Err(error) = done {
            record_error(&context, format!("{error:#}"));
            stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
        }
    }
    context.archived.send_replace(None);
    stop.cancelled().await;
    Ok(())
}

fn record_error(context: &BackupContext, error: String) {
    let mut status = context.status.lock();
    let since = status.archive_error.take().map(|(since, _)| since);
    if since.is_none() {
        tracing::warn!("could not archive WAL, retrying: {error}");
    }
    status.archive_error = Some((since.unwrap_or_else(std::time::Instant::now), error));
}

/// Creates the slot if necessary, and returns the position at which archiving continues.
async fn start_position(context: &BackupContext, store: &Store, local: &PgConfig) -> Result<Lsn> {
    let (node, incarnation) = context.source();
    let last = wal::pieces(store, node, incarnation).await?.iter().map(|piece| piece.end).max();
    base_backup::keep_wal(local, slot::NAME).await?;
    let slot = slot::read(&client::connect(local).await?).await?;
    let slot = slot.context("the replication slot for WAL archiving does not exist")?;
    let is_source =
        context.status.lock().stored.as_ref().is_some_and(|own| own.source == context.source());
    let is_copying =
        context.status.lock().running.as_ref().is_some_and(|running| running.body.bytes > 0);
    let Some(retained) = slot.restart else {
        slot::remove(&client::connect(local).await?).await?;
        anyhow::bail!("the server has removed unarchived WAL because of max_slot_wal_keep_size");
    };
    // WAL before the next backup is useless unless it continues an intact archive.
    let may_be_source = last.is_some() && !context.status.lock().is_listed;
    let is_continued = is_copying || may_be_source || (is_source && !context.has_gap());
    let from =
        wal::segment_of(if is_continued { retained } else { slot.flushed }, segment(local).await?);
    if let Some(last) = last.filter(|last| *last < from && is_source && !context.has_gap()) {
        context.set_gap(format!(
            "the WAL from {last} to {from} was not archived: point-in-time recovery is not possible from there until \
             the next backup"
        ));
    }
    Ok(from.max(last.unwrap_or_default()))
}

/// Archives until something fails.
async fn archive(context: &BackupContext, local: &PgConfig) -> Result<()> {
    let store = context.store()?;
    let from = start_position(context, &store, local).await?;
    let timeline = replication::identify(local).await?.timeline;
    let source = context.source();
    let mut received =
        spool_archive::Archive::new(&store, source, context.databases.hold_for_archive()).await?;
    let mut periods = BTreeSet::new();
    let mut stream = Wal::start(local, Some(slot::NAME), from, timeline).await?;
    stream.confirm(from).await?;
    let life = wal::life(source.0, source.1);
    let mut piece = WalBuffer { store, life, timeline, start: from, bytes: Vec::new() };
    let mut is_retry = context.status.lock().archive_error.is_some();
    if is_retry {
        // Only a successful write clears the error, so an idle server must produce WAL.
        written(local).await?;
    } else {
        tracing::info!(%from, store = piece.store.name(), "archiving the WAL of this server");
    }
    context.archived.send_replace(Some(from));
    let delay = Duration::from_millis(context.config.wal_delay_ms);
    let (mut due, mut alive) = (Instant::now() + delay, Instant::now() + ALIVE_EVERY);
    loop {
        let is_due = tokio::select! {
            next = stream.next() => {
                let (start, bytes) = next?;
                anyhow::ensure!(start == piece.end(), "the WAL stream continues at {start}, expected {}", piece.end());
                if piece.bytes.is_empty() {
                    due = Instant::now() + if is_retry { RETRY_DELAY } else { delay };
                }
                piece.bytes.extend_from_slice(&bytes);
                piece.bytes.len() >= PIECE_BYTES
            }
            () = sleep_until(due), if !piece.bytes.is_empty() => true,
            () = context.archive_requested.notified() => true,
            () = sleep_until(alive) => false,
        };
        if is_due && !piece.bytes.is_empty() {
            let start = piece.start;
            let put = async {
                piece.store.set_keys(context.reload_keys().await?);
                orphan_periods::put_new(&piece.store, source, &context.replication, &mut periods)
                    .await?;
                piece.put().await?;
                for replication in context.databases.active() {
                    orphan_periods::put_new(&piece.store, source, &replication, &mut periods)
                        .await?;
                }
                received.put_new(&piece.store, &context.replication).await
            };
            keep_alive(&mut stream, start, put).await?;
            context.metrics.wal_bytes.inc_by(piece.start.bytes_since(start));
            context.archived.send_replace(Some(piece.start));
            if std::mem::take(&mut is_retry) {
                context.status.lock().archive_error = None;
                tracing::info!("WAL archiving has resumed");
            }
        }
        if is_due || Instant::now() >= alive {
            stream.confirm(piece.start).await?;
            alive = Instant::now() + ALIVE_EVERY;
        }
    }
}

/// Keeps the stream open during an upload, which can take longer than `wal_sender_timeout`.
async fn keep_alive(
    stream: &mut Wal,
    archived: Lsn,
    upload: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut upload = std::pin::pin!(upload);
    loop {
        match timeout(ALIVE_EVERY, &mut upload).await {
            Ok(result) => return result,
            Err(_) => stream.confirm(archived).await?,
        }
    }
}

/// The server's WAL segment size.
pub(super) async fn segment(local: &PgConfig) -> Result<u64> {
    let client = client::connect(local).await?;
    let row = client.query_one(include_str!("segment_bytes.sql"), &[]).await?;
    Ok(row.get::<_, i64>(0).unsigned_abs())
}

/// WAL that has been received from the server but not archived yet.
struct WalBuffer {
    store: Store,
    life: String,
    timeline: u32,
    start: Lsn,
    bytes: Vec<u8>,
}

impl WalBuffer {
    fn end(&self) -> Lsn {
        Lsn(self.start.0 + self.bytes.len() as u64)
    }

    async fn put(&mut self) -> Result<()> {
        let bytes = std::mem::take(&mut self.bytes);
        self.start = wal::put(&self.store, &self.life, self.timeline, self.start, bytes).await?;
        Ok(())
    }
}
