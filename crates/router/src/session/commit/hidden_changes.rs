//! Asks the server, before the marker of a transaction that has run unknown code, what that code has changed.

use std::collections::BTreeSet;

use synapsedb_pg::wire::backend;

use super::marker_sql::HIDDEN_CHANGES;
use super::outcome::Markers;
use crate::session::upstream::Forwarder;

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

impl Forwarder<'_, '_> {
    /// Whether the marker of the current transaction must follow [`HIDDEN_CHANGES`].
    pub(super) fn may_hide_changes(&self) -> bool {
        self.completion.publication.has_unknown_code() && self.context.marks_endpoint()
    }

    /// Inserts that query before the current message, if it is needed.
    pub(super) fn query_hidden_changes(&mut self) {
        if self.may_hide_changes() {
            self.run_hidden(HIDDEN_CHANGES, Markers::report_statement);
        }
    }
}
