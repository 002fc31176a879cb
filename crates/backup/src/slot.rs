//! The replication slot that retains unarchived WAL. Its backlog is measured and limited independently of the archiver,
//! which may be blocked by the store.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::{self, Client};

use super::context::BackupContext;

pub(super) const NAME: &str = synapsedb_replication::removal::ARCHIVE_SLOT;
const INTERVAL: Duration = Duration::from_secs(2);
/// A backlog up to this size is always retained, because discarding it would free no disk space.
const RETAINED_ANYWAY_BYTES: u64 = 32 << 20;
/// The maximum number of samples. Beyond this limit, the delay is overestimated while the archiver catches up.
const SAMPLES_MAX: usize = 10_000;

pub(super) struct Slot {
    /// The start of the retained WAL; `None` if the server has invalidated the slot.
    pub(super) restart: Option<Lsn>,
    /// The end of the server's WAL.
    pub(super) flushed: Lsn,
}

pub(super) async fn read(client: &Client) -> Result<Option<Slot>> {
    let Some(row) = client.query_opt(include_str!("retained_wal.sql"), &[&NAME]).await? else {
        return Ok(None);
    };
    let restart = row.get::<_, Option<&str>>(0).map(str::parse).transpose()?;
    Ok(Some(Slot { restart, flushed: row.get::<_, &str>(1).parse()? }))
}

pub(super) async fn remove(client: &Client) -> Result<()> {
    client.execute(include_str!("drop_slot.sql"), &[&NAME]).await?;
    Ok(())
}

pub(super) async fn run(context: Arc<BackupContext>) -> Result<()> {
    let mut wanted = context.wanted.subscribe();
    loop {
        match watch(&context).await {
            Ok(()) => drop(wanted.wait_for(|wanted| *wanted == Some(true)).await?),
            Err(error) => {
                tracing::debug!("could not determine the amount of unarchived WAL: {error:#}")
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Measures and limits the slot's backlog. Returns when the slot does not exist or has been invalidated.
async fn watch(context: &BackupContext) -> Result<()> {
    let client = client::connect(&context.postgres.local().named("synapsedb archive")).await?;
    let mut samples: VecDeque<(Instant, Lsn)> = VecDeque::new();
    while let Some(Slot { restart: Some(restart), flushed }) = read(&client).await? {
        // A new slot starts at the last checkpoint, and a burst of WAL is archived immediately. Neither is a backlog.
        if let Some((_, earlier)) = samples.back().filter(|(_, earlier)| *earlier > restart) {
            enforce_limit(context, &client, restart, earlier.bytes_since(restart)).await?;
        }
        match samples.get_mut(SAMPLES_MAX) {
            Some(last) => last.1 = flushed,
            None => samples.push_back((Instant::now(), flushed)),
        }
        samples.retain(|(_, lsn)| *lsn > restart);
        context.status.lock().archive_delay =
            samples.front().map_or(Duration::ZERO, |(at, _)| at.elapsed());
        tokio::time::sleep(INTERVAL).await;
    }
    context.status.lock().archive_delay = Duration::ZERO;
    Ok(())
}

async fn enforce_limit(
    context: &BackupContext,
    client: &Client,
    from: Lsn,
    bytes: u64,
) -> Result<()> {
    let max_mb = context.config.wal_kept_max_mb;
    let why = if bytes <= RETAINED_ANYWAY_BYTES {
        return Ok(());
    } else if context.replication.is_short_of_space() {
        "the disk is nearly full".to_owned()
    } else if bytes >> 20 >= max_mb {
        format!("backup.wal_kept_max_mb allows {max_mb}")
    } else {
        return Ok(());
    };
    remove(client).await?;
    context.set_gap(format!(
        "the WAL since {from} was not archived: {} MiB were waiting for the backup store, and {why}. Later commits \
         cannot be restored until another backup is taken (synapsedb backup now)",
        bytes >> 20,
    ));
    Ok(())
}
