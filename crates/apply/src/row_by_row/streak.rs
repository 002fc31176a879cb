//! Predicts from the preceding transactions whether the next transaction has a conflict.

/// After this many consecutive transactions with conflicts, the next transaction is expected to have one too.
const CONFLICTING_MIN: u32 = 2;

/// The number of consecutive transactions with conflicts. During an attempt, it counts that attempt's conflicts.
#[derive(Default)]
pub(super) struct ConflictStreak(u32);

impl ConflictStreak {
    pub(super) fn record_conflict(&mut self) {
        self.0 += 1;
    }

    /// Starts an attempt to apply a transaction, and returns the length of the streak.
    pub(super) fn begin_attempt(&mut self) -> u32 {
        std::mem::take(&mut self.0)
    }

    /// Extends or ends the streak after a successful attempt.
    pub(super) fn end_attempt(&mut self, before: u32) {
        if self.0 > 0 {
            self.0 = before.saturating_add(1);
        }
    }

    /// Whether the next transaction should skip the fast path. A failed attempt there would double the cost of a small
    /// transaction, whereas a large transaction takes many times longer row by row.
    pub(super) fn expects_conflict(&self, is_small: bool) -> bool {
        is_small && self.0 >= CONFLICTING_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_conflicts_start_a_streak_and_a_clean_transaction_ends_it() {
        let mut streak = ConflictStreak::default();
        for _ in 0..CONFLICTING_MIN {
            assert!(!streak.expects_conflict(true));
            let before = streak.begin_attempt();
            streak.record_conflict();
            streak.record_conflict();
            streak.end_attempt(before);
        }
        assert!(streak.expects_conflict(true) && !streak.expects_conflict(false));
        let before = streak.begin_attempt();
        streak.end_attempt(before);
        assert!(!streak.expects_conflict(true));
    }
}
