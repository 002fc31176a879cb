//! Tracks the position up to which each open term's transactions are certain to lie within the term.
//!
//! A takeover collects positions from a majority, and only after every member's permit has ended. So a transaction
//! that a majority had while some member's permit was valid is covered by every end that can be recorded.

use std::collections::BTreeMap;

use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::Term;
use tokio::sync::watch;

/// The confirmed position, and this member's part of the lease.
#[derive(Default)]
pub(super) struct ConfirmedPosition {
    /// By the id of a term, the position in its node's stream.
    position: watch::Sender<BTreeMap<Epoch, Lsn>>,
    /// The epoch whose writes may pass, and until when on [`tick::lease_clock_ms`].
    permit: watch::Sender<(Epoch, u64)>,
}

impl ConfirmedPosition {
    pub(super) fn set_permit(&self, epoch: Epoch, until_ms: u64) {
        self.permit.send_replace((epoch, until_ms));
    }

    pub(super) fn permits(&self, epoch: Epoch) -> bool {
        let (permitted, until_ms) = *self.permit.borrow();
        permitted == epoch && tick::lease_clock_ms() < until_ms
    }

    /// Records that a majority had the stream of the term's primary up to `lsn` before this call.
    pub(super) fn majority_has(&self, term: &Term, lsn: Lsn) {
        if self.permits(term.epoch) {
            self.advance(term.id, lsn);
        }
    }

    /// Records a position that this member or another has confirmed.
    pub(super) fn advance(&self, term: Epoch, lsn: Lsn) {
        self.position.send_if_modified(|position| {
            let known = position.entry(term).or_default();
            std::mem::replace(known, lsn.max(*known)) < lsn
        });
    }

    pub(super) fn of(&self, term: Epoch) -> Lsn {
        self.position.borrow().get(&term).copied().unwrap_or_default()
    }

    pub(super) fn watch(&self) -> watch::Receiver<BTreeMap<Epoch, Lsn>> {
        self.position.subscribe()
    }
}
