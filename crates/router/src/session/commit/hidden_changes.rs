//! Asks the server, before the marker of a transaction that has run unknown code, what that code has changed.

use std::collections::BTreeSet;

use synapsedb_pg::wire::backend;

use super::marker_sql::HIDDEN_CHANGES;
use super::outcome::Markers;
use crate::session::upstream::Planner;

/// A longer list of sequences is incomplete.
pub(crate) const SEQUENCES_MAX: usize = 1000;

/// The result of [`HIDDEN_CHANGES`].
pub(crate) struct HiddenChanges {
    /// A role or another global object may have changed.
    pub(crate) has_globals: bool,
    /// The OIDs of the sequences that were used, and so may have been set.
    pub(crate) sequences: BTreeSet<u32>,
    /// A new trigger or cursor can run further unknown code during the commit.
    pub(crate) has_deferred_code: bool,
}

impl HiddenChanges {
    /// Decodes the DataRow of a hidden statement, if it is that result.
    pub(crate) fn of(body: &[u8]) -> Option<Self> {
        let row = backend::Row::parse(&bytes::Bytes::copy_from_slice(body)).ok()?;
        (row.text(0)? == "synapsedb.hidden_changes").then(|| Self {
            has_globals: row.text(1) != Some("f"),
            sequences: row.text(2).unwrap_or_default().split(' ').flat_map(str::parse).collect(),
            has_deferred_code: row.text(3) != Some("f"),
        })
    }
}

impl Planner<'_, '_> {
    /// Whether the marker of the current transaction must follow [`HIDDEN_CHANGES`].
    pub(super) fn may_hide_changes(&self) -> bool {
        self.completion.publication.has_unknown_code() && self.context.marks_endpoint()
    }

    /// Inserts that query before the current message, if it is needed.
    pub(super) fn query_hidden_changes(&mut self) {
        if self.may_hide_changes() && !self.commit.scope.follows_report {
            self.run_hidden(HIDDEN_CHANGES, Markers::report_statement);
        }
    }

    /// Obtains the result of that query before the current message, which commits. Without it, an outcome marker could
    /// not decide an interrupted commit. Returns false if the message must wait.
    pub(crate) fn await_hidden_changes(&mut self) -> bool {
        if !self.may_hide_changes() || !self.may_mark() || self.commit.scope.probe.is_some() {
            return true;
        }
        if self.is_busy() {
            return false;
        }
        if !self.can_probe() {
            return true;
        }
        self.query_hidden_changes();
        self.commit.scope.follows_report = true;
        self.probe().is_some()
    }
}
