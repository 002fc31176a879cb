//! Tracks which of the differences that a verification found no longer have a cause.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::api::TableBody;
use super::{Comparisons, Job};

/// The current status of the differing tables of one verification, by qualified name.
#[derive(Default)]
pub(super) struct Findings {
    /// The local OIDs of the tables whose rows differ.
    relations: BTreeMap<String, u32>,
    /// The tables that no longer cause a warning.
    pub(super) resolved: BTreeSet<String>,
}

impl Comparisons {
    /// The local OIDs of the tables whose rows differed, unless the tables are known to have been dropped.
    pub(crate) fn differing_relations(&self) -> Vec<u32> {
        let of = |job: &Job| job.findings.lock().relations.values().copied().collect::<Vec<_>>();
        self.jobs.lock().iter().flat_map(|job| of(job)).collect()
    }

    /// Ends the warnings about tables that were dropped.
    pub(crate) fn resolve_dropped(&self, dropped: &[u32]) {
        for job in self.jobs.lock().iter() {
            let Findings { relations, resolved } = &mut *job.findings.lock();
            relations.retain(|name, relation| {
                let is_dropped = dropped.contains(relation);
                resolved.extend(is_dropped.then(|| name.clone()));
                !is_dropped
            });
        }
    }

    /// Ends the warnings about a table whose rows have become equal.
    pub(super) fn resolve_equal(&self, name: &str) {
        for job in self.jobs.lock().iter() {
            let Findings { relations, resolved } = &mut *job.findings.lock();
            resolved.extend(relations.remove_entry(name).map(|(name, _)| name));
        }
    }

    /// Ends the warnings about tables whose definitions differed.
    pub(crate) fn resolve_schema_differences(&self) {
        for job in self.jobs.lock().iter() {
            let names = job.table_names(|table| table.schema_difference.is_some());
            job.findings.lock().resolved.extend(names);
        }
    }

    /// Looks up the tables whose rows differ, when a verification has ended: their names can be reused later.
    pub(super) async fn identify_findings(&self, job: &Job) -> Result<()> {
        let names = job.table_names(|table| table.left > 0);
        if names.is_empty() {
            return Ok(());
        }
        let client = self.node.shared_sql().await?;
        let rows = client.query(include_str!("sql/table_oids.sql"), &[&names]).await?;
        let Findings { relations, resolved } = &mut *job.findings.lock();
        *relations = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        resolved.extend(names.into_iter().filter(|name| !relations.contains_key(name)));
        Ok(())
    }
}

impl Job {
    fn table_names(&self, is_wanted: fn(&TableBody) -> bool) -> Vec<String> {
        let body = self.body.lock();
        let tables = body.tables.iter().filter(|table| is_wanted(table));
        tables.map(|table| format!("{}.{}", table.schema, table.name)).collect()
    }
}
