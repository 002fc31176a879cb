//! Checks that the history matches a simple model, whether its entries are in memory or in storage.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use synapsedb_core::history::{
    Commit, Digest, Extent, History, KnownWrite, Overflow, Storage, WriteScope, Writer,
};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::policy::{self, Effect};
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::{RowVersion, VersionVector};

#[derive(Debug, Default)]
struct Usage {
    is_full: AtomicBool,
    bytes: AtomicU64,
    reads: AtomicU64,
}

#[derive(Debug)]
struct Disk(Arc<Usage>);

#[derive(Debug)]
struct Bytes(Mutex<Vec<u8>>, Arc<Usage>);

impl Storage for Disk {
    fn allocate(&self, bytes: u64) -> Option<Arc<dyn Extent>> {
        self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        Some(Arc::new(Bytes(Mutex::new(vec![0; bytes as usize]), self.0.clone())))
    }
}

impl Extent for Bytes {
    fn write(&self, offset: u64, bytes: &[u8]) -> bool {
        self.0.lock().unwrap()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        !self.1.is_full.load(Ordering::Relaxed)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) {
        self.1.reads.fetch_add(1, Ordering::Relaxed);
        buffer.copy_from_slice(&self.0.lock().unwrap()[offset as usize..][..buffer.len()]);
    }
}

impl Drop for Bytes {
    fn drop(&mut self) {
        self.1.bytes.fetch_sub(self.0.lock().unwrap().len() as u64, Ordering::Relaxed);
    }
}

fn limited(entries_max: usize) -> (History, Arc<Usage>) {
    let usage = Arc::<Usage>::default();
    let storage = Arc::new(Disk(usage.clone()));
    (History::new(10).with_overflow(Overflow { storage, entries_max }), usage)
}

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

#[derive(Clone, Debug)]
enum Step {
    /// A transaction that lags behind the others by `lag` steps, deletes a row and claims a value for another.
    Write {
        origin: u16,
        lag: u64,
        skew: i64,
        deleted: u8,
        value: u8,
        row: u8,
        alone: bool,
    },
    Regroup {
        origin: u16,
        back: u64,
    },
    Prune {
        origin: u16,
        back: u64,
    },
    Merge,
    FillDisk(bool),
    BuryLosers,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write = (1u16..=3, 0u64..60, -3i64..3, 0u8..8, 0u8..8, 0u8..8, any::<bool>()).prop_map(
        |(origin, lag, skew, deleted, value, row, alone)| Step::Write {
            origin,
            lag,
            skew,
            deleted,
            value,
            row,
            alone,
        },
    );
    let step = prop_oneof![
        100 => write,
        10 => (1u16..=3, 0u64..100).prop_map(|(origin, back)| Step::Regroup { origin, back }),
        3 => (1u16..=3, 0u64..100).prop_map(|(origin, back)| Step::Prune { origin, back }),
        10 => Just(Step::Merge),
        2 => prop::bool::weighted(0.2).prop_map(Step::FillDisk),
        1 => Just(Step::BuryLosers),
    ];
    prop::collection::vec(step, 0..500)
}

/// All deletes and claims, in lists.
#[derive(Default)]
struct Model {
    deletes: Vec<(Digest, RowVersion)>,
    claims: Vec<(Digest, Digest, RowVersion)>,
}

impl Model {
    fn rivals(&self, value: Digest, row: Digest) -> impl Iterator<Item = RowVersion> {
        let rivals = self.claims.iter().filter(move |claim| claim.0 == value && claim.1 != row);
        rivals.map(|claim| claim.2)
    }

    fn check(&self, history: &History, value: Digest, row: Digest, writer: &Writer<'_>) {
        let tombstone = self.deletes.iter().filter(|it| it.0 == row).map(|it| it.1).max();
        assert_eq!(history.tombstone(row), tombstone);
        let unseen = tombstone.is_some_and(|tombstone| !writer.has_seen(&tombstone));
        assert_eq!(history.is_deleted_unseen(row, writer), unseen);
        let unseen = self.rivals(value, row).filter(|rival| !writer.has_seen(rival));
        let unseen = unseen.map(|rival| (rival.origin, rival.lsn)).collect();
        assert_eq!(history.claims_unseen(value, row, writer), unseen);
        let old = RowVersion { commit_time: Timestamp(0), ..writer.version };
        let later = self.rivals(value, row).filter(|rival| *rival > old).max();
        assert_eq!(history.taken_by(value, row, old), later);
    }

    fn bury_losers(&mut self) {
        let claims = self.claims.iter();
        let losers = claims.filter(|it| self.rivals(it.0, it.1).any(|rival| rival > it.2));
        let losers: Vec<_> = losers.map(|it| (it.1, it.2)).collect();
        self.deletes.extend(losers);
    }
}

/// The history's information about commits, as seen by a writer.
fn about_commits(history: &History, writer: &Writer<'_>) -> String {
    let RowVersion { origin, commit_time, .. } = writer.version;
    let about = |other: NodeId| {
        let seen = writer.vector.get(other);
        let then = Timestamp(seen.0 as i64);
        (
            history.commit(other, seen),
            history.only_commit_at(other, then),
            history.seen(node(1), writer.vector, other, then, None),
            history.stamped(other, then),
            history.stamped_until(then),
        )
    };
    let bound = |replaces| history.bound(node(1), origin, writer.vector, commit_time, replaces);
    let bounds = [WriteScope::Row, WriteScope::Part].map(bound);
    format!("{:?}", ([1, 2, 3].map(node).map(about), bounds, history.in_order(writer.vector)))
}

fn run(steps: Vec<Step>, entries_max: usize) {
    let (stored, usage) = limited(entries_max);
    let (mut both, mut model, mut merging) = ([History::new(10), stored], Model::default(), None);
    for (now, step) in (100u64..).zip(steps) {
        match step {
            Step::Write { origin, lag, skew, deleted, value, row, alone } => {
                let (origin, lsn, time) = (node(origin), Lsn(now), Timestamp(now as i64 + skew));
                let vector =
                    [1, 2, 3].map(|other| (node(other), Lsn(now - lag))).into_iter().collect();
                let version = RowVersion { commit_time: time, origin, lsn };
                let writer = Writer { version, vector: &vector };
                let [deleted, value, row] = [deleted, value, row].map(|key| Digest(key.into()));
                let beats = model.rivals(value, row).any(|rival| !writer.has_seen(&rival));
                assert_eq!(about_commits(&both[0], &writer), about_commits(&both[1], &writer));
                for history in &mut both {
                    model.check(history, value, row, &writer);
                    history.committed(origin, Commit { lsn, time, xid: 1, alone }, &vector);
                    history.deleted(deleted, version);
                    assert_eq!(history.claim(value, row, &writer), beats);
                }
                model.deletes.push((deleted, version));
                model.claims.push((value, row, version));
            }
            Step::Regroup { origin, back } => {
                for history in &mut both {
                    let Some(commit) = history.commit(node(origin), Lsn(now - back)) else { break };
                    let commit = Commit { alone: false, ..commit };
                    history.committed(node(origin), commit, &VersionVector::new());
                    assert_eq!(history.commit(node(origin), commit.lsn), Some(commit));
                }
            }
            Step::Prune { origin, back } => {
                let stable = VersionVector::from_iter([(node(origin), Lsn(now - back))]);
                both.iter_mut().for_each(|history| assert!(!history.forget(&stable, 1)));
                model.deletes.retain(|it| it.1.lsn > stable.get(it.1.origin));
                model.claims.retain(|it| it.2.lsn > stable.get(it.2.origin));
            }
            // Other steps happen between the start of a merge and its end.
            Step::Merge => match merging.take() {
                Some(merged) => both[1].finish_merge(&merged),
                None => merging = both[1].next_merge().and_then(|merge| merge.run()),
            },
            Step::FillDisk(is_full) => usage.is_full.store(is_full, Ordering::Relaxed),
            Step::BuryLosers => {
                both.iter_mut().for_each(History::bury_losers);
                model.bury_losers();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn results_do_not_depend_on_the_memory_limit(steps in steps(), entries_max in 1usize..20) {
        run(steps, entries_max);
    }
}

#[test]
fn a_long_history_is_stored_searched_with_few_reads_and_released() {
    const COUNT: u64 = 200_000;
    let (mut history, usage) = limited(COUNT as usize / 16);
    let key = |number: u64| Digest(u128::from(number.wrapping_mul(0x9E37_79B9_7F4A_7C15)));
    let version =
        |lsn| RowVersion { commit_time: Timestamp(lsn as i64), origin: node(1), lsn: Lsn(lsn) };
    let nothing = VersionVector::new();
    for lsn in 1..=COUNT {
        let writer = Writer { version: version(lsn), vector: &nothing };
        let commit = Commit { lsn: Lsn(lsn), time: Timestamp(lsn as i64), xid: 1, alone: true };
        history.committed(node(1), commit, &nothing);
        assert!(!history.is_deleted_unseen(key(lsn), &writer));
        history.deleted(key(lsn), version(lsn));
    }
    assert_eq!(usage.reads.load(Ordering::Relaxed), 0, "a writer that has seen everything");
    assert!(usage.bytes.load(Ordering::Relaxed) > COUNT * 70);
    let merged = history.next_merge().unwrap().run().unwrap();
    history.finish_merge(&merged);
    drop(merged);
    for lsn in (1..=COUNT).step_by(97) {
        usage.reads.store(0, Ordering::Relaxed);
        assert_eq!(history.tombstone(key(lsn)), Some(version(lsn)));
        assert_eq!(history.tombstone(key(COUNT + lsn)), None);
        assert_eq!(history.commit_at(node(1), Timestamp(lsn as i64)).unwrap().lsn, Lsn(lsn));
        assert!(usage.reads.load(Ordering::Relaxed) <= 7);
    }
    history.forget(&VersionVector::from_iter([(node(1), Lsn(COUNT))]), 1);
    assert_eq!(usage.bytes.load(Ordering::Relaxed), 0);
}

const TABLE: Digest = Digest(99);

#[derive(Clone, Debug)]
enum PolicyStep {
    /// A transaction that lags behind the others by `lag` steps and changes these rows.
    Write {
        origin: u16,
        lag: u64,
        changes: Vec<(u8, u8, u16)>,
    },
    Settle {
        row: u8,
        nth: usize,
        settled: bool,
    },
    Truncate {
        origin: u16,
        lag: u64,
    },
    /// For each origin, by how many steps the stable and the applied position lag.
    Prune {
        stable: [u64; 3],
        applied: [u64; 3],
    },
    Merge,
    FillDisk(bool),
}

fn policy_steps() -> impl Strategy<Value = Vec<PolicyStep>> {
    let changes = prop::collection::vec((0u8..12, 0u8..3, 0u16..4), 1..4);
    let lags = |max: u64| [0..max, 0..max, 0..max];
    let step = prop_oneof![
        60 => (1u16..=3, 0u64..30, changes)
            .prop_map(|(origin, lag, changes)| PolicyStep::Write { origin, lag, changes }),
        10 => (0u8..12, 0usize..4, any::<bool>())
            .prop_map(|(row, nth, settled)| PolicyStep::Settle { row, nth, settled }),
        2 => (1u16..=3, 0u64..30).prop_map(|(origin, lag)| PolicyStep::Truncate { origin, lag }),
        5 => (lags(60), lags(10))
            .prop_map(|(stable, applied)| PolicyStep::Prune { stable, applied }),
        10 => Just(PolicyStep::Merge),
        2 => prop::bool::weighted(0.2).prop_map(PolicyStep::FillDisk),
    ];
    prop::collection::vec(step, 0..400)
}

/// All writes under a policy, modified in place and pruned by `policy::forgettable`.
#[derive(Default)]
struct PolicyModel {
    rows: BTreeMap<Digest, Vec<KnownWrite>>,
    order: BTreeMap<NodeId, VecDeque<(RowVersion, Digest)>>,
}

impl PolicyModel {
    fn write(&mut self, row: Digest, mut write: KnownWrite) -> bool {
        let writes = self.rows.entry(row).or_default();
        let unseen = writes.iter().any(|known| !write.as_write().covers(known.version));
        self.order.entry(write.version.origin).or_default().push_back((write.version, row));
        match writes.last_mut().filter(|last| last.version == write.version) {
            Some(last) if (last.effect, write.effect) == (Effect::Insert, Effect::Update) => {}
            Some(last) => {
                write.changed.extend(&last.changed);
                *last = write;
            }
            None => writes.push(write),
        }
        unseen
    }

    fn prune(&mut self, stable: &VersionVector, applied: &VersionVector) {
        let is_stable = |version: RowVersion| version.lsn <= stable.get(version.origin);
        let is_applied = |version: RowVersion| version.lsn <= applied.get(version.origin);
        for order in self.order.values_mut() {
            while let Some(&(version, row)) = order.front().filter(|first| is_stable(first.0)) {
                let writes = self.rows.get_mut(&row).unwrap();
                let has = |writes: &[KnownWrite]| writes.iter().any(|it| it.version == version);
                if has(writes) {
                    let all: Vec<_> = writes.iter().map(KnownWrite::as_write).collect();
                    writes.drain(..policy::forgettable(&all, is_stable, is_applied));
                }
                if has(writes) {
                    break;
                }
                order.pop_front();
            }
        }
    }
}

fn at(origin: u16, lsn: u64) -> RowVersion {
    RowVersion { commit_time: Timestamp(lsn as i64), origin: node(origin), lsn: Lsn(lsn) }
}

fn behind(now: u64, lags: [u64; 3]) -> VersionVector {
    (1..).zip(lags).map(|(origin, lag)| (node(origin), Lsn(now - lag))).collect()
}

fn run_policy(steps: Vec<PolicyStep>, entries_max: usize) {
    let (mut history, usage) = limited(entries_max);
    let (mut model, mut merging) = (PolicyModel::default(), None);
    let mut applied_here = VersionVector::from_iter([(node(1), Lsn(u64::MAX))]);
    for (now, step) in (100u64..).zip(steps) {
        match step {
            PolicyStep::Write { origin, lag, changes } => {
                let (version, vector) = (at(origin, now), behind(now, [lag; 3]));
                for (row, effect, column) in changes {
                    let effect = [Effect::Insert, Effect::Update, Effect::Delete][effect as usize];
                    let (row, mut write) =
                        (Digest(row.into()), KnownWrite::forgotten(version, effect));
                    (write.vector, write.changed) = (vector.clone(), BTreeSet::from([column]));
                    let writer = Writer { version, vector: &vector };
                    let mut known = model.rows.get(&row).into_iter().flatten();
                    let missed = known.any(|it| it.settled && !writer.has_seen(&it.version));
                    assert_eq!(history.missed(row, &writer), missed);
                    assert_eq!(history.wrote(TABLE, row, write.clone()), model.write(row, write));
                }
            }
            PolicyStep::Settle { row, nth, settled } => {
                let row = Digest(row.into());
                if let Some(write) = model.rows.entry(row).or_default().iter_mut().nth_back(nth)
                    && std::mem::replace(&mut write.settled, settled) != settled
                {
                    history.set_settled(row, write.version, settled);
                    let order = model.order.entry(write.version.origin).or_default();
                    order.push_back((write.version, row));
                }
            }
            PolicyStep::Truncate { origin, lag } => {
                let writer = Writer { version: at(origin, now), vector: &behind(now, [lag; 3]) };
                history.truncated(TABLE, &writer);
                let writes = model.rows.values_mut().flatten();
                writes.for_each(|write| write.truncated |= writer.has_seen(&write.version));
            }
            PolicyStep::Prune { stable, applied } => {
                applied_here.merge(&behind(now, applied));
                history.stable(node(1), &applied_here, std::iter::empty());
                assert!(!history.forget(&behind(now, stable), usize::MAX));
                model.prune(&behind(now, stable), &applied_here);
            }
            PolicyStep::Merge => match merging.take() {
                Some(merged) => history.finish_merge(&merged),
                None => merging = history.next_merge().and_then(|merge| merge.run()),
            },
            PolicyStep::FillDisk(is_full) => usage.is_full.store(is_full, Ordering::Relaxed),
        }
        for (row, writes) in &model.rows {
            assert_eq!(&history.writes(*row), writes);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn writes_under_a_policy_follow_the_model(
        steps in policy_steps(),
        entries_max in prop_oneof![1usize..40, Just(100_000)],
    ) {
        run_policy(steps, entries_max);
    }
}

#[test]
fn writes_under_a_policy_are_stored_without_reads_and_released() {
    const COUNT: u64 = 50_000;
    let (mut history, usage) = limited(1_000);
    // Every other write is to the same row, as to a counter.
    let row = |lsn: u64| Digest((lsn * (lsn % 2)).into());
    for lsn in 1..=COUNT {
        let write = KnownWrite::forgotten(at(1, lsn), Effect::Update);
        assert!(
            !history.missed(row(lsn), &Writer { version: write.version, vector: &write.vector })
        );
        assert!(!history.wrote(TABLE, row(lsn), write));
    }
    assert_eq!(usage.reads.load(Ordering::Relaxed), 0, "a writer that has seen everything");
    assert!(usage.bytes.load(Ordering::Relaxed) > COUNT * 100);
    assert_eq!(history.writes(row(2)).len() as u64, COUNT / 2);
    while let Some(merge) = history.next_merge() {
        history.finish_merge(&merge.run().unwrap());
    }
    history.stable(node(1), &VersionVector::new(), std::iter::empty());
    for stable in [COUNT / 2, COUNT] {
        while history.forget(&VersionVector::from_iter([(node(1), Lsn(stable))]), 10_000) {}
        assert_eq!(history.len() as u64, COUNT - stable);
    }
    assert_eq!(usage.bytes.load(Ordering::Relaxed), 0);
}
