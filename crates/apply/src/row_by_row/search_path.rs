//! Handles functions in indexes and check constraints that refer to objects by unqualified names. On the origin, the
//! `search_path` of the client's session resolved these names. An apply worker has no such `search_path`, so once a
//! function has failed, statements on its table search the table's schema and `public`.

use std::collections::BTreeSet;

use bytes::Bytes;
use synapsedb_replica::recent::relation_id;

use crate::plan_cache::PlanCache;

/// The tables whose functions refer to objects by unqualified names.
#[derive(Default)]
pub(super) struct SearchPathTables(BTreeSet<String>);

impl SearchPathTables {
    pub(super) fn contains(&self, table: &str) -> bool {
        self.0.contains(table)
    }

    /// Adds the table of a failed change if the error suggests a missing `search_path`. Returns whether the table is
    /// new to the set. The next plan of the table then has a `search_path`.
    pub(super) fn learn(&mut self, plans: &PlanCache, raw: &Bytes, sqlstate: Option<&str>) -> bool {
        // No such function, table, type or schema.
        let is_named = matches!(sqlstate, Some("42883" | "42P01" | "42704" | "3F000"));
        if !is_named || !matches!(raw.first(), Some(b'I' | b'U' | b'D')) {
            return false;
        }
        let Some((_, Some(plan))) = plans.named(relation_id(raw)) else { return false };
        self.0.insert(plans[plan].table().to_owned())
    }
}
