//! The conflict history: commit timestamps, deletes and unique claims, retained until every member has seen them.
//!
//! A row's `xmin` identifies its last writer. It does not show which rows were deleted, which unique values a row held
//! earlier, or whether one writer had seen another. This index provides that information. It is filled from the spools
//! (local writes as they are decoded, remote writes as they are applied) and prunes *stable* writes: those that every
//! member is known to have seen, so that no concurrent write can still arrive.
//!
//! Rows and unique values are identified by [`Digest`]s. The index never resolves a conflict itself: it reports that a
//! transaction needs a detailed check, and returns exact results during that check.
//!
//! Above a memory limit, entries move to a [`Storage`]. No result depends on where the entries are.

mod arrivals;
mod commits;
mod forgetting;
mod in_flight;
mod index;
mod policies;
mod run;
mod storage;
mod truncates;
mod undecoded;
mod unseen;
mod write_log;
mod write_store;
mod writes;

use std::collections::{BTreeMap, VecDeque};

use arrivals::RemoteInserts;
use commits::Commits;
use index::Index;
use run::Record;
pub use run::{Merge, MergedRun};
pub use storage::{Extent, Overflow, Storage};
pub use truncates::TruncatedWrites;
pub use undecoded::{MissingCommit, UndecodedVisibility};
pub use unseen::Stamp;
use write_store::WriteStore;
pub use writes::KnownWrite;
use writes::Truncate;

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::policy::Epochs;
use crate::time::Timestamp;
use crate::version::{RowVersion, VersionVector};

/// Identifies a row (table and primary key) or a unique value (index and values). It has 128 bits, so that accidental
/// collisions do not occur.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u128);

/// A transaction of an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The transaction's commit LSN.
    pub lsn: Lsn,
    /// When it committed.
    pub time: Timestamp,
    /// The transaction ID at the origin.
    pub xid: u32,
    /// Whether the commit was applied outside a group (see [`crate::group`]), so only its own rows carry its timestamp.
    pub alone: bool,
}

/// A transaction as a writer: its version, and the transactions that it had seen.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The version of every row that it writes.
    pub version: RowVersion,
    /// The transactions of other nodes that its origin had seen at commit.
    pub vector: &'a VersionVector,
}

impl Writer<'_> {
    /// Whether this writer had seen the write `other`.
    pub fn has_seen(&self, other: &RowVersion) -> bool {
        other.origin == self.version.origin || self.vector.includes(other.origin, other.lsn)
    }

    /// The position up to which this writer had seen the writes of an origin. All writes of its own origin count as
    /// seen.
    fn seen_through(&self, origin: NodeId) -> Lsn {
        if origin == self.version.origin { Lsn(u64::MAX) } else { self.vector.get(origin) }
    }
}

/// Whether the last write of a row was visible to a transaction that is being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The transaction had seen the write, or the write is older than the retained history.
    Covered,
    /// Neither had seen the other. Contains the writer's commit LSN if it is already known.
    Concurrent(Option<Lsn>),
}

/// The part of a row that a write replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteScope {
    /// The entire row.
    Row,
    /// The columns that the write names; the others keep their values.
    Part,
}

/// The maximum timestamp difference between two commits whose records are in the opposite order, which occurs because
/// the clock is read before the record is written. Measured: at most 121 µs, unless the process is suspended in
/// between.
const INVERSION_US: i64 = 1_000_000;

/// The same bound if the later record is not known yet: ten times the measured value.
const UNTOLD_INVERSION_US: i64 = 1_000;

/// How many commits, from the first unseen one, are searched for the earliest timestamp; this many sessions can commit
/// simultaneously. A row whose timestamp is missed is still older than the transaction, which wins.
const INVERSION_COMMITS: usize = 64;

/// How many different vectors of an origin's unapplied transactions are kept. Later ones are merged into the last,
/// which only delays pruning.
const GROWING_MAX: usize = 4096;

/// The index.
#[derive(Clone, Debug, Default)]
pub struct History {
    commits: BTreeMap<NodeId, Commits>,
    /// For each origin, the vector of its last transaction that is applied locally.
    seen: BTreeMap<NodeId, VersionVector>,
    /// The vectors of known but unapplied transactions, recorded whenever they advance.
    growing: BTreeMap<NodeId, VecDeque<(Lsn, VersionVector)>>,
    /// The deletes, by row.
    tombstones: Index,
    /// The claims of unique values, by value.
    claims: Index,
    /// All writes to tables with a non-default policy.
    writes: WriteStore,
    /// The truncates that a future write may not have seen.
    truncates: BTreeMap<Digest, Vec<Truncate>>,
    /// Rows inserted by remote transactions that decoding of the local WAL has not reached yet.
    arrivals: RemoteInserts,
    /// The last transaction that each running apply worker has started since its last rollback.
    started: VersionVector,
    /// The last remote transaction of each origin that inserts into a table, until it is stable.
    inserters: BTreeMap<(Digest, NodeId), Lsn>,
    /// The policy changes that a future write may not have seen.
    policies: BTreeMap<Digest, Epochs>,
    /// For the copies that substitutes have published, the nodes on which their transactions ran.
    ran_on: BTreeMap<(NodeId, Lsn), NodeId>,
    /// The positions up to which the history can be pruned.
    forgotten: VersionVector,
    /// The positions up to which transactions have been reported as applied locally.
    applied: VersionVector,
    /// For each side of a foreign key, the last write of each origin that affects the other side.
    touched: BTreeMap<Digest, VersionVector>,
    overflow: Option<Overflow>,
}

impl History {
    /// An empty index that tracks at most `arrivals_max` remotely inserted rows that decoding has not reached yet.
    pub fn new(arrivals_max: usize) -> Self {
        Self { arrivals: RemoteInserts::new(arrivals_max), ..Self::default() }
    }

    /// The same index with a memory limit.
    pub fn with_overflow(self, overflow: Overflow) -> Self {
        Self { overflow: Some(overflow), ..self }
    }

    /// The next merge of stored entries that is due. At most one merge may be in progress.
    pub fn next_merge(&self) -> Option<Merge> {
        let overflow = self.overflow.as_ref()?;
        let merge =
            self.tombstones.next_merge(overflow).or_else(|| self.claims.next_merge(overflow));
        merge.or_else(|| self.writes.next_merge(overflow))
    }

    /// Installs the result of a merge.
    pub fn finish_merge(&mut self, merged: &MergedRun) {
        self.tombstones.finish_merge(merged);
        self.claims.finish_merge(merged);
        self.writes.finish_merge(merged);
    }

    /// Records the next commit of `origin`, which had seen `vector`. It need not be applied locally yet.
    pub fn committed(&mut self, origin: NodeId, commit: Commit, vector: &VersionVector) {
        let commits = self.commits.entry(origin).or_default();
        if commits.last().is_some_and(|last| last.lsn >= commit.lsn) {
            // A transaction that was to be applied individually, but was not, may be retried in a group.
            if !commit.alone
                && let Some((index, Commit { alone: true, .. })) = commits.find(commit.lsn)
            {
                commits.set_grouped(index, self.overflow.as_ref());
            }
            return;
        }
        commits.push(commit, self.overflow.as_ref());
        let growing = self.growing.entry(origin).or_default();
        let last = growing.back().map(|(_, last)| last).or_else(|| self.seen.get(&origin));
        if last == Some(vector) {
            return;
        }
        let mut vector = vector.clone();
        if growing.len() >= GROWING_MAX
            && let Some((_, earlier)) = growing.pop_back()
        {
            vector.merge(&earlier);
        }
        growing.push_back((commit.lsn, vector));
    }

    /// Records that a transaction's changes were reverted locally, so that they no longer conflict with any write.
    pub fn retract(&mut self, origin: NodeId, lsn: Lsn) {
        self.tombstones.retract(origin, lsn);
        self.claims.retract(origin, lsn);
        self.writes.retract(origin, lsn);
        for truncates in self.truncates.values_mut() {
            truncates.retain(|it| (it.version.origin, it.version.lsn) != (origin, lsn));
        }
    }

    /// A commit time for a transaction of `origin` with this `vector` and commit `time`. Up to that time, each writer
    /// of a local row was seen by the transaction, has the same origin, or loses to the transaction. A row with a later
    /// writer needs a detailed check.
    ///
    /// A transaction that is still unknown but will be applied before this one is older, and loses. A partial write
    /// would preserve some of the older write's columns, so with [`WriteScope::Part`] losing writers do not count.
    pub fn bound(
        &self,
        here: NodeId,
        origin: NodeId,
        vector: &VersionVector,
        time: Timestamp,
        replaces: WriteScope,
    ) -> Timestamp {
        let mut bound = time.plus_us(-1);
        let mut knows_own = false;
        for (&node, commits) in &self.commits {
            if node == origin {
                continue;
            }
            knows_own |= node == here;
            let Some(last) = commits.last() else { continue };
            let seen = vector.get(node);
            let unseen = (last.lsn > seen).then(|| commits.count_through(seen));
            // Commit timestamps are almost in WAL order.
            let earliest = unseen.and_then(|unseen| {
                let first = commits.range(unseen..unseen + INVERSION_COMMITS);
                let first = first.filter(|commit| !vector.included().contains(&(node, commit.lsn)));
                first.map(|commit| commit.time).min()
            });
            if let Some(earliest) = earliest {
                bound = bound.min(earliest.plus_us(-1));
            } else if node == here || replaces == WriteScope::Part {
                // Undecoded local commits are later than the last decoded one, as are unknown commits of another node.
                // A commit that was replicated from outside the cluster can have any timestamp.
                let latest =
                    commits.range(commits.len().saturating_sub(INVERSION_COMMITS)..usize::MAX);
                let latest = latest.map(|commit| commit.time).max().unwrap_or(last.time);
                bound = bound.min(match replaces {
                    WriteScope::Row => latest,
                    WriteScope::Part => latest.plus_us(-UNTOLD_INVERSION_US),
                });
            }
        }
        if knows_own { bound } else { Timestamp(i64::MIN) }
    }

    /// Records that an origin starts a new incarnation from a copy of another node's data. The new incarnation may not
    /// have seen what the old one had. All transactions of the old incarnation are applied locally.
    pub fn reborn(&mut self, origin: NodeId) {
        self.seen.remove(&origin);
        self.growing.remove(&origin);
    }

    /// Whether a transaction with this `vector` had seen the writer of a row: `writer` committed at `time`, with the
    /// transaction ID `xid` if it committed on this server. A row that an earlier incarnation of this node wrote, and
    /// that returned with a reseed, has no such ID.
    ///
    /// A replicated row cannot distinguish two transactions of one origin in the same microsecond. The earlier one is
    /// assumed, so that no false conflict is reported.
    ///
    /// A local commit that is reported as concurrent without an LSN may have been pruned; see [`Self::missing_commit`].
    pub fn seen(
        &self,
        here: NodeId,
        vector: &VersionVector,
        writer: NodeId,
        time: Timestamp,
        xid: Option<u32>,
    ) -> Visibility {
        let Some(commits) = self.commits.get(&writer) else { return Visibility::Covered };
        let then = || commits.between(time, time).map(|(_, commit)| commit);
        let found = match xid {
            Some(xid) => {
                // A row written after a savepoint has a subtransaction ID, which follows its transaction's ID.
                let follows = |known: &Commit| xid.wrapping_sub(known.xid) < 1 << 31;
                then().rfind(|known| known.xid == xid).or_else(|| then().rfind(follows))
            }
            None => then().next(),
        };
        let own = writer == here && xid.is_some();
        match found {
            Some(commit) if vector.includes(writer, commit.lsn) => Visibility::Covered,
            Some(commit) => Visibility::Concurrent(Some(commit.lsn)),
            // An undecoded transaction has not been sent to any peer.
            None if own
                && commits.last().is_some_and(|last| time.us_since(last.time) > -INVERSION_US) =>
            {
                Visibility::Concurrent(None)
            }
            None => Visibility::Covered,
        }
    }

    /// The commit of `origin` with this LSN, if it is retained.
    pub fn commit(&self, origin: NodeId, lsn: Lsn) -> Option<Commit> {
        self.commits.get(&origin)?.find(lsn).map(|(_, commit)| commit)
    }

    /// The first retained commit of `origin` with this timestamp.
    pub fn commit_at(&self, origin: NodeId, time: Timestamp) -> Option<Commit> {
        self.commits.get(&origin)?.between(time, time).next().map(|(_, commit)| commit)
    }

    /// The retained commit of `origin` with this timestamp, unless there are several.
    pub fn only_commit_at(&self, origin: NodeId, time: Timestamp) -> Option<Commit> {
        let mut commits = self.commits.get(&origin)?.between(time, time);
        commits.next().filter(|_| commits.next().is_none()).map(|(_, commit)| commit)
    }

    /// The retained commits of `origin`, in WAL order.
    pub(crate) fn commits_of(&self, origin: NodeId) -> Option<&Commits> {
        self.commits.get(&origin)
    }

    /// Records a write to one side of a foreign key: a child that references a parent, or the removal of a parent.
    pub fn touch(&mut self, side: Digest, version: RowVersion) {
        self.touched.entry(side).or_default().advance(version.origin, version.lsn);
    }

    /// The last writes of one side of a foreign key that `writer` had not seen, by origin; empty if it had seen all.
    pub fn untold(&self, side: Digest, writer: &Writer<'_>) -> VersionVector {
        let Some(last) = self.touched.get(&side) else { return VersionVector::new() };
        let unseen = |(origin, lsn): &(NodeId, Lsn)| {
            *origin != writer.version.origin && *lsn > writer.vector.get(*origin)
        };
        last.iter().filter(unseen).collect()
    }

    /// Records that a row was deleted, changed its primary key, or lost a unique value. Returns whether an older,
    /// concurrent version may have been inserted locally afterward, in which case the row must be checked.
    pub fn deleted(&mut self, row: Digest, version: RowVersion) -> bool {
        self.tombstones.insert(Record::new(row, row, version), self.overflow.as_ref());
        self.arrivals.may_have_older(row, version)
    }

    /// For each origin, the last transaction that may have inserted an older version of a row after a delete with this
    /// `version`. These transactions may still be in progress.
    pub fn arrivals_before(&mut self, row: Digest, version: RowVersion) -> VersionVector {
        self.arrivals.older(row, version)
    }

    /// The latest retained delete of a row.
    pub fn tombstone(&self, row: Digest) -> Option<RowVersion> {
        let mut latest = None;
        self.tombstones.each(row, |record| latest = latest.max(Some(record.version())));
        latest
    }

    /// Whether no deletes or claims are retained, so that no lookup is needed.
    pub fn is_quiet(&self) -> bool {
        self.tombstones.is_empty() && self.claims.is_empty() && self.truncates.is_empty()
    }

    /// Records that a remote transaction inserts a row.
    pub fn arrived(&mut self, row: Digest, version: RowVersion) {
        self.arrivals.push(row, version);
    }

    /// Whether a remote transaction may have inserted the row after the decoded position of the local WAL.
    pub fn may_have_arrived(&mut self, row: Digest) -> bool {
        self.arrivals.may_have(row)
    }

    /// Records that the local WAL has been decoded up to the apply of the transaction `through` of `origin`.
    pub fn decoded(&mut self, origin: NodeId, through: Lsn) {
        self.arrivals.decoded(origin, through);
    }

    /// Whether the row has a retained delete that the writer had not seen.
    pub fn is_deleted_unseen(&self, row: Digest, writer: &Writer<'_>) -> bool {
        self.tombstones.any_unseen(row, writer, |_| true)
            && self.tombstone(row).is_some_and(|tombstone| !writer.has_seen(&tombstone))
    }

    /// Records that a write claims a unique value for a row. Returns whether an unseen write of another row also claims
    /// the value, in which case the row must be checked.
    pub fn claim(&mut self, value: Digest, row: Digest, writer: &Writer<'_>) -> bool {
        let beats = self.claims.any_unseen(value, writer, |claim| claim.row != row);
        self.claims.insert(Record::new(value, row, writer.version), self.overflow.as_ref());
        beats
    }

    /// For each origin, the last transaction that claims a unique value for another row and that `writer` had not seen.
    pub fn claims_unseen(&self, value: Digest, row: Digest, writer: &Writer<'_>) -> VersionVector {
        let mut last = VersionVector::new();
        self.claims.any_unseen(value, writer, |claim| {
            if claim.row != row {
                last.advance(claim.version().origin, claim.version().lsn);
            }
            false
        });
        last
    }

    /// The latest write that claims a unique value for a row other than `row` and is later than `version`. It takes the
    /// value from `row`, regardless of the current state of its own row.
    pub fn taken_by(&self, value: Digest, row: Digest, version: RowVersion) -> Option<RowVersion> {
        let mut latest = None;
        self.claims.each(value, |claim| {
            latest = latest.max((claim.row != row).then(|| claim.version()));
        });
        latest.filter(|claim| *claim > version)
    }

    /// Whether a transaction had seen all known transactions.
    pub fn has_seen_all(&self, writer: &Writer<'_>) -> bool {
        self.commits.iter().all(|(&origin, commits)| {
            let last = commits.last().map_or(Lsn::ZERO, |last| last.lsn);
            origin == writer.version.origin || last <= writer.vector.get(origin)
        })
    }

    /// Marks rows that lost a unique value to a later write as deleted, after the index was built from the spools.
    pub fn bury_losers(&mut self) {
        let Self { claims, tombstones, overflow, .. } = self;
        let mut records = claims.records().peekable();
        while let Some(mut winner) = records.next() {
            // The latest claim of the value, and the latest claim of another row than the winner's.
            let (value, mut runner_up) = (winner.key, None);
            while let Some(claim) = records.next_if(|claim| claim.key == value) {
                let (earlier, later) = match claim.version() > winner.version() {
                    true => (winner, claim),
                    false => (claim, winner),
                };
                runner_up = runner_up.max((earlier.row != later.row).then(|| earlier.version()));
                winner = later;
            }
            let Some(runner_up) = runner_up else { continue };
            claims.each(value, |claim| {
                let rival = if claim.row == winner.row { runner_up } else { winner.version() };
                if rival > claim.version() {
                    let tombstone = Record::new(claim.row, claim.row, claim.version());
                    tombstones.insert(tombstone, overflow.as_ref());
                }
            });
        }
    }

    /// The number of retained commits, deletes, claims, writes and arrivals. The cost does not grow with the number.
    pub fn len(&self) -> usize {
        let commits: usize = self.commits.values().map(Commits::len).sum();
        commits
            + self.writes.len()
            + self.tombstones.len()
            + self.claims.len()
            + self.arrivals.len()
    }

    /// Whether the history is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    pub(super) fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    pub(super) fn vector(entries: &[(u16, u64)]) -> VersionVector {
        entries.iter().map(|&(number, lsn)| (node(number), Lsn(lsn))).collect()
    }

    pub(super) fn version(origin: u16, lsn: u64, time: i64) -> RowVersion {
        RowVersion { commit_time: Timestamp(time), origin: node(origin), lsn: Lsn(lsn) }
    }

    pub(super) fn commit(lsn: u64, time: i64) -> Commit {
        Commit {
            lsn: Lsn(lsn),
            time: Timestamp(time),
            xid: u32::try_from(lsn).unwrap(),
            alone: false,
        }
    }

    pub(super) const ROW: Digest = Digest(7);
    pub(super) const OTHER: Digest = Digest(8);
    const VALUE: Digest = Digest(9);

    #[test]
    fn the_conflict_check_bound_precedes_the_first_unseen_commit() {
        let mut history = History::new(10);
        let of_three = |seen: &[(u16, u64)]| vector(seen);
        assert_eq!(
            history.bound(node(1), node(2), &of_three(&[]), Timestamp(99), WriteScope::Row).0,
            i64::MIN
        );
        history.committed(node(1), commit(5, 50), &vector(&[]));
        history.committed(node(1), commit(6, 60), &vector(&[]));
        history.committed(node(3), commit(9, 70), &vector(&[]));
        let bound = |seen: &[(u16, u64)]| {
            history.bound(node(1), node(2), &vector(seen), Timestamp(99), WriteScope::Row).0
        };
        assert_eq!(bound(&[(1, 6), (3, 9)]), 60, "what is not decoded yet is younger than this");
        assert_eq!(bound(&[(1, 5), (3, 9)]), 59);
        assert_eq!(bound(&[(1, 4), (3, 9)]), 49);
        assert_eq!(bound(&[(1, 6)]), 60);
    }

    #[test]
    fn untold_returns_the_writes_that_a_writer_had_not_seen() {
        let mut history = History::new(10);
        history.touch(ROW, version(1, 5, 50));
        history.touch(ROW, version(3, 9, 60));
        let vectors = [vector(&[]), vector(&[(1, 5)]), vector(&[(1, 5), (3, 9)])];
        let untold = |origin: u16, seen: usize, side: Digest| {
            let writer = Writer { version: version(origin, 20, 70), vector: &vectors[seen] };
            history.untold(side, &writer)
        };
        assert_eq!(untold(2, 0, ROW), vector(&[(1, 5), (3, 9)]));
        assert_eq!(untold(2, 1, ROW), vector(&[(3, 9)]));
        assert!(untold(2, 2, ROW).is_empty() && untold(2, 0, OTHER).is_empty());
        assert_eq!(untold(3, 0, ROW), vector(&[(1, 5)]), "its own it knows");
    }

    #[test]
    fn visibility_distinguishes_covered_from_concurrent_writes() {
        let mut history = History::new(10);
        history.committed(node(1), commit(5, 50_000_000), &vector(&[]));
        history.committed(node(3), commit(9, 70), &vector(&[]));
        let seen = |vector_of: &[(u16, u64)], writer: u16, time: i64, xid: u32| {
            let xid = (writer == 1 && xid > 0).then_some(xid);
            history.seen(node(1), &vector(vector_of), node(writer), Timestamp(time), xid)
        };
        assert_eq!(seen(&[(3, 9)], 3, 70, 0), Visibility::Covered);
        assert_eq!(seen(&[(3, 8)], 3, 70, 0), Visibility::Concurrent(Some(Lsn(9))));
        assert_eq!(seen(&[], 3, 69, 0), Visibility::Covered, "older than what is remembered");
        assert_eq!(seen(&[(1, 4)], 1, 50_000_000, 5), Visibility::Concurrent(Some(Lsn(5))));
        assert_eq!(seen(&[(1, 5)], 1, 50_000_000, 5), Visibility::Covered);
        assert_eq!(
            seen(&[(1, 5)], 1, 50_000_001, 6),
            Visibility::Concurrent(None),
            "not decoded yet"
        );
        assert_eq!(seen(&[(1, 5)], 1, 10, 2), Visibility::Covered, "long ago");
        assert_eq!(
            seen(&[(1, 4)], 1, 50_000_000, 0),
            Visibility::Concurrent(Some(Lsn(5))),
            "a copy"
        );
        assert_eq!(seen(&[(1, 5)], 1, 50_000_001, 0), Visibility::Covered, "an earlier life");
    }

    /// Node 2 and a copy of it resolve an update of node 1 that neither has applied yet.
    #[test]
    fn a_copied_node_needs_the_history_of_its_source_to_resolve_conflicts_identically() {
        let (old, value) = (vector(&[]), Digest(11));
        let late = Writer { version: version(1, 9, 40), vector: &old };
        let remember = |history: &mut History| {
            history.committed(node(2), commit(5, 50), &old);
            history.deleted(ROW, version(2, 5, 50));
            let later = Writer { version: version(2, 5, 50), vector: &old };
            history.claim(value, OTHER, &later);
        };
        let decides = |history: &History| {
            let taken = history.taken_by(value, Digest(1), late.version);
            (history.is_deleted_unseen(ROW, &late), taken)
        };
        let (mut source, mut copy, mut forgetful) =
            (History::new(10), History::new(10), History::new(10));
        remember(&mut source);
        remember(&mut copy);
        // This node knows only the commits after its copy was taken.
        forgetful.committed(node(2), commit(6, 60), &old);
        assert_eq!(decides(&copy), decides(&source));
        assert_eq!(decides(&source), (true, Some(version(2, 5, 50))));
        assert_ne!(decides(&forgetful), decides(&source));
    }

    #[test]
    fn a_new_incarnation_resets_stability_until_its_first_commit() {
        let mut history = History::new(10);
        history.deleted(ROW, version(1, 5, 50));
        history.committed(node(1), commit(5, 50), &vector(&[]));
        history.committed(node(2), commit(9, 60), &vector(&[(1, 5)]));
        let applied = vector(&[(2, 9)]);
        let stable =
            |history: &mut History| history.stable(node(1), &applied, [node(2)].into_iter());
        assert_eq!(stable(&mut history).get(node(1)), Lsn(5));
        // The copy from which the new incarnation starts may lack transactions that the old one had seen.
        history.reborn(node(2));
        assert_eq!(stable(&mut history).get(node(1)), Lsn(0));
        history.committed(node(2), commit(12, 90), &vector(&[(1, 5)]));
        assert_eq!(
            history.stable(node(1), &vector(&[(2, 12)]), [node(2)].into_iter()).get(node(1)),
            Lsn(5)
        );
    }

    #[test]
    fn the_history_of_a_removed_origin_is_pruned() {
        let mut history = History::new(10);
        history.committed(node(1), commit(5, 70), &vector(&[]));
        history.committed(node(3), commit(7, 50), &vector(&[]));
        history.deleted(ROW, version(3, 7, 50));
        history.committed(node(2), commit(9, 60), &vector(&[(1, 5)]));
        let members = [node(2)];
        let stable = history.stable(node(1), &vector(&[(2, 9), (3, 7)]), members.into_iter());
        assert_eq!(
            (stable.get(node(3)), stable.get(node(1))),
            (Lsn(0), Lsn(5)),
            "node 2 has not seen it"
        );
        assert_eq!(
            history.in_order(&stable).get(node(1)),
            Lsn(4),
            "kept as long as what is earlier"
        );
        history.committed(node(2), commit(10, 80), &vector(&[(1, 5), (3, 7)]));
        let stable = history.stable(node(1), &vector(&[(2, 10), (3, 7)]), members.into_iter());
        assert_eq!(history.in_order(&stable).get(node(1)), Lsn(5));
        assert!(history.tombstone(ROW).is_some());
        assert!(!history.forget(&stable, 1), "that was all");
        assert!(history.tombstone(ROW).is_none());
    }

    #[test]
    fn pruning_on_a_single_node_does_not_affect_later_writes() {
        let mut history = History::new(10);
        history.committed(node(1), commit(5, 50), &vector(&[]));
        let stable = history.stable(node(1), &vector(&[]), std::iter::empty());
        assert_eq!(stable.get(node(1)), Lsn(5), "nobody else is there");
        history.forget(&stable, usize::MAX);
        history.committed(node(1), commit(6, 60), &vector(&[]));
        history.deleted(ROW, version(1, 6, 60));
        // While a change is quarantined, the pruning position does not advance.
        let forgotten = history.forgotten().clone();
        history.forget(&forgotten, usize::MAX);
        assert!(history.tombstone(ROW).is_some() && history.remembers(node(1), Lsn(6)));
    }

    #[test]
    fn a_tombstone_is_retained_until_it_is_stable() {
        let mut history = History::new(10);
        assert!(!history.deleted(ROW, version(1, 5, 50)));
        let unaware = vector(&[]);
        let late = Writer { version: version(2, 8, 40), vector: &unaware };
        assert!(history.is_deleted_unseen(ROW, &late));
        let members = [node(2), node(3)];
        // Node 2 commits something that has seen the delete; it is known here and not applied.
        history.committed(node(2), commit(9, 60), &vector(&[(1, 5)]));
        history.committed(node(3), commit(3, 60), &vector(&[(1, 5), (2, 9)]));
        let stable = history.stable(node(1), &vector(&[(3, 3)]), members.into_iter());
        assert_eq!(stable.get(node(1)), Lsn(0));
        history.forget(&stable, usize::MAX);
        assert!(history.is_deleted_unseen(ROW, &late));
        // Once it is applied, all later transactions of node 2 have seen the delete.
        let stable = history.stable(node(1), &vector(&[(2, 9), (3, 3)]), members.into_iter());
        assert_eq!(stable.get(node(1)), Lsn(5));
        history.forget(&stable, usize::MAX);
        assert!(!history.is_deleted_unseen(ROW, &late) && history.tombstone(ROW).is_none());
    }

    #[test]
    fn a_winning_claim_is_retained_as_long_as_the_losing_claim() {
        let mut history = History::new(10);
        let unaware = vector(&[]);
        for (origin, lsn, time, row) in [(1, 5, 50, ROW), (2, 6, 60, OTHER)] {
            history.committed(node(origin), commit(lsn, time), &unaware);
            let version = version(origin, lsn, time);
            history.claim(VALUE, row, &Writer { version, vector: &unaware });
        }
        let stable = history.in_order(&vector(&[(2, 6)]));
        assert_eq!(stable.get(node(2)), Lsn(5), "the earlier one of node 1 is not stable");
        assert_eq!(history.in_order(&vector(&[(1, 5), (2, 6)])).get(node(2)), Lsn(6));
        history.bury_losers();
        assert_eq!(history.tombstone(ROW), Some(version(1, 5, 50)));
        assert_eq!(history.tombstone(OTHER), None);
    }

    #[test]
    fn decoding_a_delete_detects_older_inserts_that_were_already_applied() {
        let mut history = History::new(1);
        history.arrived(ROW, version(2, 4, 40));
        assert!(history.deleted(ROW, version(1, 5, 50)), "the row that arrived is older");
        assert_eq!(history.arrivals_before(ROW, version(1, 5, 50)), vector(&[(2, 4)]));
        history.arrived(OTHER, version(2, 5, 45));
        assert!(history.deleted(Digest(1), version(1, 6, 60)), "more arrived than is remembered");
        history.decoded(node(2), Lsn(5));
        assert!(!history.deleted(ROW, version(1, 7, 70)));
    }

    #[test]
    fn a_claim_conflicts_only_with_claims_of_other_rows() {
        let mut history = History::new(10);
        let (unaware, aware) = (vector(&[]), vector(&[(1, 5)]));
        let first = Writer { version: version(1, 5, 50), vector: &unaware };
        assert!(!history.claim(VALUE, ROW, &first) && !history.claim(VALUE, ROW, &first));
        let seen = Writer { version: version(2, 6, 60), vector: &aware };
        assert!(!history.claim(VALUE, OTHER, &seen), "it had seen the first let it go");
        let clash = Writer { version: version(3, 6, 40), vector: &unaware };
        assert!(history.claim(VALUE, Digest(1), &clash));
        assert_eq!(history.claims_unseen(VALUE, Digest(1), &clash), vector(&[(1, 5), (2, 6)]));
        assert_eq!(history.claims_unseen(VALUE, OTHER, &seen), vector(&[(3, 6)]));
        assert_eq!(history.taken_by(VALUE, Digest(1), clash.version), Some(seen.version));
        assert_eq!(history.taken_by(VALUE, OTHER, seen.version), None);
    }
}
