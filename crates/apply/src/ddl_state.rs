//! Tracks the DDL statements of the open transaction.

use synapsedb_ddl::Ddl;

/// The DDL of the open transaction that has been executed so far.
#[derive(Default)]
pub(super) struct DdlState {
    /// The command tags of the statements.
    tags: Vec<String>,
    /// The tables, by schema and name, that were created before their statement was reached.
    created_ahead: Vec<(String, String)>,
    /// The tables of the statements that have been reached. A name can be used again after a rename or a drop.
    created: Vec<(String, String)>,
}

impl DdlState {
    /// Resets the state for a new transaction.
    pub(super) fn begin(&mut self) {
        self.tags.clear();
        self.created_ahead.clear();
        self.created.clear();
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

    /// The number of statements so far that have created and filled a table of this name.
    pub(super) fn creations(&self, table: &(String, String)) -> usize {
        self.created.iter().filter(|created| *created == table).count()
    }

    /// Records that a statement has been reached. Returns whether it was run ahead, so that it must not run again.
    pub(super) fn reach(&mut self, ddl: &Ddl) -> bool {
        self.created.extend(ddl.creates.iter().chain(&ddl.fills).cloned());
        self.created_ahead.extract_if(.., |table| ddl.makes(table)).count() > 0
    }
}
