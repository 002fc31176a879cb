//! Recognizes the local transactions that went through the write or split endpoint, from the routers' WAL messages.

use std::path::Path;

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::CommitDurability;

use super::endpoint_ranges::EndpointRanges;

/// The prefix of the transactional message that marks an endpoint transaction. Its content is `synchronous_commit`,
/// or `prepared` before a PREPARE TRANSACTION.
pub(crate) const PREFIX: &str = "synapsedb.endpoint";

/// The endpoint markers that apply to the transaction being decoded.
#[derive(Debug)]
pub(super) struct EndpointMarks {
    pub(super) ranges: EndpointRanges,
    /// The class of the ranges that contain the commit, if any.
    enclosing: Option<CommitDurability>,
    marked: Option<CommitDurability>,
    /// Whether a marker names the class `applied`.
    is_applied_class: bool,
    /// Whether this is the agent's own transaction, which never waits for other members.
    is_exempt: bool,
    /// Whether the transaction has changed anything replicated besides the agents' own tables.
    pub(super) has_client_change: bool,
    /// Whether the agent waits for its quorum, to confirm earlier commits.
    pub(super) is_confirmation: bool,
    /// Whether the transaction resolves an orphan.
    pub(super) is_replay: bool,
    /// Where the transaction was prepared, if it was.
    pub(super) prepared_at: Option<Lsn>,
}

impl EndpointMarks {
    /// Continues with the ranges that are recorded in this file.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) fn load(path: &Path) -> Result<Self> {
        Ok(Self {
            ranges: EndpointRanges::load(path)?,
            enclosing: None,
            marked: None,
            is_applied_class: false,
            is_exempt: false,
            has_client_change: false,
            is_confirmation: false,
            is_replay: false,
            prepared_at: None,
        })
    }

    /// A transaction begins in the stream.
    pub(super) fn begin(&mut self, commit_lsn: Lsn) {
        (self.enclosing, self.marked) = (self.ranges.class_at(commit_lsn), None);
        (self.is_applied_class, self.is_exempt, self.is_replay) = (false, false, false);
        (self.prepared_at, self.has_client_change, self.is_confirmation) = (None, false, false);
    }

    /// The transaction is the agent's own, so no range applies to it.
    pub(super) fn exempt(&mut self) {
        (self.enclosing, self.is_exempt) = (None, true);
    }

    /// The transaction gets no stamp: it publishes a marker about an ended term, or is a global transaction.
    pub(super) fn clear(&mut self) {
        self.exempt();
        self.marked = None;
    }

    /// The transaction contains a marker. Of several markers, the weakest counts.
    pub(super) fn mark(&mut self, lsn: Lsn, content: &[u8]) {
        if content == b"prepared" {
            // The session that commits the prepared transaction has its own durability class.
            (self.prepared_at, self.is_applied_class) = (Some(lsn), true);
        }
        let promise =
            std::str::from_utf8(content).map_or(CommitDurability::Local, CommitDurability::of);
        self.is_applied_class |= content == b"remote_apply";
        self.is_replay |= content == b"replay";
        if self.marked != Some(CommitDurability::Local) {
            self.marked = Some(promise);
        }
    }

    /// Whether the session of the transaction may be waiting for other members.
    pub(super) fn may_wait(&self) -> bool {
        self.is_confirmation
            || self
                .marked
                .map_or(self.enclosing.is_some(), |marked| marked == CommitDurability::Members)
    }

    /// Whether the session of the transaction may be waiting until other members have applied it. Peers then stop
    /// applying in batches for a while. A wait that this misses ends with the next batch.
    pub(super) fn may_await_visibility(&self) -> bool {
        self.is_applied_class || self.marked.is_none() && !self.is_exempt && self.has_client_change
    }

    /// Whether the transaction has a marker, which shows its actual class.
    pub(super) fn is_marked(&self) -> bool {
        self.marked.is_some()
    }

    /// The durability that the transaction's session has selected, or `None` for a direct write.
    pub(super) fn promise(&self) -> Option<CommitDurability> {
        self.marked.or(self.enclosing)
    }
}
