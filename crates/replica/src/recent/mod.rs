//! The conflict history of this node. The publisher and the apply workers record recent writes in it, and it is rebuilt
//! from the spools at startup. A write is pruned when every member has seen it.

pub mod duplicates;
pub mod equality;
pub mod foreign_keys;
pub mod inherited;
pub mod keys;
pub mod maintenance;
pub(crate) mod marking;
pub mod orphans;
pub mod outcome;
pub mod policies;
pub mod rebuild;
pub mod rechecks;
pub mod retries;
pub mod rewrites;
pub mod truncated;
pub(crate) mod visibility;
pub mod writers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use parking_lot::{Mutex, MutexGuard};
use synapsedb_core::change::{Change, OldTuple, Value};
use synapsedb_core::history::{
    Commit, Digest, History, KnownWrite, Overflow, UndecodedVisibility, Writer,
};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::policy::{self, Effect};
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_spool::{Frame, Header, Spool, Spools};
use tokio::sync::watch;

use super::global::branches::Branches;
use super::terms::TermTracker;
use super::this_node::ThisNode;
use super::this_node::temporary_files::HistoryFile;
use duplicates::Duplicates;
use foreign_keys::OrphanCandidates;
use keys::RowKeys;
use orphans::OrphanChecks;
use outcome::Outcomes;
use rechecks::{RecheckTarget, Rechecks};
use retries::Retries;
use rewrites::Rewrites;
use truncated::TruncatedRowWriters;
use visibility::OwnCommits;

/// The memory that the history needs per [`Overflow::entries_max`]: a delete, a unique value, a write under a policy,
/// and a share of commits.
const HISTORY_ENTRY_BYTES: usize = 384;

/// This node's conflict history, with the checks that are pending on it.
pub struct RecentWrites {
    /// The local node.
    pub node: Arc<ThisNode>,
    /// The spools of all origins.
    pub spools: Arc<Spools>,
    /// The index of recent writes.
    history: Mutex<History>,
    /// How far the local WAL has been decoded into it.
    decoded: watch::Sender<Lsn>,
    /// The applied transactions that have been decoded since the spools were opened.
    decoded_vector: Mutex<VersionVector>,
    undecoded: Mutex<UndecodedVisibility>,
    /// The origins, including this node, whose spools have been read at startup.
    rebuilt: watch::Sender<BTreeSet<NodeId>>,
    /// The local commits that may not be visible yet.
    pub own_commits: OwnCommits,
    /// The routers' recent commit markers.
    pub outcomes: Outcomes,
    /// The table rewrites that hide the writers of rows.
    pub rewrites: Rewrites,
    /// Shared with the routers.
    pub marking: Arc<marking::MarkingRules>,
    pub(crate) truncated: TruncatedRowWriters,
    /// The pending foreign key checks.
    pub orphans: OrphanChecks,
    /// The pending rechecks of local writes that were decoded late.
    pub rechecks: Rechecks,
    /// The retries that wait for an apply worker.
    pub retries: Retries,
    /// The primary terms and their orphans.
    pub terms: TermTracker,
    /// The unfinished global transactions.
    pub branches: Arc<Branches>,
    /// The global transactions that arrived twice.
    pub duplicates: Duplicates,
    /// See [`RecentWrites::catalog`].
    catalog: AtomicU64,
}

/// The source of a write that is recorded in the conflict history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSource {
    /// The write was decoded from the local WAL.
    Local,
    /// The write comes from another node and is being applied now.
    Remote,
    /// The write was applied, and decoded from the local WAL, before the agent started.
    Known,
}

impl RecentWrites {
    /// Creates an empty history.
    pub fn new(node: Arc<ThisNode>, spools: Arc<Spools>) -> Self {
        let config = &node.config;
        let overflow = Overflow {
            storage: Arc::new(HistoryFile::new(spools.folder())),
            entries_max: config.history_memory_bytes / HISTORY_ENTRY_BYTES,
        };
        Self {
            history: Mutex::new(History::new(config.arrivals_max).with_overflow(overflow)),
            decoded: watch::Sender::new(Lsn::ZERO),
            decoded_vector: Mutex::new(VersionVector::new()),
            undecoded: Mutex::default(),
            rebuilt: watch::Sender::new(BTreeSet::new()),
            own_commits: OwnCommits::default(),
            outcomes: Outcomes::new(config.outcomes_max, config.outcomes_keep_ms),
            rewrites: Rewrites::default(),
            marking: Arc::default(),
            truncated: TruncatedRowWriters::default(),
            orphans: OrphanChecks::default(),
            rechecks: Rechecks::default(),
            retries: Retries::default(),
            terms: TermTracker::new(node.clone(), spools.clone()),
            branches: Arc::new(Branches::new(node.clone())),
            duplicates: Duplicates::default(),
            catalog: AtomicU64::new(0),
            node,
            spools,
        }
    }

    /// Locks the index. The guard must not be held across an await.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records that the local WAL contains the applied transaction `lsn` of `origin`.
    pub fn note_decoded_apply(&self, origin: NodeId, lsn: Lsn) {
        self.decoded_vector.lock().advance(origin, lsn);
        self.history().decoded(origin, lsn);
    }

    /// The last applied transaction of `origin` that has been decoded since the spools were opened.
    pub fn last_decoded(&self, origin: NodeId) -> Lsn {
        self.decoded_vector.lock().get(origin)
    }

    /// The header in the first frame of a transaction of `origin`, with everything that the transaction had seen.
    pub fn header(&self, origin: NodeId, frame: &Frame) -> Option<Header> {
        let mut header = frame.header()?;
        self.duplicates.complete(origin, &mut header);
        Some(header)
    }

    /// The transactions in a spool that have no effect on this node: orphans, and skipped copies.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub(crate) async fn absent(&self, spool: &Spool) -> Result<BTreeSet<Lsn>> {
        let mut absent = self.terms.absent_orphans(spool).await?;
        absent.extend(self.duplicates.skipped_of(spool.id().origin));
        Ok(absent)
    }

    /// A version that increases when a table or a policy may have changed, which invalidates cached definitions.
    pub fn catalog(&self) -> u64 {
        self.catalog.load(Ordering::Acquire)
    }

    /// Records that a local table or policy may have changed.
    pub fn catalog_changed(&self) {
        self.catalog.fetch_add(1, Ordering::Release);
    }

    /// Queues checks for child rows that may have lost their parents.
    pub fn look_for_orphans(&self, orphans: Vec<OrphanCandidates>) {
        self.orphans.look_for(orphans, self.node.config.foreign_key_parents_max);
    }

    /// Records that the local WAL has been decoded up to `lsn`.
    pub fn set_decoded(&self, lsn: Lsn) {
        self.decoded.send_if_modified(|decoded| std::mem::replace(decoded, lsn) < lsn);
    }

    /// Waits until the local WAL has been decoded up to `lsn`.
    ///
    /// # Errors
    /// The wait exceeds `limit` because the publisher has stalled, which its status reports.
    pub async fn wait_decoded(&self, lsn: Lsn, limit: Duration) -> Result<()> {
        let mut decoded = self.decoded.subscribe();
        match tokio::time::timeout(limit, decoded.wait_for(|decoded| *decoded >= lsn)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => bail!(
                "the local WAL is decoded only up to {}, but {lsn} is required; check the publisher's status",
                *self.decoded.borrow()
            ),
        }
    }

    /// Waits until the spool of `origin` has been read at startup.
    pub async fn wait_rebuilt(&self, origin: NodeId) -> Result<()> {
        let mut rebuilt = self.rebuilt.subscribe();
        rebuilt
            .wait_for(|rebuilt| rebuilt.contains(&origin))
            .await
            .context("the conflict history was closed")?;
        Ok(())
    }
}

/// The version of every row that a transaction of `origin` writes.
pub fn version(origin: NodeId, header: &Header) -> RowVersion {
    RowVersion { commit_time: header.commit_time, origin, lsn: header.commit_lsn }
}

/// Records a commit, and whether it is applied individually (see [`Commit::alone`]).
pub fn note_commit(history: &mut History, origin: NodeId, header: &Header, alone: bool) {
    note_commit_of(history, origin, header, &header.vector, alone);
}

fn note_commit_of(
    history: &mut History,
    origin: NodeId,
    header: &Header,
    seen: &VersionVector,
    alone: bool,
) {
    let Header { commit_lsn: lsn, commit_time: time, xid, .. } = *header;
    let commit = Commit { lsn, time, xid, alone };
    history.committed(origin, commit, seen);
}

/// Whether [`note`] needs a change of this kind. The change is not decoded for this.
pub fn concerns(keys: &RowKeys, raw: &[u8], side: WriteSource) -> bool {
    if keys.policy().is_some() {
        return matches!(raw.first(), Some(b'I' | b'U' | b'D'));
    }
    match raw.first() {
        Some(b'I') => side == WriteSource::Remote || keys.has_claims(),
        Some(b'U') => keys.has_claims() || matches!(raw.get(5), Some(b'K' | b'O')),
        Some(b'D') => true,
        _ => false,
    }
}

/// Records the deletes and claims of a change. Returns whether it may conflict with a concurrent write, and therefore
/// needs conflict resolution.
pub fn note(
    history: &mut History,
    keys: &RowKeys,
    change: &Change<'_>,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    if matches!(change, Change::Truncate { .. }) {
        history.truncated(keys.table, writer);
        return side == WriteSource::Remote
            && !history.unseen_inserts(keys.table, writer).is_empty();
    }
    let closely = keys.policy().is_some() && note_writes(history, keys, change, writer, side);
    note_places(history, keys, change, writer, side) || closely
}

/// Records a change of a table with a non-default policy. For a remote change, returns whether a concurrent write is
/// known; for a local change, whether a concurrent write was resolved without it.
fn note_writes(
    history: &mut History,
    keys: &RowKeys,
    change: &Change<'_>,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    let mut wrote = |row: Option<Digest>, effect: Effect, changed: BTreeSet<u16>| {
        let (version, vector) = (writer.version, writer.vector.clone());
        let (settled, truncated) = (true, false);
        let write = KnownWrite { version, vector, effect, changed, settled, truncated };
        let Some(row) = row else { return false };
        let missed = side == WriteSource::Local && history.missed(row, writer);
        let unseen = history.wrote(keys.table, row, write) && side == WriteSource::Remote;
        if unseen {
            history.set_settled(row, version, false);
        }
        missed || unseen
    };
    match change {
        Change::Insert { new, .. } => wrote(keys.row(new), Effect::Insert, keys.changed(None, new)),
        Change::Update { old, new, .. } => {
            let (before, row) = (old.as_ref().map(old_values), keys.row(new));
            match before.and_then(|before| keys.row(before)).filter(|before| Some(*before) != row) {
                Some(before) => {
                    let left = wrote(Some(before), Effect::Delete, BTreeSet::new());
                    wrote(row, Effect::Insert, keys.changed(None, new)) || left
                }
                None => wrote(row, Effect::Update, keys.changed(before, new)),
            }
        }
        Change::Delete { old, .. } => {
            wrote(keys.row(old_values(old)), Effect::Delete, BTreeSet::new())
        }
        Change::Truncate { .. } => false,
    }
}

fn note_places(
    history: &mut History,
    keys: &RowKeys,
    change: &Change<'_>,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    match change {
        Change::Insert { new, .. } => note_new(history, keys, new, writer, side),
        Change::Update { old, new, .. } => {
            let Some(row) = keys.row(new) else { return false };
            let before = old.as_ref().and_then(|old| keys.row(old_values(old)));
            let mut closely = false;
            match before.filter(|before| *before != row) {
                Some(before) => {
                    closely |= note_delete(history, keys, before, writer, side);
                    closely |= note_new(history, keys, new, writer, side);
                }
                None => {
                    for value in keys.claims(new) {
                        closely |= history.claim(value, row, writer);
                    }
                }
            }
            closely
        }
        Change::Delete { old, .. } => match keys.row(old_values(old)) {
            Some(row) => note_delete(history, keys, row, writer, side),
            None => false,
        },
        Change::Truncate { .. } => false,
    }
}

fn note_delete(
    history: &mut History,
    keys: &RowKeys,
    row: Digest,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    history.deleted(row, writer.version)
        && match side {
            WriteSource::Local => true,
            WriteSource::Remote => !history.losing_inserts(keys.table, row, writer).is_empty(),
            WriteSource::Known => false,
        }
}

fn note_new(
    history: &mut History,
    keys: &RowKeys,
    new: &[Value<'_>],
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    let Some(row) = keys.row(new) else { return false };
    let mut closely = note_row(history, row, writer, side);
    closely |= side == WriteSource::Remote && note_inserter(history, keys.table, writer);
    for value in keys.claims(new) {
        closely |= history.claim(value, row, writer);
    }
    closely
}

/// Records that a remote transaction inserts into a table. The result is that of [`note`].
pub fn note_inserter(history: &mut History, table: Digest, writer: &Writer<'_>) -> bool {
    history.inserts_into(table, writer.version);
    history.is_truncated_unseen(table, writer)
}

/// Records a new row, except for its unique values. The result is that of [`note`].
pub fn note_row(
    history: &mut History,
    row: Digest,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    if side == WriteSource::Remote {
        history.arrived(row, writer.version);
    }
    history.is_deleted_unseen(row, writer)
}

/// For each origin, the last known concurrent transaction that may conflict with a local change. It may not be applied
/// yet.
pub fn unseen_by(
    history: &mut History,
    keys: &RowKeys,
    change: &Change<'_>,
    writer: &Writer<'_>,
) -> VersionVector {
    let (old, new) = change.rows();
    let mut unseen = VersionVector::new();
    let (left, made) =
        (old.and_then(|old| keys.row(old_values(old))), new.and_then(|new| keys.row(new)));
    if let Some(left) = left {
        unseen.merge(&history.arrivals_before(left, writer.version));
    }
    for write in left.into_iter().chain(made).flat_map(|row| history.writes_unseen(row, writer)) {
        unseen.advance(write.version.origin, write.version.lsn);
    }
    if let Some((new, row)) = new.zip(made) {
        for value in keys.claims(new) {
            unseen.merge(&history.claims_unseen(value, row, writer));
        }
    }
    unseen
}

/// A remote change that is read at startup, with the history of local writes to compare it with.
struct RecoveredChange<'a> {
    history: &'a History,
    here: NodeId,
    keys: &'a RowKeys,
    change: &'a Change<'a>,
    writer: &'a Writer<'a>,
}

impl RecoveredChange<'_> {
    /// The latest concurrent local write of each kind that takes the key or a unique value of the changed row.
    fn taken(&self) -> Vec<(RowVersion, RecheckTarget)> {
        let Self { history, here, keys, change, writer } = *self;
        let (Change::Insert { new, .. } | Change::Update { new, .. }) = change else {
            return Vec::new();
        };
        let (Some(row), incoming) = (keys.row(new), writer.version) else { return Vec::new() };
        let is_unseen = |by: &RowVersion| by.origin == here && !writer.has_seen(by);
        let counts = |by: &RowVersion| *by > incoming && is_unseen(by);
        // A policy considers all writes to the row.
        let has_policy = keys.policy().is_some();
        let deleted = history.tombstone(row).filter(counts).filter(|_| !has_policy);
        let deleted = deleted.map(|by| (by, RecheckTarget::Deleted));
        let taken = keys.claims(new).filter_map(|value| history.taken_by(value, row, incoming));
        let taken = taken.filter(counts).max();
        let taken = taken.map(|by| (by, RecheckTarget::Beaten(incoming.commit_time)));
        deleted.into_iter().chain(taken).collect()
    }
}

/// Identifies a row and the set of writes that are resolved together. The result changes only when that set does.
pub fn together<'w>(row: Digest, writes: impl Iterator<Item = &'w KnownWrite>) -> String {
    let writes: Vec<_> = writes.map(KnownWrite::as_write).collect();
    let mut text = format!("{:032x}", row.0);
    for RowVersion { origin, lsn, .. } in policy::heads(&writes).iter().map(|head| head.version) {
        text.push_str(&format!(" {origin}@{lsn}"));
    }
    text
}

/// The values of the row before a change.
pub fn old_values<'a, 'b>(old: &'b OldTuple<'a>) -> &'b [Value<'a>] {
    match old {
        OldTuple::Key(values) | OldTuple::Full(values) => values,
    }
}

/// How many writes under a policy are pruned before the lock is released. With a cold CPU cache this takes a few tenths
/// of a millisecond, during which publishing and applying wait.
const FORGOTTEN_AT_ONCE: usize = 2048;

/// The pause between pruning batches. After a plain yield, this task would take the lock again before a waiting apply
/// worker has woken.
const FORGETTING_PAUSE: Duration = Duration::from_millis(1);

/// The vector that all undecoded local transactions have seen, given that the local WAL ends at `wal_lsn`. They may
/// conflict with writes that all other members saw long ago.
///
/// Call this before checking whether the history is held for them, because a hold starts when they are decoded.
pub fn seen_by_undecoded(recent: &RecentWrites, wal_lsn: Lsn) -> VersionVector {
    // A server crash loses the applied transactions that are not durable, so later local writes will not have seen
    // them.
    let applied = recent.node.applied.durable();
    // If the WAL can no longer be decoded, it yields no more writes.
    if recent.node.activity.has_lost_slot() {
        return applied;
    }
    let RecentWrites { decoded, undecoded, .. } = recent;
    let decoded = *decoded.borrow();
    let mut undecoded = undecoded.lock();
    undecoded.have_seen(&applied, wal_lsn, decoded).clone()
}

/// Prunes the writes that every member has seen, unless the history is held. Returns the stable positions.
///
/// `seen` is the vector that all future local transactions have seen (see [`seen_by_undecoded`]), and `wal_lsn` is the
/// end of the local WAL, which follows all applied transactions.
pub async fn forget(
    recent: &RecentWrites,
    held: bool,
    seen: &VersionVector,
    wal_lsn: Lsn,
) -> VersionVector {
    let held = held || !recent.node.knows_members();
    let members = recent.node.other_members();
    let stable = {
        let mut history = recent.history();
        let stable = history.stable(recent.node.identity.node, seen, members.keys().copied());
        if held { history.forgotten().clone() } else { history.in_order(&stable) }
    };
    while recent.history().forget(&stable, FORGOTTEN_AT_ONCE) {
        tokio::time::sleep(FORGETTING_PAUSE).await;
    }
    let mut history = recent.history();
    if !held {
        let mut now = recent.node.applied.durable();
        now.advance(recent.node.identity.node, wal_lsn);
        history.forget_policies(&stable, &now);
    }
    recent.node.metrics.remembered(history.len());
    history.dispensable(&stable)
}

/// The relation of a row change or of a relation message.
pub fn relation_id(raw: &[u8]) -> u32 {
    raw.get(1..5).map_or(0, |id| u32::from_be_bytes([id[0], id[1], id[2], id[3]]))
}
