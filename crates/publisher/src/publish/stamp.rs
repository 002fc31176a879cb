//! Stamps endpoint transactions with this node's term, and publishes the node's markers about its ended terms.

use anyhow::Result;
use synapsedb_core::outcome::CommitDurability;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::terms::marker::{Acknowledgment, Marker};
use synapsedb_replica::this_node::clock;
use synapsedb_spool::Header;

use super::{OpenTransaction, Publisher};

impl Publisher<'_> {
    /// Appends the stamp to the open transaction if it went through the endpoint. The stamp is its last message.
    pub(super) fn stamp(&mut self) -> Result<()> {
        let is_spooled = matches!(self.open, OpenTransaction::Local { spooled: true, .. });
        let Some(promise) = self.endpoint.promise().filter(|_| is_spooled) else { return Ok(()) };
        let (state, own) = (self.recent.node.raft.state(), &self.recent.node.identity);
        let Some(term) = state.terms.latest_of(own.node, own.incarnation) else {
            return self.spool(&Marker::Endpoint.encode());
        };
        if let Some(lsn) = self.endpoint.prepared_at {
            return self.spool(&Marker::PreparedStamp(term.id, lsn).encode());
        }
        let awaits_majority =
            promise == CommitDurability::Members && self.durability.always_awaits_majority(&state);
        let acknowledgment = match (awaits_majority, self.endpoint.is_marked()) {
            _ if self.endpoint.is_replay => Acknowledgment::Replay,
            (true, true) => Acknowledgment::Impossible,
            (true, false) => Acknowledgment::Unexpected,
            (false, _) if self.marks.iter().any(|mark| mark.id.forbids_replay()) => {
                Acknowledgment::Unexpected
            }
            (false, _) => Acknowledgment::Possible,
        };
        if awaits_majority && !self.endpoint.is_marked() {
            self.feedback.gate.await_term(self.begun.0, term.id);
        }
        self.marks.iter_mut().for_each(|mark| mark.term = Some(term.id));
        self.spool(&Marker::Stamp(term.id, acknowledgment).encode())
    }

    /// Publishes a marker that was written under the revert origin, as a transaction of its own: the reverted rows
    /// before it stay local.
    pub(super) fn term_marker(&mut self, body: &[u8]) -> Result<()> {
        let is_agents = matches!(self.open, OpenTransaction::Applied { origin: None, .. })
            && self.origin.is_revert();
        let (commit_lsn, xid) = self.begun;
        if let Some(marker @ (Marker::Reverted | Marker::Closed(_))) = Marker::decode(body)
            && is_agents
            && commit_lsn > self.writer.tail_commit_lsn()
        {
            // The transaction's own commit time is that of the reverted rows, which lies in the past.
            let header =
                Header { commit_lsn, commit_time: clock::now(), xid, vector: VersionVector::new() };
            self.open = OpenTransaction::Local { header, spooled: false };
            self.spool(&marker.encode())?;
            self.endpoint.clear();
        }
        Ok(())
    }
}
