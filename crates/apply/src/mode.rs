//! Chooses how an apply worker applies the next transaction: in a run, as individual statements, or row by row. The
//! choice depends on the failures and conflicts of the preceding transactions.

use std::time::{Duration, Instant};

use synapsedb_core::lsn::Lsn;

/// After this many runs that failed for no expected reason, an apply worker does without them.
const FAILED_RUNS_MAX: u32 = 10;

/// After this many transactions in a row that met conflicts the next one is expected to meet one too.
const CONFLICTING_MIN: u32 = 2;

/// The most transactions with user code that are applied individually after a run of one.
const OWNER_SKIPS_MAX: u32 = 8;

/// How long after a change of the catalogs the triggers are looked at.
const TRIGGERS_AFTER: Duration = Duration::from_secs(1);

/// The recent failures and conflicts that determine how the next transaction is applied.
#[derive(Default)]
pub(super) struct ApplyMode {
    /// The first transaction of an apply worker goes by itself: it may be the one that failed before.
    begun_any: bool,
    /// The transactions through this one go by themselves: a run with one of them has failed, and which one is unknown.
    alone_through: Lsn,
    /// Runs that failed for another reason than a row that was not as expected.
    failed_runs: u32,
    /// How many transactions with user code follow the last run individually, and how many of them are left.
    owner_skips: (u32, u32),
    /// How many transactions in a row have met conflicts.
    conflicting: u32,
    /// Whether a trigger may fail at a commit: then every transaction goes row by row, which lets it fail before.
    late_triggers: bool,
    /// When that is to be asked again.
    triggers_due: Option<Instant>,
}

impl ApplyMode {
    pub(super) fn begun(&mut self) {
        self.begun_any = true;
    }

    /// Whether the next transaction may be one of a run.
    pub(super) fn may_run(&self) -> bool {
        self.begun_any && self.failed_runs < FAILED_RUNS_MAX
    }

    /// Whether the transaction at `lsn` must have a run to itself.
    pub(super) fn is_alone(&self, lsn: Lsn) -> bool {
        lsn <= self.alone_through
    }

    /// A run that ended with `lsn` has failed at a transaction that is not known.
    pub(super) fn go_alone_through(&mut self, lsn: Lsn) {
        self.alone_through = lsn;
    }

    /// A run has failed for no expected reason; answers whether it was the last one.
    pub(super) fn run_failed(&mut self) -> bool {
        self.failed_runs += 1;
        self.failed_runs == FAILED_RUNS_MAX
    }

    /// Records a run with user code. A run of one transaction saves nothing, so such runs become rarer.
    pub(super) fn sent_owner_run(&mut self, transactions: u64) {
        let longer = (2 * self.owner_skips.0).clamp(1, OWNER_SKIPS_MAX);
        let skips = if transactions > 1 { 0 } else { longer };
        self.owner_skips = (skips, skips);
    }

    /// Whether the next transaction with user code is applied individually. Counts that transaction.
    pub(super) fn skips_owner_run(&mut self) -> bool {
        let left = self.owner_skips.1;
        self.owner_skips.1 = left.saturating_sub(1);
        left > 0
    }

    /// The open transaction has met a conflict.
    pub(super) fn met_conflict(&mut self) {
        self.conflicting += 1;
    }

    /// An attempt to apply a transaction row by row begins; answers how many before it have met conflicts.
    pub(super) fn begin_attempt(&mut self) -> u32 {
        std::mem::take(&mut self.conflicting)
    }

    /// The attempt was the last one.
    pub(super) fn end_attempt(&mut self, before: u32) {
        if self.conflicting > 0 {
            self.conflicting = before.saturating_add(1);
        }
    }

    /// Whether the next transaction skips the fast path. Earlier conflicts count only for a small transaction: a failed
    /// attempt would double its cost, whereas a large one takes many times longer row by row.
    pub(super) fn is_row_by_row(&self, is_small: bool) -> bool {
        self.late_triggers || is_small && self.conflicting >= CONFLICTING_MIN
    }

    /// After a change of the catalogs, the triggers are asked for some time later: all are looked at, which would be
    /// much for each statement of a migration. Until then such a failure shows at the commit itself.
    pub(super) fn ask_for_triggers(&mut self) {
        self.triggers_due.get_or_insert_with(|| Instant::now() + TRIGGERS_AFTER);
    }

    /// Whether the triggers are to be looked at now.
    pub(super) fn triggers_are_due(&self) -> bool {
        self.triggers_due.is_some_and(|due| due <= Instant::now())
    }

    /// Whether a trigger may fail at a commit, as was found just now. What is to be asked later still is.
    pub(super) fn found_triggers(&mut self, late: bool) {
        self.late_triggers = late;
        if self.triggers_are_due() {
            self.triggers_due = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_after_too_many_failures() {
        let mut mode = ApplyMode::default();
        assert!(!mode.may_run(), "the first transaction goes by itself");
        mode.begun();
        for _ in 1..FAILED_RUNS_MAX {
            assert!(!mode.run_failed());
        }
        assert!(mode.may_run());
        assert!(mode.run_failed());
        assert!(!mode.may_run());
    }

    #[test]
    fn owner_runs_of_one_become_rare_until_a_longer_one_forms() {
        let mut mode = ApplyMode::default();
        let skips = [1, 1, 1, 1, 1, 2, 1].map(|transactions| {
            mode.sent_owner_run(transactions);
            (0..).take_while(|_| mode.skips_owner_run()).count()
        });
        assert_eq!(skips, [1, 2, 4, 8, 8, 0, 1]);
    }

    #[test]
    fn conflicts_in_a_row_lead_to_the_slow_way_and_one_without_leads_back() {
        let mut mode = ApplyMode::default();
        for _ in 0..CONFLICTING_MIN {
            assert!(!mode.is_row_by_row(true));
            let before = mode.begin_attempt();
            mode.met_conflict();
            mode.met_conflict();
            mode.end_attempt(before);
        }
        assert!(mode.is_row_by_row(true) && !mode.is_row_by_row(false));
        let before = mode.begin_attempt();
        mode.end_attempt(before);
        assert!(!mode.is_row_by_row(true));
    }
}
