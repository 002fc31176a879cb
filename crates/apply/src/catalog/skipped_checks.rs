//! Decides when a table is written without the checks that can reject a row which its origin has accepted, such as a
//! comparison with `now()`. Skipping writes to the catalogs, so it starts only after a failure, and ends soon.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::failure::CANCELED;
use crate::plan::Plan;

/// How long checks are skipped after the last failure.
const SKIP_FOR: Duration = Duration::from_secs(10);

/// The tables whose checks are skipped.
#[derive(Default)]
pub(crate) struct SkippedChecks {
    tables: BTreeSet<String>,
    until: Option<Instant>,
}

impl SkippedChecks {
    pub(crate) fn contains(&self, table: &str) -> bool {
        self.tables.contains(table)
    }

    pub(super) fn count(&self) -> usize {
        self.tables.len()
    }

    /// Empties the set once the skip period has expired. Returns whether the plans must be rebuilt.
    pub(crate) fn expire(&mut self) -> bool {
        let is_due = self.until.take_if(|until| *until <= Instant::now()).is_some();
        if is_due {
            self.tables.clear();
        }
        is_due
    }

    /// Adds the table of a change that has failed, if it has such checks; their functions can raise any error. Returns
    /// whether the table is new to the set. The next plan of the table then skips the checks.
    pub(super) fn learn(&mut self, plan: &Plan, sqlstate: Option<&str>) -> bool {
        !matches!(sqlstate, None | Some(CANCELED))
            && plan.expressions.has_skippable_checks
            && self.insert(plan.table())
    }

    /// Adds a table, and returns whether the table is new to the set.
    pub(super) fn insert(&mut self, table: &str) -> bool {
        self.until = Some(Instant::now() + SKIP_FOR);
        self.tables.insert(table.to_owned())
    }
}
