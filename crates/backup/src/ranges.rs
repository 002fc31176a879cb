//! The time ranges that the backups and the WAL archive can recover to.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anyhow::Result;
use serde::Serialize;
use time::{Duration, OffsetDateTime};

use super::orphan_periods;
use super::record::{NodeCopy, Record, seconds};
use super::store::Store;
use super::timestamps::from_postgres;
use super::wal::{self, ContiguousWal, Piece};

/// A period, in whole milliseconds. Both ends belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TimeRange {
    /// The start of the period.
    #[serde(with = "time::serde::rfc3339")]
    pub from: OffsetDateTime,
    /// The end of the period.
    #[serde(with = "time::serde::rfc3339")]
    pub to: OffsetDateTime,
}

impl std::fmt::Display for TimeRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [from, to] = [self.from, self.to]
            .map(|at| seconds(at).replace('Z', &format!(".{:03}Z", at.millisecond())));
        write!(f, "{from} to {to}")
    }
}

/// The recovery targets that a backup store covers.
#[derive(Debug, Default, Serialize)]
pub struct Coverage {
    /// The valid recovery target times, oldest first.
    pub recoverable: Vec<TimeRange>,
    /// The periods between those ranges.
    pub gaps: Vec<TimeRange>,
    /// The backups whose WAL is incomplete or unreadable.
    pub problems: Vec<String>,
}

/// Determines the coverage of the backups, which are ordered newest first. Reads only the end of each WAL range.
///
/// # Errors
/// The store cannot be listed.
pub async fn coverage(store: &Store, backups: &[Record]) -> Result<Coverage> {
    let (mut archives, mut ranges, mut problems) = (BTreeMap::new(), Vec::new(), Vec::new());
    // Recovery to a time uses the last backup before that time.
    let mut next_at = None;
    for backup in backups {
        let (mut end, mut excluded) = (next_at, Vec::new());
        for copy in backup.copies() {
            let pieces = match archives.entry(copy.source()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    entry.insert(wal::pieces(store, copy.node, copy.incarnation).await?)
                }
            };
            let (last, has_gap) = end_of_wal(store, copy, pieces).await.unwrap_or_else(|error| {
                problems.push(format!("could not read the WAL of backup {}: {error:#}", backup.id));
                (None, false)
            });
            if has_gap && next_at.is_none() {
                problems.push(format!(
                    "the WAL archive has a gap after backup {}; take a new backup",
                    backup.id
                ));
            }
            end = end.into_iter().chain([last.unwrap_or(backup.point_at)]).min();
            excluded.extend(orphan_periods::list(store, copy.source()).await?);
        }
        let (mut from, end) = (backup.point_at, end.unwrap_or(backup.point_at));
        excluded.sort_by_key(|period| period.start.1);
        for period in excluded {
            ranges.push((from, end.min(from_postgres(period.start.1))));
            from = from.max(period.end.map_or(end, |(_, time)| from_postgres(time)));
        }
        ranges.push((from, end));
        next_at = Some(backup.point_at);
    }
    let recoverable = merge(ranges);
    let gaps = recoverable
        .windows(2)
        .map(|pair| TimeRange { from: pair[0].to, to: pair[1].from })
        .collect();
    Ok(Coverage { recoverable, gaps, problems })
}

/// The last commit that a copy can recover, and whether more WAL follows after a gap.
async fn end_of_wal(
    store: &Store,
    copy: &NodeCopy,
    all: &[Piece],
) -> Result<(Option<OffsetDateTime>, bool)> {
    let wal = ContiguousWal::select(all, copy)?;
    Ok((
        wal::last_commit(store, copy, &wal.pieces).await?.map(from_postgres),
        wal.resumes_at.is_some(),
    ))
}

/// Merges adjacent half-open intervals, and rounds them inward so that the printed ends are valid targets.
fn merge(mut ranges: Vec<(OffsetDateTime, OffsetDateTime)>) -> Vec<TimeRange> {
    ranges.retain(|(from, to)| from < to);
    ranges.sort();
    ranges.dedup_by(|next, previous| {
        let is_adjacent = next.0 <= previous.1;
        if is_adjacent {
            previous.1 = next.1;
        }
        is_adjacent
    });
    let millisecond_before =
        |at: OffsetDateTime| (at - Duration::NANOSECOND).truncate_to_millisecond();
    let round = |(from, to)| TimeRange {
        from: millisecond_before(from) + Duration::MILLISECOND,
        to: millisecond_before(to),
    };
    ranges.into_iter().map(round).filter(|range| range.from <= range.to).collect()
}
