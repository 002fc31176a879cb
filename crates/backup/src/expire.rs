//! Retention: removes old backups, and the WAL that no remaining backup needs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use synapsedb_core::lsn::Lsn;

use super::record::{self, BASE, Record};
use super::spool_archive::{self, RECEIVED};
use super::store::Store;
use super::wal::{self, WAL};
use super::{points, retention_lock};

/// A backup that another node is making has no record yet, and needs its WAL: it is made within this time.
const UNFINISHED_SECONDS: i64 = 24 * 3600;

/// The backups and WAL that [`expire`] removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct ExpirySummary {
    /// The names of the backups.
    pub backups: Vec<String>,
    /// How many pieces of archived WAL.
    pub(crate) wal_pieces: usize,
}

/// Removes all but the newest `keep` backups and those that they need, and then what of the WAL lies before all that
/// are left. The newest one always stays, and so does one that is being read.
///
/// # Errors
/// The store does not do it. What is left of a backup that was removed goes the next time.
pub async fn expire(store: &Store, keep: usize) -> Result<ExpirySummary> {
    let all = record::all(store).await?;
    let newest = &all[..keep.max(1).min(all.len())];
    // What has changed since a backup is of no use without it.
    let mut needed: BTreeSet<String> = newest.iter().map(|backup| backup.id.clone()).collect();
    needed.extend(retention_lock::locked_backups(store).await?);
    // The one before is older, and so comes behind.
    for backup in &all {
        if needed.contains(&backup.id) {
            needed.extend(backup.based_on.clone());
        }
    }
    let (kept, old): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|backup| needed.contains(&backup.id));
    let mut removed = ExpirySummary::default();
    for backup in old {
        // First the record: half a backup must not look like one.
        record::remove(store, &backup.id).await?;
        clear(store, &backup.id).await?;
        removed.backups.push(backup.id.clone());
    }
    if let Some(oldest) = kept.last() {
        removed.wal_pieces = expire_wal(store, &kept).await?;
        expire_spool_archive(store, &kept).await?;
        for point in points::all(store).await?.iter().filter(|point| point.at < oldest.point_at) {
            points::remove(store, point).await?;
        }
    }
    Ok(removed)
}

/// Removes everything of a backup that is not complete.
pub(crate) async fn clear(store: &Store, id: &str) -> Result<()> {
    for (name, _) in store.list(&format!("{BASE}/{id}")).await? {
        store.delete(&name).await?;
    }
    Ok(())
}

/// Removes what is left of those of these backups that are not complete. None of them may be under way.
pub(super) async fn clear_unfinished(
    store: &Store,
    ids: impl Iterator<Item = &String>,
) -> Result<()> {
    for id in ids {
        // It may have been completed since it was listed.
        if record::find(store, id).await?.is_none() {
            tracing::info!(id, "removing the files of an interrupted backup");
            clear(store, id).await?;
        }
    }
    Ok(())
}

async fn expire_wal(store: &Store, kept: &[Record]) -> Result<usize> {
    // The first position that is still needed of each life.
    let mut needed: BTreeMap<String, Lsn> = BTreeMap::new();
    for backup in kept {
        let start = wal::segment_of(backup.start_lsn, backup.segment_bytes);
        let first = needed.entry(wal::life(backup.node, backup.incarnation)).or_insert(start);
        *first = (*first).min(start);
    }
    let mut removed = 0;
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    for (name, meta) in store.list(WAL).await? {
        let life = name.rsplit_once('/').map_or("", |(life, _)| life);
        let is_needed = match needed.get(life) {
            Some(first) => wal::range(&name).is_none_or(|(_, end)| end > *first),
            None => now - meta.last_modified.timestamp() < UNFINISHED_SECONDS,
        };
        if !is_needed {
            store.delete(&name).await?;
            removed += 1;
        }
    }
    Ok(removed)
}

/// A backup holds all that its node had received when it was begun.
async fn expire_spool_archive(store: &Store, kept: &[Record]) -> Result<()> {
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    for (name, meta) in store.list(RECEIVED).await? {
        let written = meta.last_modified.timestamp();
        let of_here = kept.iter().filter(|backup| {
            name.starts_with(&format!(
                "{}/",
                spool_archive::folder((backup.node, backup.incarnation))
            ))
        });
        let is_needed = match of_here.map(|backup| backup.begun_at.unix_timestamp()).min() {
            Some(begun) => written >= begun,
            None => now - written < UNFINISHED_SECONDS,
        };
        if !is_needed {
            store.delete(&name).await?;
        }
    }
    Ok(())
}
