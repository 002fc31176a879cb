//! Decides on which nodes a row must be locked and what they verify, and records their locks. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use synapsedb_cluster::lock_service::{Predecessors, RowLock};
use synapsedb_core::ids::NodeId;

use super::span::WaitPolicy;

/// The maximum number of tracked rows. An untracked row is locked again, and is not locked in advance by a retry.
pub(super) const ROWS_MAX: usize = 100_000;
/// The weakest lock mode.
const FOR_KEY_SHARE: u8 = 1;
/// The two exclusive lock modes.
pub(crate) const FOR_NO_KEY_UPDATE: u8 = 3;
pub(crate) const FOR_UPDATE: u8 = 4;

/// A row of `synapsedb.lock_request`.
#[derive(Debug, Deserialize)]
pub(super) struct Request {
    pub(super) table: String,
    pub(super) key: String,
    /// The shard, or 64 for the primary.
    pub(super) vote: u8,
    pub(super) digest: Option<i64>,
    /// The local row version, for `synapsedb.blocks_agent()`.
    pub(super) place: String,
    pub(super) mode: u8,
    pub(super) cause: Cause,
    pub(super) locks_copies: bool,
    /// No locking clause names the row's table, so `NOWAIT` and `SKIP LOCKED` do not apply.
    pub(super) always_waits: bool,
}

/// Why a row is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    Lock,
    /// The row was locked in an unknown mode, and then updated.
    EarlierLock,
    Write,
    Reference,
    /// The request is for the lock that a write takes on an undistributed table.
    Table,
}

/// How the statements that made some requests have run.
#[derive(Clone, Copy, Default)]
pub(super) struct Conditions {
    pub(super) keeps_snapshot: bool,
    /// The statements may have taken new snapshots after their local locks.
    pub(super) is_compound: bool,
    pub(super) policy: WaitPolicy,
}

/// A row on a node. Rows are locked in this order, so that owners precede copies and transactions rarely deadlock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Row {
    pub(super) is_copy: bool,
    pub(super) node: NodeId,
    table: String,
    key: String,
}

#[derive(Default)]
struct Record {
    /// The mode that a retry takes in advance.
    wanted: u8,
    /// Whether the retry may wait for that lock.
    waits: bool,
    held: u8,
    /// The confirmation that took the lock; 0 if it was taken in advance.
    batch: u32,
}

/// The locks to take.
pub(super) type Plan = BTreeMap<Row, RowLock>;

/// The rows of one transaction.
#[derive(Default)]
pub(super) struct Ledger {
    rows: BTreeMap<Row, Record>,
    /// The votes needed for the rows that the transaction has not written, one bit per vote.
    pub(super) votes: u128,
    /// The transaction has explicitly locked a row on all writers.
    pub(super) locks_copies: bool,
}

impl Ledger {
    /// Adds the locks of a request to a plan. `others` are the writers other than the transaction's node.
    pub(super) fn plan(
        &mut self,
        request: &Request,
        owner: Option<NodeId>,
        others: &[NodeId],
        conditions: Conditions,
        plan: &mut Plan,
    ) {
        self.locks_copies |= request.locks_copies && request.cause != Cause::Write;
        for node in others.iter().filter(|node| request.locks_copies || Some(**node) == owner) {
            let (table, key) = (request.table.clone(), request.key.clone());
            let row = Row { is_copy: Some(*node) != owner, node: *node, table, key };
            if !row.is_copy && !matches!(request.cause, Cause::Write | Cause::Table) {
                self.votes |= 1 << request.vote.min(64);
            }
            // The snapshot may precede a lock that was taken in advance.
            let counts = |record: &&Record| record.batch > 0 || !conditions.keeps_snapshot;
            let held = self.rows.get(&row).filter(counts).map_or(0, |record| record.held);
            // A previous confirmation has seen the mode.
            let is_known =
                request.cause == Cause::EarlierLock && self.was_exclusive(request, owner);
            if held >= request.mode || is_known {
                continue;
            }
            let lock = describe(request, row.is_copy, held, conditions);
            // After SKIP LOCKED, a retry may select other rows.
            let is_wanted = lock.waits || conditions.policy == WaitPolicy::NoWait;
            if is_wanted && (!self.is_full() || self.rows.contains_key(&row)) {
                let record = self.rows.entry(row.clone()).or_default();
                record.waits = lock.waits && (record.waits || record.wanted == 0);
                record.wanted = record.wanted.max(lock.mode);
            }
            plan.entry(row).and_modify(|known| merge(known, &lock)).or_insert(lock);
        }
    }

    /// The locks that the transaction has needed, for its next attempt.
    pub(super) fn plan_retry(&mut self, others: &[NodeId]) -> Plan {
        (self.votes, self.locks_copies) = (0, false);
        self.rows.retain(|row, record| record.wanted > 0 && others.contains(&row.node));
        let lock = |(row, record): (&Row, &mut Record)| {
            record.held = 0;
            let lock = RowLock {
                table: row.table.clone(),
                key: row.key.clone(),
                mode: record.wanted,
                waits: record.waits,
                must_exist: false,
                digest: None,
                predecessors: Predecessors::None,
            };
            (row.clone(), lock)
        };
        self.rows.iter_mut().map(lock).collect()
    }

    /// Whether any request is for a recorded row. If all requests are for tables, whether any of these is recorded.
    pub(super) fn has_any(&self, requests: &[Request]) -> bool {
        let has_rows = requests.iter().any(|it| it.cause != Cause::Table);
        let relevant = requests.iter().filter(|it| !has_rows || it.cause != Cause::Table);
        let requested = BTreeSet::from_iter(relevant.map(|it| (&it.table, &it.key)));
        self.rows.keys().any(|row| requested.contains(&(&row.table, &row.key)))
    }

    fn was_exclusive(&self, request: &Request, owner: Option<NodeId>) -> bool {
        let (table, key) = (request.table.clone(), request.key.clone());
        let record =
            owner.and_then(|node| self.rows.get(&Row { is_copy: false, node, table, key }));
        record.is_some_and(|record| record.batch > 0 && record.held >= FOR_NO_KEY_UPDATE)
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows.len() >= ROWS_MAX
    }

    /// Records that a node holds a lock.
    pub(super) fn confirm(&mut self, row: &Row, mode: u8, batch: u32) {
        if !self.is_full() || self.rows.contains_key(row) {
            let record = self.rows.entry(row.clone()).or_default();
            (record.held, record.batch) = (record.held.max(mode), batch);
        }
    }

    /// Records that the locks of the confirmations after `batch` may be gone.
    pub(super) fn roll_back(&mut self, batch: u32) {
        self.rows.values_mut().filter(|record| record.batch > batch).for_each(|it| it.held = 0);
    }
}

/// The lock for a request on a node that holds the row in mode `held`.
fn describe(request: &Request, is_copy: bool, held: u8, conditions: Conditions) -> RowLock {
    let Conditions { keeps_snapshot, is_compound, policy } = conditions;
    let (is_reference, is_table) =
        (request.cause == Cause::Reference, request.cause == Cause::Table);
    // A node can lack its copy, and no node has a row that the transaction has inserted.
    let is_verified = !is_copy && request.digest.is_some() && held < FOR_NO_KEY_UPDATE;
    // This mode allows updates, so the digest can be that of a later version than the statement has read.
    let may_have_changed = (request.cause, request.mode) == (Cause::Lock, FOR_KEY_SHARE);
    let predecessors = if is_reference && (keeps_snapshot || !is_compound) {
        Predecessors::None
    } else if keeps_snapshot && is_verified {
        Predecessors::Writer
    } else if (is_compound || may_have_changed || is_table) && !keeps_snapshot {
        Predecessors::All
    } else if request.cause == Cause::Write && request.mode == FOR_UPDATE {
        Predecessors::LastLockers
    } else {
        Predecessors::None
    };
    RowLock {
        table: request.table.clone(),
        key: request.key.clone(),
        mode: request.mode,
        waits: policy == WaitPolicy::Wait || is_reference || is_table || request.always_waits,
        must_exist: is_verified,
        digest: request.digest.filter(|_| is_verified && (!is_reference || is_compound)),
        predecessors,
    }
}

/// Combines two requests for one row.
fn merge(known: &mut RowLock, other: &RowLock) {
    known.mode = known.mode.max(other.mode);
    known.waits &= other.waits;
    known.must_exist |= other.must_exist;
    known.digest = known.digest.or(other.digest);
    known.predecessors = known.predecessors.max(other.predecessors);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes() -> [NodeId; 2] {
        [2, 3].map(|number| NodeId::new(number).expect("the number is valid"))
    }

    fn request(cause: Cause, mode: u8, locks_copies: bool) -> Request {
        let (table, key, place) = ("public.t".to_owned(), "{1}".to_owned(), String::new());
        Request {
            table,
            key,
            vote: 5,
            digest: Some(7),
            place,
            mode,
            cause,
            locks_copies,
            always_waits: false,
        }
    }

    /// Plans a request for a row of node 3, and confirms its locks.
    fn lock(
        ledger: &mut Ledger,
        request: &Request,
        conditions: Conditions,
        batch: u32,
    ) -> Vec<(u16, RowLock)> {
        let mut plan = Plan::new();
        ledger.plan(request, Some(nodes()[1]), &nodes(), conditions, &mut plan);
        plan.iter().for_each(|(row, lock)| ledger.confirm(row, lock.mode, batch));
        plan.into_iter().map(|(row, lock)| (row.node.get(), lock)).collect()
    }

    #[test]
    fn a_row_is_locked_on_its_owner_first_and_verified_only_there() {
        let locks =
            lock(&mut Ledger::default(), &request(Cause::Lock, 4, true), Conditions::default(), 1);
        let summary = Vec::from_iter(locks.iter().map(|(node, lock)| (*node, lock.digest)));
        assert_eq!(summary, [(3, Some(7)), (2, None)]);
    }

    #[test]
    fn a_lock_is_requested_again_only_in_a_stronger_mode_or_after_a_rollback() {
        let (mut ledger, conditions) = (Ledger::default(), Conditions::default());
        let mut count = |mode, batch| {
            lock(&mut ledger, &request(Cause::Lock, mode, false), conditions, batch).len()
        };
        assert_eq!([count(2, 1), count(2, 2), count(3, 3), count(1, 4)], [1, 0, 1, 0]);
        ledger.roll_back(2);
        assert_eq!(lock(&mut ledger, &request(Cause::Write, 3, false), conditions, 5).len(), 1);
        assert_eq!(ledger.votes, 1 << 5);
    }

    #[test]
    fn a_retry_does_not_wait_for_nowait_locks_and_omits_skip_locked_locks() {
        for (policy, expected) in [
            (WaitPolicy::Wait, &[true][..]),
            (WaitPolicy::NoWait, &[false]),
            (WaitPolicy::SkipLocked, &[]),
        ] {
            let (mut ledger, conditions) =
                (Ledger::default(), Conditions { policy, ..Conditions::default() });
            lock(&mut ledger, &request(Cause::Lock, 1, false), conditions, 1);
            let waits = Vec::from_iter(ledger.plan_retry(&nodes()).values().map(|lock| lock.waits));
            assert_eq!(waits, expected, "{policy:?}");
        }
    }

    #[test]
    fn a_lock_acquired_before_a_retry_is_verified_only_if_the_snapshot_is_kept() {
        for (keeps_snapshot, expected) in [(false, 0), (true, 1)] {
            let conditions =
                Conditions { keeps_snapshot, is_compound: true, policy: WaitPolicy::Wait };
            let (mut ledger, request) = (Ledger::default(), request(Cause::Write, 3, false));
            lock(&mut ledger, &request, conditions, 1);
            let plan = ledger.plan_retry(&nodes());
            plan.iter().for_each(|(row, lock)| ledger.confirm(row, lock.mode, 0));
            assert_eq!(
                (plan.len(), lock(&mut ledger, &request, conditions, 1).len()),
                (1, expected)
            );
        }
    }
}
