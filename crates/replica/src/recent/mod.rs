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
    pub node: Arc<ThisNode>,
    pub spools: Arc<Spools>,
    /// The index of recent writes.
    history: Mutex<History>,
    /// How far the own WAL has been decoded into it.
    decoded: watch::Sender<Lsn>,
    undecoded: Mutex<UndecodedVisibility>,
    /// The origins whose spools have been read at the start; the own one is among them.
    rebuilt: watch::Sender<BTreeSet<NodeId>>,
    pub own_commits: OwnCommits,
    pub outcomes: Outcomes,
    pub rewrites: Rewrites,
    /// Shared with the routers.
    pub marking: Arc<marking::MarkingRules>,
    pub(crate) truncated: TruncatedRowWriters,
    pub orphans: OrphanChecks,
    pub rechecks: Rechecks,
    pub retries: Retries,
    pub terms: TermTracker,
    pub branches: Arc<Branches>,
    pub duplicates: Duplicates,
    /// See [`RecentWrites::catalog`].
    catalog: AtomicU64,
}

/// The source of a write that is recorded in the conflict history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSource {
    /// It was decoded from the own WAL.
    Local,
    /// It comes from another node and is applied now.
    Remote,
    /// It was applied before this start, and decoded from the own WAL too.
    Known,
}

impl RecentWrites {
    /// Remembers nothing yet.
    pub fn new(node: Arc<ThisNode>, spools: Arc<Spools>) -> Self {
        let config = &node.config;
        let overflow = Overflow {
            storage: Arc::new(HistoryFile::new(spools.folder())),
            entries_max: config.history_memory_bytes / HISTORY_ENTRY_BYTES,
        };
        Self {
            history: Mutex::new(History::new(config.arrivals_max).with_overflow(overflow)),
            decoded: watch::Sender::new(Lsn::ZERO),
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

    /// The index itself, for a moment: never across an await.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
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

    /// Grows when a table or a policy may have changed here: what is known of them is asked for anew.
    pub fn catalog(&self) -> u64 {
        self.catalog.load(Ordering::Acquire)
    }

    /// A table or a policy may have changed here.
    pub fn catalog_changed(&self) {
        self.catalog.fetch_add(1, Ordering::Release);
    }

    /// Children that may have lost their parents.
    pub fn look_for_orphans(&self, orphans: Vec<OrphanCandidates>) {
        self.orphans.look_for(orphans, self.node.config.foreign_key_parents_max);
    }

    /// The own WAL has been decoded up to here.
    pub fn set_decoded(&self, lsn: Lsn) {
        self.decoded.send_if_modified(|decoded| std::mem::replace(decoded, lsn) < lsn);
    }

    /// Waits until the own WAL has been decoded up to `lsn`.
    ///
    /// # Errors
    /// It takes longer than `limit`: the publisher stands still, which its status says.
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

    /// Waits until the spool of `origin` has been read at the start.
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

/// A transaction is noted as committed; whether it is applied by itself is told (see [`Commit::alone`]).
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

/// Whether [`note`] would do anything for a change of this kind, told without decoding it.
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

/// Notes what a change deletes and claims. Answers whether a write that this one has not seen may meet it: then it must
/// be looked at closely.
pub fn note(
    history: &mut History,
    keys: &RowKeys,
    change: &Change<'_>,
    writer: &Writer<'_>,
    side: WriteSource,
) -> bool {
    if matches!(change, Change::Truncate { .. }) {
        history.truncated(keys.table, writer);
        return false;
    }
    let closely = keys.policy().is_some() && note_writes(history, keys, change, writer, side);
    note_places(history, keys, change, writer, side) || closely
}

/// Notes a change of a table with a policy of its own. Answers for a remote one whether a write is known that it had
/// not seen; for a local one whether such a write was decided upon without it.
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
                    closely |=
                        history.deleted(before, writer.version) && side == WriteSource::Local;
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
            Some(row) => history.deleted(row, writer.version) && side == WriteSource::Local,
            None => false,
        },
        Change::Truncate { .. } => false,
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
    closely |= side == WriteSource::Remote && history.is_truncated_unseen(keys.table, writer);
    for value in keys.claims(new) {
        closely |= history.claim(value, row, writer);
    }
    closely
}

/// Notes a row that is made, but for its unique values. Answers as [`note`].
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

/// The transactions of others that may meet the place of a local change, unseen by it, as far as they are known: of
/// each origin the last. They may still be on their way.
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
    /// The local writes that take the place or a unique value from what the change writes, unseen by it: the latest of
    /// each kind.
    fn taken(&self) -> Vec<(RowVersion, RecheckTarget)> {
        let Self { history, here, keys, change, writer } = *self;
        let (Change::Insert { new, .. } | Change::Update { new, .. }) = change else {
            return Vec::new();
        };
        let (Some(row), incoming) = (keys.row(new), writer.version) else { return Vec::new() };
        let is_unseen = |by: &RowVersion| by.origin == here && !writer.has_seen(by);
        let counts = |by: &RowVersion| *by > incoming && is_unseen(by);
        // A policy looks at all writes on the row.
        let has_policy = keys.policy().is_some();
        let deleted = history.tombstone(row).filter(counts).filter(|_| !has_policy);
        let deleted = deleted.map(|by| (by, RecheckTarget::Deleted));
        let taken = keys.claims(new).filter_map(|value| history.taken_by(value, row, incoming));
        let taken = taken.filter(counts).max();
        let taken = taken.map(|by| (by, RecheckTarget::Beaten(incoming.commit_time)));
        deleted.into_iter().chain(taken).collect()
    }
}

/// What names a row and the writes that are settled together: as long as no other one counts, it stays the same.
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

/// How many writes under a policy are forgotten before others may look again: some tenths of a millisecond
/// where they are no longer in the processor's cache. Whatever is written or applied then waits for it.
const FORGOTTEN_AT_ONCE: usize = 2048;

/// Who only yields has the lock again before an applier that waits for it was woken.
const FORGETTING_PAUSE: Duration = Duration::from_millis(1);

/// What every local transaction has seen that is not decoded yet, where the own WAL ends at `wal_lsn`. Those may have
/// met what all others have seen long ago.
///
/// To be asked before whether something is held for them: it is when they are decoded.
pub fn seen_by_undecoded(recent: &RecentWrites, wal_lsn: Lsn) -> VersionVector {
    // A crash of the server takes back what is not durable, and with it what this node will have seen.
    let applied = recent.node.applied.durable();
    // Where nobody can read the WAL any more, no write comes from it.
    if recent.node.activity.has_lost_slot() {
        return applied;
    }
    let RecentWrites { decoded, undecoded, .. } = recent;
    let decoded = *decoded.borrow();
    let mut undecoded = undecoded.lock();
    undecoded.have_seen(&applied, wal_lsn, decoded).clone()
}

/// Forgets what every member has seen, unless it is held for somebody; answers up to where everything may be forgotten.
///
/// `seen` is what every transaction has seen that is still to come from here (see [`seen_by_undecoded`]), and `wal_lsn`
/// where the own WAL ends: what is applied is before that.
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
