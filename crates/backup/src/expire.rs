//! Retention: removes old backups, and the WAL that no remaining backup needs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use synapsedb_core::lsn::Lsn;

use super::config::Config;
use super::record::{self, BASE, Record};
use super::spool_archive::{self, RECEIVED};
use super::store::Store;
use super::wal::{self, WAL};
use super::{points, retention_lock, upload};

/// A backup in progress on another node has no record yet but needs its WAL. It is assumed to finish within this time.
const UNFINISHED_SECONDS: i64 = 24 * 3600;

/// The backups and WAL that [`expire`] removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct ExpirySummary {
    /// The names of the backups.
    pub backups: Vec<String>,
    /// How many pieces of archived WAL.
    pub(crate) wal_pieces: usize,
}

/// Which backups are retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// This many of the newest backups.
    Count(u64),
    /// The backups that are needed to recover to any time within this many days.
    Days(u64),
}

impl Retention {
    /// The configured retention.
    pub fn of(config: &Config) -> Self {
        if config.keep_days > 0 { Self::Days(config.keep_days) } else { Self::Count(config.keep) }
    }

    /// The number of newest backups to retain, which is at least one.
    pub fn count(self, backups: &[Record]) -> usize {
        let now = time::OffsetDateTime::now_utc();
        let age_days =
            |backup: &Record| u64::try_from((now - backup.point_at).whole_days()).unwrap_or(0);
        match self {
            Self::Count(count) => usize::try_from(count).unwrap_or(usize::MAX).max(1),
            // Recovery to the start of the window needs the last backup before it.
            Self::Days(days) => backups.iter().filter(|backup| age_days(backup) < days).count() + 1,
        }
    }
}

/// Removes the backups that are neither retained, nor needed by a retained backup, nor being read. Then removes the WAL
/// that precedes all remaining backups.
///
/// # Errors
/// The store fails. The remains of a partly removed backup are removed later.
pub async fn expire(store: &Store, retention: Retention) -> Result<ExpirySummary> {
    let all = record::all(store).await?;
    let mut needed: BTreeSet<String> =
        all.iter().take(retention.count(&all)).map(|backup| backup.id.clone()).collect();
    needed.extend(retention_lock::locked_backups(store).await?);
    // A base backup is older, so it comes later in the list.
    for backup in &all {
        if needed.contains(&backup.id) {
            needed.extend(backup.based_on.clone());
        }
    }
    let (kept, old): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|backup| needed.contains(&backup.id));
    let mut removed = ExpirySummary::default();
    for backup in old {
        // Remove the record first, so that a partly removed backup does not appear valid.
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

/// Removes all objects of an incomplete backup.
async fn clear(store: &Store, id: &str) -> Result<()> {
    // The ID may come from a record in the store, and an empty one would name all backups.
    anyhow::ensure!(
        !id.trim_matches('/').is_empty(),
        "a backup record in {} has no ID",
        store.name()
    );
    let folder = format!("{BASE}/{id}");
    upload::abort_all(store, &folder).await?;
    store.delete_all(&folder).await
}

/// Removes the remains of the incomplete backups among these. None of them may be in progress.
pub(super) async fn clear_unfinished(
    store: &Store,
    ids: impl Iterator<Item = &String>,
) -> Result<()> {
    for id in ids {
        // The backup may have been completed since it was listed.
        if record::find(store, id).await?.is_none() {
            tracing::info!(id, "removing the files of an interrupted backup");
            clear(store, id).await?;
        }
    }
    Ok(())
}

async fn expire_wal(store: &Store, kept: &[Record]) -> Result<usize> {
    // The oldest position that is still needed, per incarnation.
    let mut needed: BTreeMap<String, Lsn> = BTreeMap::new();
    for copy in kept.iter().flat_map(Record::copies) {
        let start = wal::segment_of(copy.start_lsn, copy.segment_bytes);
        let first = needed.entry(wal::life(copy.node, copy.incarnation)).or_insert(start);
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

/// Removes the archived spool objects that no backup needs. A backup already contains everything that its node had
/// received when the backup started.
async fn expire_spool_archive(store: &Store, kept: &[Record]) -> Result<()> {
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    for (name, meta) in store.list(RECEIVED).await? {
        let written = meta.last_modified.timestamp();
        let of_here = kept.iter().filter(|backup| {
            backup
                .copies()
                .any(|copy| name.starts_with(&format!("{}/", spool_archive::folder(copy.source()))))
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
