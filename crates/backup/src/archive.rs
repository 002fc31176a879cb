//! Archives the local server's WAL continuously while this node is the source of the newest backup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::base_backup::{self, Wal};
use synapsedb_pg::{Config as PgConfig, client, replication};
use tokio::time::{Instant, sleep_until, timeout};

use super::context::BackupContext;
use super::store::Store;
use super::{orphan_periods, spool_archive, wal};

/// The slot that keeps the WAL until it is archived.
const SLOT: &str = "synapsedb_archive";
/// A piece of the archive has at most so much.
const PIECE_BYTES: usize = 16 << 20;
/// How often the server hears from here; it hangs up after `wal_sender_timeout`.
const ALIVE_EVERY: Duration = Duration::from_secs(10);
/// The pause after a failure, of the server or of the store.
const PAUSE: Duration = Duration::from_secs(2);
/// How long the store may take for a piece.
const PUT_WITHIN: Duration = Duration::from_secs(120);

/// Runs until `stop`.
pub(super) async fn run(context: Arc<BackupContext>, stop: Shutdown) -> Result<()> {
    let mut wanted = context.wanted.subscribe();
    while !stop.is_cancelled() {
        let is_wanted = *wanted.borrow_and_update();
        context.postgres.wait_ready(&stop).await;
        let local = context.postgres.local().named("synapsedb archive");
        let done = tokio::select! {
            () = stop.cancelled() => break,
            changed = wanted.changed() => {
                changed.context("the agent is stopping")?;
                context.archived.send_replace(None);
                continue;
            }
            done = async {
                match is_wanted {
                    Some(true) => archive(&context, &local).await,
                    Some(false) => rest(&local).await,
                    None => hold(&context, &local).await,
                }
            } => done,
        };
        context.archived.send_replace(None);
        if let Err(error) = done {
            tracing::warn!("could not archive WAL, retrying: {error:#}");
            if let Err(error) = limit(&context, &local).await {
                tracing::debug!("could not determine the amount of unarchived WAL: {error:#}");
            }
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(PAUSE) => {}
        }
    }
    Ok(())
}

/// Nothing of this server's is to be archived: it keeps nothing for it.
async fn rest(local: &PgConfig) -> Result<()> {
    if kept(local).await?.is_some() {
        replication::drop_slot(local, SLOT).await?;
    }
    std::future::pending().await
}

/// It is not known yet whether it is to be archived: what the server keeps for that stays, as far as its disk allows.
async fn hold(context: &BackupContext, local: &PgConfig) -> Result<()> {
    loop {
        limit(context, local).await?;
        tokio::time::sleep(ALIVE_EVERY).await;
    }
}

/// From where on the server keeps its WAL for the archive, and how much that is; `None` without a slot.
async fn kept(local: &PgConfig) -> Result<Option<(Lsn, u64)>> {
    let client = client::connect(local).await?;
    let row = client.query_opt(include_str!("retained_wal.sql"), &[&SLOT]).await?;
    let Some(row) = row else { return Ok(None) };
    let bytes = row.get::<_, Option<i64>>(1).unwrap_or(0);
    let from: Option<String> = row.get(0);
    Ok(Some((from.unwrap_or_default().parse().unwrap_or(Lsn::ZERO), bytes.unsigned_abs())))
}

/// An archive that takes nothing must not fill the server's disk.
async fn limit(context: &BackupContext, local: &PgConfig) -> Result<()> {
    let Some((from, bytes)) = kept(local).await? else { return Ok(()) };
    let max = context.config.wal_kept_max_mb << 20;
    // Less than that the server keeps anyway.
    let needs_room = context.replication.is_short_of_space() && bytes > 2 * PIECE_BYTES as u64;
    if bytes > max || needs_room {
        replication::drop_slot(local, SLOT).await?;
        let why = match needs_room {
            true => "the disk is nearly full".to_owned(),
            false => format!("backup.wal_kept_max_mb allows {}", context.config.wal_kept_max_mb),
        };
        context.set_gap(format!(
            "the WAL since {from} was not archived: {} MiB were waiting for the backup store, and {why}. Later commits \
             cannot be restored until another backup is taken (synapsedb backup now)",
            bytes >> 20,
        ));
    }
    Ok(())
}

/// Archives until something fails.
async fn archive(context: &BackupContext, local: &PgConfig) -> Result<()> {
    let store = context.store()?;
    base_backup::keep_wal(local, SLOT).await?;
    let timeline = replication::identify(local).await?.timeline;
    let (kept, _) =
        kept(local).await?.context("the replication slot for WAL archiving does not exist")?;
    let (node, incarnation) = (context.identity.node, context.identity.incarnation);
    let last = wal::pieces(&store, node, incarnation).await?.iter().map(|piece| piece.end).max();
    // A server hands out what it keeps; before that is a gap, which a restore finds by the names.
    let from =
        last.filter(|last| *last >= kept).unwrap_or(wal::segment_of(kept, segment(local).await?));
    if let Some(last) = last.filter(|last| *last < from) {
        context.set_gap(format!(
            "the WAL from {last} to {from} was not archived: point-in-time recovery is not possible from there until \
             the next backup"
        ));
    }
    let mut received = spool_archive::Archive::new(&store, (node, incarnation)).await?;
    let mut periods = BTreeSet::new();
    let mut stream = Wal::start(local, SLOT, from, timeline).await?;
    let life = wal::life(node, incarnation);
    let mut piece = WalBuffer { store, life, timeline, start: from, bytes: Vec::new() };
    tracing::info!(%from, store = piece.store.name(), "archiving the WAL of this server");
    context.archived.send_replace(Some(from));
    let delay = Duration::from_millis(context.config.wal_delay_ms);
    let (mut due, mut alive) = (Instant::now() + delay, Instant::now() + ALIVE_EVERY);
    loop {
        let is_due = tokio::select! {
            next = stream.next() => {
                let (start, bytes) = next?;
                anyhow::ensure!(start == piece.end(), "the WAL stream continues at {start}, expected {}", piece.end());
                if piece.bytes.is_empty() {
                    due = Instant::now() + delay;
                }
                piece.bytes.extend_from_slice(&bytes);
                piece.bytes.len() >= PIECE_BYTES
            }
            () = sleep_until(due), if !piece.bytes.is_empty() => true,
            () = context.archive_requested.notified() => true,
            () = sleep_until(alive) => false,
        };
        if is_due && !piece.bytes.is_empty() {
            context.metrics.wal_bytes.inc_by(piece.bytes.len() as u64);
            let put = async {
                let life = (node, incarnation);
                orphan_periods::put_new(&piece.store, life, &context.replication, &mut periods)
                    .await?;
                piece.put().await?;
                received.put_new(&context.replication).await
            };
            timeout(PUT_WITHIN, put).await.context("timed out writing to the backup store")??;
            context.archived.send_replace(Some(piece.start));
        }
        if is_due || Instant::now() >= alive {
            stream.confirm(piece.start).await?;
            alive = Instant::now() + ALIVE_EVERY;
        }
    }
}

/// The size of a segment of the server's WAL.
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
