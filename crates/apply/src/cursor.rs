//! The position of an apply worker in the transactions of its origin.

use synapsedb_core::lsn::Lsn;
use synapsedb_spool::Header;

/// Which transactions were sent to the server, and which transaction is open.
pub(super) struct Cursor {
    /// The last transaction that was sent.
    sent: Lsn,
    /// The last transaction that is known not to be a possible orphan, or that was skipped as an orphan.
    admitted: Lsn,
    /// The transaction whose dependencies and commit wait were most recently awaited.
    deliverable: Option<Lsn>,
    /// The transaction that is being sent.
    open: Option<Lsn>,
    /// The header of the transaction that was opened last.
    header: Option<Header>,
}

impl Cursor {
    /// A cursor after the last transaction that the server has applied.
    pub(super) fn new(applied: Lsn) -> Self {
        Self { sent: applied, admitted: Lsn::ZERO, deliverable: None, open: None, header: None }
    }

    /// The last transaction that was sent.
    pub(super) fn sent(&self) -> Lsn {
        self.sent
    }

    /// The open transaction, or else the last transaction that was sent.
    pub(super) fn current(&self) -> Lsn {
        self.open.unwrap_or(self.sent)
    }

    /// Whether no transaction is open.
    pub(super) fn is_between_transactions(&self) -> bool {
        self.open.is_none()
    }

    /// The header of the transaction that was opened last.
    pub(super) fn header(&self) -> Option<&Header> {
        self.header.as_ref()
    }

    /// Whether the transaction at `lsn` has passed the orphan check, or was skipped as an orphan.
    pub(super) fn is_admitted(&self, lsn: Lsn) -> bool {
        lsn <= self.admitted
    }

    /// Records that the orphan check is complete for the transactions through `lsn`.
    pub(super) fn admit(&mut self, lsn: Lsn) {
        self.admitted = lsn;
    }

    /// Records that the dependencies of the transaction at `lsn` are applied, and that its commit wait is over.
    pub(super) fn mark_deliverable(&mut self, lsn: Lsn) {
        self.deliverable = Some(lsn);
    }

    /// Opens the next transaction of the origin, which must have been marked deliverable.
    pub(super) fn open(&mut self, header: &Header) {
        let lsn = header.commit_lsn;
        assert!(
            self.deliverable == Some(lsn),
            "transaction {lsn} must wait for its dependencies before it is applied"
        );
        self.reopen(header);
    }

    /// Opens a transaction for a replay. Such a transaction was delivered earlier, and can be of another origin.
    pub(super) fn reopen(&mut self, header: &Header) {
        assert!(self.open.is_none(), "an apply worker must not interleave two transactions");
        self.open = Some(header.commit_lsn);
        self.header = Some(header.clone());
    }

    /// Closes the open transaction without advancing, and returns its header.
    pub(super) fn close(&mut self) -> Option<&Header> {
        self.open.take().and(self.header.as_ref())
    }

    /// Advances past a transaction, or past a run that ends with it.
    pub(super) fn advance(&mut self, commit_lsn: Lsn) {
        // Whatever the spool contains, its reader returns only increasing LSNs after the position that it started at.
        assert!(
            commit_lsn > self.sent,
            "transaction {commit_lsn} must not be sent after transaction {}",
            self.sent
        );
        self.sent = commit_lsn;
    }

    /// After a failure, returns to the last transaction that the server has applied. The feed must restart there.
    pub(super) fn rewind(&mut self, applied: Lsn) {
        self.sent = applied;
    }
}
