//! Recognizes the local transactions that went through the write or split endpoint, from the routers' WAL messages.

use std::path::Path;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::Promise;

use super::brackets::Brackets;

/// The prefix of the transactional message that marks an endpoint transaction. Its content is `synchronous_commit`.
pub(crate) const PREFIX: &str = "synapsedb.endpoint";

/// The endpoint markers that apply to the transaction being decoded.
#[derive(Debug)]
pub(super) struct EndpointMarks {
    pub(super) brackets: Brackets,
    is_bracketed: bool,
    marked: Option<Promise>,
    /// Whether a marker names the class `applied`.
    is_applied_class: bool,
    /// Whether it is the agent's own transaction, which never waits for other members.
    is_exempt: bool,
    /// Whether it resolves an orphan.
    pub(super) is_replay: bool,
}

impl EndpointMarks {
    /// Continues with the brackets that are recorded in this file.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn load(path: &Path) -> Result<Self> {
        Ok(Self {
            brackets: Brackets::load(path)?,
            is_bracketed: false,
            marked: None,
            is_applied_class: false,
            is_exempt: false,
            is_replay: false,
        })
    }

    /// A transaction begins in the stream.
    pub(super) fn begin(&mut self, commit_lsn: Lsn) {
        (self.is_bracketed, self.marked) = (self.brackets.enclose(commit_lsn), None);
        (self.is_applied_class, self.is_exempt, self.is_replay) = (false, false, false);
    }

    /// The transaction is the agent's own, so no bracket applies to it.
    pub(super) fn exempt(&mut self) {
        (self.is_bracketed, self.is_exempt) = (false, true);
    }

    /// The transaction publishes a marker about an ended term, and gets no stamp.
    pub(super) fn clear(&mut self) {
        self.exempt();
        self.marked = None;
    }

    /// The transaction contains a marker. Of several markers, the weakest counts.
    pub(super) fn mark(&mut self, content: &[u8]) {
        let promise = std::str::from_utf8(content).map_or(Promise::Local, Promise::of);
        self.is_applied_class |= content == b"remote_apply";
        self.is_replay |= content == b"replay";
        if self.marked != Some(Promise::Local) {
            self.marked = Some(promise);
        }
    }

    /// Whether the session of the transaction may be waiting for other members.
    pub(super) fn may_wait(&self) -> bool {
        self.marked.map_or(self.is_bracketed, |marked| marked == Promise::Members)
    }

    /// Whether the session of the transaction may be waiting until other members have applied it.
    pub(super) fn may_await_visibility(&self) -> bool {
        self.is_applied_class || (self.marked.is_none() && !self.is_exempt)
    }

    /// The weakest durability that the transaction may have committed with, or `None` for a direct write.
    pub(super) fn promise(&self) -> Option<Promise> {
        // A bracket also encloses concurrent direct writes, which may have been acknowledged in any class.
        self.marked.or(self.is_bracketed.then_some(Promise::Local))
    }
}
