//! Decides when a table is written without the checks that can reject a row which its origin has accepted, such as a
//! comparison with `now()`. Skipping writes to the catalogs, so it starts only after a failure, and ends soon.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use synapsedb_replica::recent::relation_id;

use super::CANCELED;
use crate::plan_cache::PlanCache;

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

    /// Empties the set if that is due. Returns whether the plans must be rebuilt.
    pub(crate) fn expire(&mut self) -> bool {
        let is_due = self.until.take_if(|until| *until <= Instant::now()).is_some();
        if is_due {
            self.tables.clear();
        }
        is_due
    }

    /// Adds the table of a change that has failed, if it has such checks; their functions can raise any error. Returns
    /// whether the table is new to the set. The next plan of the table then skips the checks.
    pub(super) fn learn(&mut self, plans: &PlanCache, raw: &Bytes, sqlstate: Option<&str>) -> bool {
        if matches!(sqlstate, None | Some(CANCELED))
            || !matches!(raw.first(), Some(b'I' | b'U' | b'D'))
        {
            return false;
        }
        let Some((_, Some(plan))) = plans.named(relation_id(raw)) else { return false };
        plans[plan].expressions.has_skippable_checks && self.insert(plans[plan].table())
    }

    /// Returns whether the table is new to the set.
    pub(super) fn insert(&mut self, table: &str) -> bool {
        self.until = Some(Instant::now() + SKIP_FOR);
        self.tables.insert(table.to_owned())
    }
}
