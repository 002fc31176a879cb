//! Tracks the WAL ranges in which an endpoint session may have committed transactions without a marker.
//!
//! A router opens and closes such a range (a *bracket* in the message prefix and the file name) with non-transactional
//! messages. After a restart the stream may resume inside a range, so ranges are kept in a file until the spool is
//! durable beyond their end.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::CommitDurability;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_spool::SpoolError;

/// The prefix of the messages. Their content is `open <pid> <Unix time in microseconds> <synchronous_commit>` or
/// `close <pid>`.
pub(super) const PREFIX: &str = "synapsedb.bracket";

/// How often the sessions of open ranges are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The WAL ranges that may still contain a transaction of the stream.
#[derive(Debug)]
pub(super) struct EndpointRanges {
    list: Vec<EndpointRange>,
    stored: Arc<RangeFile>,
    /// How often the file was written.
    writes: u64,
    checked: Option<Instant>,
}

/// The file of the ranges, which a background sync shares.
#[derive(Debug)]
struct RangeFile {
    file: File,
    path: PathBuf,
    /// How many of the writes are durable.
    synced_writes: AtomicU64,
}

impl RangeFile {
    fn sync(&self, writes: u64) -> io::Result<()> {
        self.file.sync_data()?;
        // The file may be new.
        if let (0, Some(directory)) =
            (self.synced_writes.load(Ordering::Acquire), self.path.parent())
        {
            File::open(directory)?.sync_all()?;
        }
        self.synced_writes.fetch_max(writes, Ordering::Release);
        Ok(())
    }
}

/// The WAL range between one session's `open` and `close` messages.
#[derive(Debug, Serialize, Deserialize)]
struct EndpointRange {
    pid: i32,
    /// Distinguishes the session from a later one with the same process ID.
    opened_unix_us: u64,
    start: Lsn,
    end: Option<Lsn>,
    /// The session's commits wait for other members, unless its request selects another class.
    #[serde(default)]
    awaits_members: bool,
}

impl EndpointRanges {
    /// Reads the ranges that an earlier publisher of this slot has left.
    ///
    /// # Errors
    /// The file cannot be opened or read.
    pub(super) fn load(path: &Path) -> Result<Self> {
        let context = || format!("could not read {}", path.display());
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let (mut file, mut bytes) = (options.open(path).with_context(context)?, Vec::new());
        file.read_to_end(&mut bytes).with_context(context)?;
        // Only the first line is current: the file never shrinks, because a joining node may be copying it.
        let line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let list = serde_json::from_slice(line).unwrap_or_default();
        let stored =
            Arc::new(RangeFile { file, path: path.to_owned(), synced_writes: AtomicU64::new(0) });
        let mut ranges = Self { list, stored, writes: 0, checked: None };
        if !ranges.list.is_empty() {
            // The earlier publisher's last sync may have failed.
            ranges.save()?;
        }
        Ok(ranges)
    }

    /// Whether the ranges would survive a power failure.
    pub(super) fn is_synced(&self) -> bool {
        self.stored.synced_writes.load(Ordering::Acquire) == self.writes
    }

    /// Makes the current ranges durable, unless they already are.
    pub(super) fn sync(&self) -> impl Future<Output = Result<(), SpoolError>> + Send + use<> {
        let (stored, writes) = ((!self.is_synced()).then(|| self.stored.clone()), self.writes);
        async move {
            let Some(stored) = stored else { return Ok(()) };
            let path = stored.path.clone();
            let synced = tokio::task::spawn_blocking(move || stored.sync(writes)).await;
            let synced = synced.unwrap_or_else(|stopped| Err(io::Error::other(stopped)));
            synced.map_err(|source| SpoolError::io("sync", &path, source))
        }
    }

    /// Takes a message of the stream, which may be repeated after a restart. Malformed messages are ignored.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn message(&mut self, lsn: Lsn, content: &[u8]) -> Result<()> {
        let mut words = std::str::from_utf8(content).unwrap_or_default().split(' ');
        let (verb, pid) = (words.next(), words.next().and_then(|pid| pid.parse().ok()));
        let Some(pid) = pid else { return Ok(()) };
        self.close(pid, lsn);
        let time = words.next().and_then(|time| time.parse::<u64>().ok());
        if let (Some("open"), Some(time)) = (verb, time)
            && !self.list.iter().any(|range| range.start == lsn)
        {
            let awaits_members =
                words.next().map(CommitDurability::of) == Some(CommitDurability::Members);
            self.list.push(EndpointRange {
                pid,
                opened_unix_us: time,
                start: lsn,
                end: None,
                awaits_members,
            });
        }
        self.save()
    }

    /// The strongest class of the ranges that contain a commit record at this position. A commit that waits for other
    /// members must not be replayed because another session's range encloses it too.
    pub(super) fn class_at(&self, commit_lsn: Lsn) -> Option<CommitDurability> {
        // The position of a message is the end of its record.
        let contains = |range: &&EndpointRange| {
            range.start <= commit_lsn && range.end.is_none_or(|end| commit_lsn < end)
        };
        let awaits_members = self.list.iter().filter(contains).map(|it| it.awaits_members).max()?;
        Some(if awaits_members { CommitDurability::Members } else { CommitDurability::Local })
    }

    /// Closes the ranges of sessions that have ended, and prunes those that end before `durable`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) async fn maintain(&mut self, node: &ThisNode, durable: Lsn) -> Result<()> {
        if self.list.is_empty() {
            return Ok(());
        }
        self.list.retain(|range| range.end.is_none_or(|end| end > durable));
        if self.list.iter().all(|range| range.end.is_some())
            || self.checked.is_some_and(|at| at.elapsed() < CHECK_INTERVAL)
        {
            return Ok(());
        }
        self.checked = Some(Instant::now());
        match tokio::time::timeout(CHECK_INTERVAL, self.ended(node)).await {
            Ok(Ok((pids, _))) if pids.is_empty() => {}
            Ok(Ok((pids, wal_end))) => {
                pids.into_iter().for_each(|pid| self.close(pid, wal_end));
                self.save()?;
            }
            Ok(Err(error)) => tracing::debug!("could not check endpoint ranges: {error:#}"),
            Err(_) => tracing::debug!("could not check endpoint ranges: timeout"),
        }
        Ok(())
    }

    /// The sessions of open ranges that have ended, and a WAL position after their last commit.
    async fn ended(&self, node: &ThisNode) -> Result<(Vec<i32>, Lsn)> {
        let open = self.list.iter().filter(|range| range.end.is_none());
        let (pids, times): (Vec<i32>, Vec<f64>) =
            open.map(|range| (range.pid, range.opened_unix_us as f64 / 1e6)).unzip();
        let client = node.shared_sql().await?;
        let rows = client.query(include_str!("sql/ended_sessions.sql"), &[&pids, &times]).await?;
        let end =
            client.query_one("select pg_catalog.pg_current_wal_insert_lsn()::text", &[]).await?;
        Ok((rows.iter().map(|row| row.get(0)).collect(), end.get::<_, &str>(0).parse()?))
    }

    /// Ends the session's range at this position, unless it ends earlier.
    fn close(&mut self, pid: i32, lsn: Lsn) {
        for range in self.list.iter_mut().filter(|one| one.pid == pid && one.start < lsn) {
            range.end = Some(range.end.map_or(lsn, |end| end.min(lsn)));
        }
    }

    fn save(&mut self) -> Result<()> {
        let mut line = serde_json::to_vec(&self.list)?;
        line.push(b'\n');
        self.writes += 1;
        let written = self.stored.file.write_all_at(&line, 0);
        written.context("could not write the file of endpoint ranges")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_sync_covers_only_the_messages_before_its_start() {
        let dir = tempfile::tempdir().unwrap();
        let mut ranges = EndpointRanges::load(&dir.path().join("brackets")).unwrap();
        ranges.message(Lsn(10), b"open 7 1").unwrap();
        let sync = ranges.sync();
        ranges.message(Lsn(20), b"open 8 1").unwrap();
        sync.await.unwrap();
        assert!(!ranges.is_synced());
        ranges.sync().await.unwrap();
        assert!(ranges.is_synced());
    }

    #[test]
    fn ranges_survive_a_restart_and_repeated_messages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("brackets");
        let mut ranges = EndpointRanges::load(&path).unwrap();
        ranges.message(Lsn(10), b"open 7 1").unwrap();
        ranges.message(Lsn(20), b"close 7").unwrap();
        ranges.message(Lsn(30), b"open 7 2 on").unwrap();
        let mut ranges = EndpointRanges::load(&path).unwrap();
        for (lsn, content) in [(20, "close 7"), (22, "open 8"), (30, "open 7 2"), (35, "close 8")] {
            ranges.message(Lsn(lsn), content.as_bytes()).unwrap();
        }
        let enclosed = [9, 10, 19, 20, 25, 40].map(|lsn| ranges.class_at(Lsn(lsn)));
        let (local, members) = (Some(CommitDurability::Local), Some(CommitDurability::Members));
        assert_eq!(enclosed, [None, local, local, None, None, members]);
        assert_eq!(ranges.list.len(), 2);
    }
}
