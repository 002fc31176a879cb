//! Tracks the DDL statements of the open transaction.

use crate::ddl::Ddl;

/// The DDL of the open transaction that has been executed so far.
#[derive(Default)]
pub(super) struct DdlState {
    /// The command tags of the statements.
    tags: Vec<String>,
    /// The tables, by schema and name, that were created before their statement was reached.
    created_ahead: Vec<(String, String)>,
}

impl DdlState {
    /// Resets the state for a new transaction.
    pub(super) fn begin(&mut self) {
        self.tags.clear();
        self.created_ahead.clear();
    }

    /// The command tag of the statement at `index`.
    pub(super) fn tag(&self, index: usize) -> Option<String> {
        self.tags.get(index).cloned()
    }

    /// Records a statement, and returns its index.
    pub(super) fn push(&mut self, tag: &str) -> usize {
        self.tags.push(tag.to_owned());
        self.tags.len() - 1
    }

    /// Records that a table was created before its statement was reached.
    pub(super) fn mark_created_ahead(&mut self, table: (String, String)) {
        self.created_ahead.push(table);
    }

    /// Whether the statement creates a table that was created ahead, so that it must not run again.
    pub(super) fn was_run_ahead(&self, ddl: &Ddl) -> bool {
        self.created_ahead.iter().any(|table| ddl.makes(table))
    }
}
