//! Limits the position that the agent reports as the server's synchronous standby.
//!
//! PostgreSQL has one such position per server. It must not pass a commit in an additional database until that
//! database has released the commit, or its session has stopped waiting. A database that has not been adopted yet
//! releases nothing.

use std::collections::{BTreeMap, BTreeSet};

use crate::lsn::Lsn;

/// Lower OIDs belong to the databases that `initdb` creates.
const FIRST_USER_OID: u32 = 16384;

/// A commit record in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitRecord {
    /// The OID of its database.
    pub database: u32,
    /// The transaction ID; absent for `COMMIT PREPARED`.
    pub xid: Option<u32>,
    /// Where the record starts.
    pub lsn: Lsn,
    /// Whether the transaction appears to have changed only statistics and storage, like `ANALYZE` and `VACUUM`.
    /// This is a hint, because the transaction may have started before the scanned WAL.
    pub is_maintenance: bool,
}

/// The newest transaction ID that has written in each database. It also covers subtransactions, whose IDs follow
/// those of their parents.
#[derive(Debug, Default)]
pub struct LatestWriters(BTreeMap<u32, u32>);

impl LatestWriters {
    /// Records a write in the database with this OID.
    pub fn record(&mut self, database: u32, xid: u32) {
        if !self.may_have_written(database, xid) {
            self.0.insert(database, xid);
        }
    }

    /// False only if no write of the transaction has been recorded.
    pub fn may_have_written(&self, database: u32, xid: u32) -> bool {
        self.0.get(&database).is_some_and(|latest| latest.wrapping_sub(xid).cast_signed() >= 0)
    }
}

/// The positions that release waiting commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Positions {
    /// Releases `synchronous_commit = on` and `remote_write`; the server may remove the WAL before it.
    pub flush: Lsn,
    /// Releases `remote_apply`.
    pub apply: Lsn,
}

/// The commits of additional databases for which a session may be waiting.
#[derive(Debug, Default)]
pub struct CommitLedger {
    /// The end of the WAL that has been scanned; absent while the server has no additional database.
    pub scanned: Option<Lsn>,
    /// Only exempt databases have committed before this position. It is the limit while the WAL is not scanned.
    pub checked: Lsn,
    /// No session waits for the flush of a commit before this position.
    pub acknowledged: Lsn,
    /// The OIDs of the main database and of the databases that are not to be replicated.
    pub exempt: BTreeSet<u32>,
    released: BTreeMap<u32, Positions>,
    latest: BTreeMap<u32, Lsn>,
    latest_write: BTreeMap<u32, Lsn>,
    pending: Vec<CommitRecord>,
}

impl CommitLedger {
    /// Sets the OIDs of the replicated additional databases, and whether another database awaits its adoption.
    pub fn track(&mut self, databases: impl Iterator<Item = u32>, has_unadopted: bool) {
        self.released = databases
            .map(|oid| (oid, self.released.get(&oid).copied().unwrap_or_default()))
            .collect();
        let must_scan = has_unadopted || !self.released.is_empty() || !self.pending.is_empty();
        self.scanned = must_scan.then(|| self.scanned.unwrap_or_default());
    }

    /// Whether the commits of a database are acknowledged without being released.
    pub fn is_exempt(&self, database: u32) -> bool {
        database < FIRST_USER_OID || self.exempt.contains(&database)
    }

    /// The pending commits that no database can release.
    pub fn unreplicated(&self) -> impl Iterator<Item = &CommitRecord> {
        self.pending.iter().filter(|commit| !self.released.contains_key(&commit.database))
    }

    /// Releases one commit, for which no session waits.
    pub fn release_commit(&mut self, lsn: Lsn) {
        self.pending.retain(|commit| commit.lsn != lsn);
    }

    /// Records a commit in any database.
    pub fn committed(&mut self, commit: CommitRecord) {
        let latest = self.latest.entry(commit.database).or_default();
        *latest = commit.lsn.max(*latest);
        if !commit.is_maintenance {
            let latest = self.latest_write.entry(commit.database).or_default();
            *latest = commit.lsn.max(*latest);
        }
        let may_wait = match self.released.get(&commit.database) {
            Some(released) => released.apply <= commit.lsn,
            None => !self.is_exempt(commit.database),
        };
        if may_wait {
            self.pending.push(commit);
        }
    }

    /// Releases the commits of a database before these positions. Returns whether any commit was pending.
    pub fn release(&mut self, database: u32, positions: Positions) -> bool {
        let was_pending = self.is_pending(database);
        self.released.entry(database).and_modify(|released| *released = positions);
        self.pending.retain(|commit| commit.database != database || positions.apply <= commit.lsn);
        was_pending
    }

    /// Releases the commits before `lsn` whose transactions have ended. A waiting transaction is still running.
    pub fn release_ended(&mut self, lsn: Lsn, is_running: impl Fn(u32) -> bool) {
        self.pending.retain(|commit| commit.lsn >= lsn || commit.xid.is_none_or(&is_running));
    }

    /// Whether a session may be waiting in this database.
    pub fn is_pending(&self, database: u32) -> bool {
        self.pending.iter().any(|commit| commit.database == database)
    }

    /// The pending commit that delays all others.
    pub fn oldest_pending(&self) -> Option<CommitRecord> {
        self.pending.iter().min_by_key(|commit| commit.lsn).copied()
    }

    /// Whether no commit is pending.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the database has a commit at or after `lsn`.
    pub fn has_commit_since(&self, database: u32, lsn: Lsn) -> bool {
        self.latest.get(&database).is_some_and(|latest| *latest >= lsn)
    }

    /// Like [`Self::has_commit_since`], without the commits of [maintenance](CommitRecord::is_maintenance).
    pub fn has_write_since(&self, database: u32, lsn: Lsn) -> bool {
        self.latest_write.get(&database).is_some_and(|latest| *latest >= lsn)
    }

    /// The highest positions that may be reported.
    pub fn limit(&self) -> Positions {
        let scanned = self.scanned.unwrap_or(self.checked);
        let is_unflushed = |commit: &&CommitRecord| {
            self.released.get(&commit.database).is_none_or(|released| released.flush <= commit.lsn)
        };
        let earlier = |lsn: Lsn, commit: &CommitRecord| lsn.min(commit.lsn);
        Positions {
            flush: self.pending.iter().filter(is_unflushed).fold(scanned, earlier),
            apply: self.pending.iter().fold(scanned, earlier),
        }
    }
}
