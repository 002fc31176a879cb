//! Decides from the preceding runs whether the next transaction may join a run.

use synapsedb_core::lsn::Lsn;

/// After this many unexpected failures of runs, an apply worker stops using runs.
const FAILED_RUNS_MAX: u32 = 10;

/// The most transactions with user code that are applied individually after a run of one.
const OWNER_SKIPS_MAX: u32 = 8;

/// The recent results of runs.
#[derive(Default)]
pub(crate) struct RunMode {
    /// Whether the apply worker is past its first transaction. That transaction is applied individually, because it may
    /// have failed before.
    has_started: bool,
    /// The transactions through this LSN are not grouped, because one of them has failed and it is unknown which.
    ungrouped_through: Lsn,
    /// How many runs have failed for a reason other than a conflict.
    failed_runs: u32,
    /// How many transactions with user code are applied individually after the last run: in total, and remaining.
    owner_skips: (u32, u32),
}

impl RunMode {
    pub(crate) fn mark_started(&mut self) {
        self.has_started = true;
    }

    /// Whether the next transaction may be one of a run.
    pub(super) fn may_run(&self) -> bool {
        self.has_started && self.failed_runs < FAILED_RUNS_MAX
    }

    /// Whether the transaction at `lsn` must be the only transaction in its run.
    pub(crate) fn is_ungrouped(&self, lsn: Lsn) -> bool {
        lsn <= self.ungrouped_through
    }

    /// Records that an unknown transaction up to `lsn` has failed.
    pub(crate) fn ungroup_through(&mut self, lsn: Lsn) {
        self.ungrouped_through = lsn;
    }

    /// Counts an unexpected failure, and returns whether it disables runs.
    pub(crate) fn run_failed(&mut self) -> bool {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_after_too_many_failures() {
        let mut mode = RunMode::default();
        assert!(!mode.may_run(), "the first transaction is applied individually");
        mode.mark_started();
        for _ in 1..FAILED_RUNS_MAX {
            assert!(!mode.run_failed());
        }
        assert!(mode.may_run());
        assert!(mode.run_failed());
        assert!(!mode.may_run());
    }

    #[test]
    fn single_transaction_owner_runs_back_off_until_a_longer_run_forms() {
        let mut mode = RunMode::default();
        let skips = [1, 1, 1, 1, 1, 2, 1].map(|transactions| {
            mode.sent_owner_run(transactions);
            (0..).take_while(|_| mode.skips_owner_run()).count()
        });
        assert_eq!(skips, [1, 2, 4, 8, 8, 0, 1]);
    }
}
