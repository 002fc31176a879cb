//! The commits of one origin in WAL order. The latest are in memory, and older ones in chunks in [`Storage`].
//!
//! [`Storage`]: super::Storage

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use super::Commit;
use super::storage::{Extent, Overflow, field};
use crate::lsn::Lsn;
use crate::time::Timestamp;

/// The size of an encoded commit.
const COMMIT_BYTES: usize = 21;
/// The largest number of commits in a chunk, which is read as a whole.
const CHUNK_COMMITS_MAX: usize = 1024;

/// Consecutive commits in storage.
#[derive(Clone, Debug)]
struct Chunk {
    extent: Arc<dyn Extent>,
    /// The position of the first commit within the extent, which several chunks share.
    start: usize,
    /// The commits' numbers, counted from the first commit that the origin ever had here.
    numbers: Range<usize>,
    last_lsn: Lsn,
    times: RangeInclusive<Timestamp>,
}

impl Chunk {
    /// The commits with these numbers that the chunk contains.
    fn read(&self, numbers: &Range<usize>) -> Vec<(usize, Commit)> {
        let numbers = numbers.start.max(self.numbers.start)..numbers.end.min(self.numbers.end);
        let mut bytes = vec![0; numbers.len() * COMMIT_BYTES];
        let position = self.start + numbers.start - self.numbers.start;
        self.extent.read((position * COMMIT_BYTES) as u64, &mut bytes);
        numbers.zip(bytes.chunks_exact(COMMIT_BYTES).map(decode)).collect()
    }
}

/// See the [module](self). Indexes count from the oldest commit that is retained.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commits {
    chunks: VecDeque<Chunk>,
    /// The commits after the chunks; never empty while there is a chunk.
    latest: VecDeque<Commit>,
    /// The number of the oldest retained commit.
    first: usize,
    /// The number of the first commit in memory.
    first_latest: usize,
    /// After a failed write: how many commits must be in memory before the next attempt.
    retry_at: usize,
    /// The latest time of a commit in memory, or of one that was pruned from there.
    newest: Option<Timestamp>,
    /// No commit in memory is more than this many microseconds older than a commit that precedes it.
    disorder: i64,
}

impl Commits {
    pub(crate) fn len(&self) -> usize {
        self.first_latest + self.latest.len() - self.first
    }

    pub(crate) fn last(&self) -> Option<Commit> {
        self.latest.back().copied()
    }

    pub(crate) fn get(&self, index: usize) -> Option<Commit> {
        self.range(index..index.saturating_add(1)).next()
    }

    /// How many commits have this LSN or a smaller one.
    pub(crate) fn count_through(&self, lsn: Lsn) -> usize {
        let chunk = self.chunks.get(self.chunks.partition_point(|chunk| chunk.last_lsn <= lsn));
        let number = match chunk {
            Some(chunk) => {
                let commits = chunk.read(&chunk.numbers);
                chunk.numbers.start + commits.partition_point(|(_, commit)| commit.lsn <= lsn)
            }
            None => self.first_latest + self.latest.partition_point(|commit| commit.lsn <= lsn),
        };
        number.saturating_sub(self.first)
    }

    /// The commit with this LSN, and its index.
    pub(crate) fn find(&self, lsn: Lsn) -> Option<(usize, Commit)> {
        let index = self.count_through(lsn).checked_sub(1)?;
        self.get(index).filter(|commit| commit.lsn == lsn).map(|commit| (index, commit))
    }

    /// The existing commits with these indexes.
    pub(crate) fn range(&self, indexes: Range<usize>) -> impl DoubleEndedIterator<Item = Commit> {
        self.select(indexes, |_| true).map(|(_, commit)| commit)
    }

    /// The commits whose time is within these bounds, with their indexes.
    pub(crate) fn between(
        &self,
        earliest: Timestamp,
        latest: Timestamp,
    ) -> impl DoubleEndedIterator<Item = (usize, Commit)> {
        self.between_from(0, earliest, latest)
    }

    /// Like `between`, but only among the commits from the index `first` on.
    pub(super) fn between_from(
        &self,
        first: usize,
        earliest: Timestamp,
        latest: Timestamp,
    ) -> impl DoubleEndedIterator<Item = (usize, Commit)> {
        let overlaps =
            move |chunk: &Chunk| *chunk.times.start() <= latest && *chunk.times.end() >= earliest;
        let stored = self.select(first..self.first_latest.saturating_sub(self.first), overlaps);
        let start = self.bisect(|time| time.0.saturating_add(self.disorder) < earliest.0);
        let end = self.bisect(|time| time.0.saturating_sub(self.disorder) <= latest.0);
        let candidates = stored.chain(self.select(start.max(first)..end, overlaps));
        candidates.filter(move |(_, commit)| (earliest..=latest).contains(&commit.time))
    }

    /// An index in memory where `is_early` changes from true to false. Unlike `partition_point`, this function allows
    /// the predicate to change several times.
    fn bisect(&self, is_early: impl Fn(Timestamp) -> bool) -> usize {
        let (mut low, mut high) = (0, self.latest.len());
        while low < high {
            let middle = low.midpoint(high);
            if is_early(self.latest[middle].time) { low = middle + 1 } else { high = middle }
        }
        (self.first_latest + low).saturating_sub(self.first)
    }

    fn measure_disorder(&mut self) {
        (self.newest, self.disorder) = (None, 0);
        (0..self.latest.len()).for_each(|at| self.note_time(self.latest[at].time));
    }

    fn note_time(&mut self, time: Timestamp) {
        let newest = self.newest.map_or(time, |newest| newest.max(time));
        self.disorder = self.disorder.max(newest.0.saturating_sub(time.0));
        self.newest = Some(newest);
    }

    /// The commits with these indexes. Only chunks that are `wanted` are read.
    fn select(
        &self,
        indexes: Range<usize>,
        wanted: impl Fn(&Chunk) -> bool,
    ) -> impl DoubleEndedIterator<Item = (usize, Commit)> {
        let number = |index: usize| self.first + index.min(self.len());
        let (start, end) = (number(indexes.start), number(indexes.end.max(indexes.start)));
        let chunks = self.chunks.partition_point(|chunk| chunk.numbers.end <= start)
            ..self.chunks.partition_point(|chunk| chunk.numbers.start < end);
        let chunks = self.chunks.range(chunks).filter(move |chunk| wanted(chunk));
        let stored = chunks.flat_map(move |chunk| chunk.read(&(start..end)));
        let numbers = start.max(self.first_latest)..end.max(self.first_latest);
        let latest = numbers.map(|number| (number, self.latest[number - self.first_latest]));
        stored.chain(latest).map(|(number, commit)| (number - self.first, commit))
    }

    /// Appends a commit.
    pub(super) fn push(&mut self, commit: Commit, overflow: Option<&Overflow>) {
        self.latest.push_back(commit);
        self.note_time(commit.time);
        if let Some(overflow) = overflow
            && self.latest.len() > (overflow.entries_max / 4).max(self.retry_at).max(1)
        {
            self.retry_at = if self.store(overflow).is_some() { 0 } else { 2 * self.latest.len() };
        }
    }

    /// Moves the older half of the commits in memory to storage.
    fn store(&mut self, overflow: &Overflow) -> Option<()> {
        let count = self.latest.len() / 2;
        let commits: Vec<Commit> = self.latest.range(..count).copied().collect();
        let extent = write(&commits, overflow)?;
        for (start, commits) in
            (0..).step_by(CHUNK_COMMITS_MAX).zip(commits.chunks(CHUNK_COMMITS_MAX))
        {
            let times = || commits.iter().map(|commit| commit.time);
            let first = self.first_latest + start;
            self.chunks.push_back(Chunk {
                extent: extent.clone(),
                start,
                numbers: first..first + commits.len(),
                last_lsn: commits.last()?.lsn,
                times: times().min()?..=times().max()?,
            });
        }
        self.latest.drain(..count);
        self.first_latest += count;
        self.measure_disorder();
        Some(())
    }

    /// Records that the commit at this index may be applied in a group.
    pub(super) fn set_grouped(&mut self, index: usize, overflow: Option<&Overflow>) {
        let number = self.first + index;
        let at = self.chunks.partition_point(|chunk| chunk.numbers.end <= number);
        if let Some((chunk, overflow)) = self.chunks.get_mut(at).zip(overflow) {
            let changed = |(at, commit): (usize, Commit)| Commit {
                alone: commit.alone && at != number,
                ..commit
            };
            let commits: Vec<_> = chunk.read(&chunk.numbers).into_iter().map(changed).collect();
            if let Some(extent) = write(&commits, overflow) {
                (chunk.extent, chunk.start) = (extent, 0);
                return;
            }
        }
        // Without space for a changed copy, the commit returns to memory, and all later commits with it.
        while number < self.first_latest
            && let Some(chunk) = self.chunks.pop_back()
        {
            for (number, commit) in chunk.read(&(self.first..usize::MAX)).into_iter().rev() {
                self.latest.push_front(commit);
                self.first_latest = number;
            }
            self.measure_disorder();
        }
        self.latest[number - self.first_latest].alone = false;
    }

    /// Removes the oldest `count` commits.
    pub(super) fn remove_oldest(&mut self, count: usize) {
        self.first += count.min(self.len());
        while self.chunks.front().is_some_and(|chunk| chunk.numbers.end <= self.first) {
            self.chunks.pop_front();
        }
        self.latest.drain(..self.first.saturating_sub(self.first_latest));
        self.first_latest = self.first_latest.max(self.first);
    }
}

fn write(commits: &[Commit], overflow: &Overflow) -> Option<Arc<dyn Extent>> {
    let mut bytes = Vec::with_capacity(commits.len() * COMMIT_BYTES);
    for Commit { lsn, time, xid, alone } in commits {
        bytes.extend(lsn.0.to_le_bytes());
        bytes.extend(time.0.to_le_bytes());
        bytes.extend(xid.to_le_bytes());
        bytes.push(u8::from(*alone));
    }
    overflow.storage.allocate(bytes.len() as u64).filter(|extent| extent.write(0, &bytes))
}

fn decode(bytes: &[u8]) -> Commit {
    Commit {
        lsn: Lsn(u64::from_le_bytes(field(bytes, 0))),
        time: Timestamp(i64::from_le_bytes(field(bytes, 8))),
        xid: u32::from_le_bytes(field(bytes, 16)),
        alone: bytes[20] != 0,
    }
}
