//! The input of an apply worker: the transactions of its origin, its position among them, and the conditions under
//! which the next transaction may be applied.

pub(crate) mod delivery;
pub(crate) mod feed;

use std::time::Duration;

use anyhow::anyhow;
use synapsedb_core::change::Change;
use synapsedb_core::history::{History, Writer};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::{self, RecentWrites};
use synapsedb_spool::Header;

use crate::failure::{ApplyError, ApplyResult, Cause};
use crate::source::Source;
use feed::FrameFeed;

/// Reads the transactions of one origin, and tracks which of them were sent to the server.
pub(crate) struct Input<'a> {
    recent: &'a RecentWrites,
    source: &'a Source,
    feed: FrameFeed,
    /// The last transaction that was sent.
    sent: Lsn,
    /// The last transaction that is known not to be a possible orphan, or that was skipped as an orphan.
    admitted: Lsn,
    phase: Phase,
}

enum Phase {
    BetweenTransactions,
    /// The dependencies of the transaction at this LSN are applied, and its commit wait is over.
    Deliverable(Lsn),
    /// This transaction is being sent.
    Open(Header),
}

impl<'a> Input<'a> {
    /// Starts after the last transaction that the server has applied.
    pub(crate) fn new(
        recent: &'a RecentWrites,
        source: &'a Source,
        (sent, feed): (Lsn, FrameFeed),
    ) -> Self {
        Self { recent, source, feed, sent, admitted: Lsn::ZERO, phase: Phase::BetweenTransactions }
    }

    pub(crate) fn feed(&mut self) -> &mut FrameFeed {
        &mut self.feed
    }

    /// The last transaction that was sent.
    pub(crate) fn sent(&self) -> Lsn {
        self.sent
    }

    /// The open transaction, or else the last transaction that was sent.
    pub(crate) fn current(&self) -> Lsn {
        self.header().map_or(self.sent, |header| header.commit_lsn)
    }

    /// Whether no transaction is open.
    pub(crate) fn is_between_transactions(&self) -> bool {
        self.header().is_none()
    }

    /// The header of the open transaction.
    pub(crate) fn header(&self) -> Option<&Header> {
        match &self.phase {
            Phase::Open(header) => Some(header),
            Phase::BetweenTransactions | Phase::Deliverable(_) => None,
        }
    }

    /// The open transaction, as the conflict history identifies it.
    pub(crate) fn writer(&self) -> Option<Writer<'_>> {
        self.header().map(|header| history_writer(self.source.origin, header))
    }

    /// Whether the transaction at `lsn` has passed the orphan check, or was skipped as an orphan.
    pub(crate) fn is_admitted(&self, lsn: Lsn) -> bool {
        lsn <= self.admitted
    }

    /// Records that the orphan check is complete for the transactions through `lsn`.
    pub(crate) fn admit(&mut self, lsn: Lsn) {
        self.admitted = lsn;
    }

    /// Records that the dependencies of the transaction at `lsn` are applied, and that its commit wait is over.
    pub(crate) fn mark_deliverable(&mut self, lsn: Lsn) {
        assert!(self.header().is_none(), "an apply worker must not interleave two transactions");
        self.phase = Phase::Deliverable(lsn);
    }

    /// Opens the next transaction of the origin, which must have been marked deliverable.
    pub(crate) fn open(&mut self, header: &Header) {
        let lsn = header.commit_lsn;
        assert!(
            matches!(self.phase, Phase::Deliverable(deliverable) if deliverable == lsn),
            "transaction {lsn} must wait for its dependencies before it is applied"
        );
        self.reopen(header);
        self.recent.node.activity.sent(self.source.origin, lsn, header.commit_time);
    }

    /// Opens a transaction for a replay. Such a transaction was delivered earlier, and can be of another origin.
    pub(crate) fn reopen(&mut self, header: &Header) {
        assert!(self.header().is_none(), "an apply worker must not interleave two transactions");
        self.phase = Phase::Open(header.clone());
    }

    /// Closes the open transaction without advancing.
    pub(crate) fn close(&mut self) {
        self.phase = Phase::BetweenTransactions;
    }

    /// Advances past a transaction, or past a run that ends with it.
    pub(crate) fn advance(&mut self, commit_lsn: Lsn) {
        // Whatever the spool contains, its reader returns only increasing LSNs after the position that it started at.
        assert!(
            commit_lsn > self.sent,
            "transaction {commit_lsn} must not be sent after transaction {}",
            self.sent
        );
        self.sent = commit_lsn;
    }

    /// After a failure, returns to the last transaction that the server has applied.
    pub(crate) fn rewind(&mut self, position: (Lsn, FrameFeed)) {
        (self.sent, self.feed) = position;
        self.recent.history().abort_apply(self.source.origin);
    }

    /// Records a commit in the conflict history. The transaction is in flight until it is applied, the input rewinds,
    /// or the progress is verified.
    pub(crate) fn record_commit(&self, history: &mut History, header: &Header, is_alone: bool) {
        history.start_apply(self.source.origin, header.commit_lsn);
        recent::note_commit(history, self.source.origin, header, is_alone);
    }

    /// Decodes a message of the spool.
    pub(crate) fn decode<'m>(&self, raw: &'m [u8]) -> ApplyResult<Message<'m>> {
        pgoutput::decode(raw).map_err(|error| self.unreadable(&error.into()))
    }

    pub(crate) fn refuse(&self, reason: impl Into<String>) -> ApplyError {
        ApplyError::failed(self.current(), Cause::Refused(reason.into()))
    }

    /// The error for a message in an unknown format. The apply worker stalls, because skipping it could lose data.
    pub(crate) fn unreadable(&self, error: &anyhow::Error) -> ApplyError {
        let spool = self.recent.spools.path(self.source.origin, self.source.incarnation);
        let reason = format!(
            "the transaction contains a message that cannot be read here: {error:#}. Neither this transaction nor \
             later ones are applied. If this agent is older than the origin's, upgrade it. Otherwise, stop the \
             agent, move {} elsewhere and start the agent, which then fetches the spool again",
            spool.display()
        );
        ApplyError::failed(self.current(), Cause::Unreadable(reason))
    }

    /// Starts large transactions before they are complete. A rewind disables this until the next commit.
    pub(crate) fn enable_streaming(&mut self) {
        let config = &self.recent.node.config;
        if config.apply_open_pause_ms > 0 {
            self.feed.read_open(Duration::from_millis(config.apply_open_pause_ms));
        }
    }

    /// Decodes a message that changes a row.
    pub(crate) fn decode_change<'m>(&self, raw: &'m [u8]) -> ApplyResult<Change<'m>> {
        match self.decode(raw)? {
            Message::Change(change) => Ok(change),
            _ => {
                Err(anyhow!("invalid spooled message: the content does not match the message type")
                    .into())
            }
        }
    }

    /// The error that sends a transaction with a possible conflict to the slow path.
    pub(crate) fn refuse_conflict(&self) -> ApplyError {
        self.refuse("the transaction conflicts with a concurrent write")
    }
}

/// A transaction of `origin`, as the conflict history identifies it.
pub(crate) fn history_writer(origin: NodeId, header: &Header) -> Writer<'_> {
    Writer { version: recent::version(origin, header), vector: &header.vector }
}
