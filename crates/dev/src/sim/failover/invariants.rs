//! Checks the invariants from a global view. The checks do not use the decision functions that they test.

use std::collections::{BTreeMap, BTreeSet};

use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;

use super::data::{Database, Transaction, Transfer};
use super::gaps::ROUTER_TIMEOUT_MS;
use super::report::{Event, Invariant, Violation};
use super::world::World;

#[derive(Default)]
pub(super) struct Observations {
    /// The first violation.
    pub violation: Option<Violation>,
    /// The latest epoch for which any router has had a valid permit.
    writing_epoch: Epoch,
    quorum_acknowledged: BTreeSet<Transfer>,
    local_acknowledged: BTreeSet<Transfer>,
    /// For each term, the highest position that a peer has applied, and that peer.
    applied: BTreeMap<Epoch, (Lsn, NodeId)>,
}

impl World {
    pub fn observe_acknowledgment(&mut self, router: NodeId, transfer: Transfer, class: Class) {
        if class == Class::Local {
            self.observations.local_acknowledged.insert(transfer);
            self.record(router, Event::LocalAcknowledged, transfer);
        } else {
            self.observations.quorum_acknowledged.insert(transfer);
            self.record(router, Event::QuorumAcknowledged, transfer);
        }
    }

    pub fn observe_apply(&mut self, node: NodeId, transaction: &Transaction) {
        let applied = (transaction.lsn, node);
        let highest = self.observations.applied.entry(transaction.term).or_insert(applied);
        *highest = applied.max(*highest);
        self.check_terms();
    }

    /// Checks that no router permits writes of an outdated epoch. A paused router counts, because it can resume at any
    /// time.
    pub fn check_single_writer(&mut self) {
        let epochs = || self.ids().filter_map(|node| Some((self.valid_permit(node)?.epoch, node)));
        let Some(((oldest, node), (newest, _))) = epochs().min().zip(epochs().max()) else {
            return;
        };
        let newest = newest.max(self.observations.writing_epoch);
        self.observations.writing_epoch = newest;
        if oldest < newest {
            let detail = format!("node {node} permits writes of epoch {oldest} in epoch {newest}");
            self.fail(Invariant::SingleWriter, detail);
        }
    }

    pub fn check_terms(&mut self) {
        let orphan =
            self.observations.applied.iter().find(|(term, (lsn, _))| self.is_orphan(**term, *lsn));
        if let Some((term, (lsn, node))) = orphan {
            let detail = format!("node {node} applied {lsn}, beyond the end of term {term}");
            self.fail(Invariant::NoOrphanApplied, detail);
        }
    }

    /// Checks a node to which a router is about to forward a write.
    pub fn check_primary(&mut self, router: NodeId, primary: NodeId) {
        let acknowledged = &self.observations.quorum_acknowledged;
        if let Some(lost) = acknowledged.difference(&self[primary].database.debits).next() {
            self.fail(Invariant::NoLostCommit, format!("primary {primary} lacks {lost:?}"));
        }
        self.check_no_partial_transaction(router, primary);
    }

    pub fn check_no_partial_transaction(&mut self, router: NodeId, node: NodeId) {
        let Some(transfer) = self[node].database.partial_transfer() else { return };
        // The documented limit: Raft has recorded the gap, but could not deliver that entry to the router in time.
        let is_cut_off = self.raft.log[self[router].log_index + 1..].iter().any(|entry| {
            !entry.state.gaps.is_complete(node)
                && entry.committed_ms + ROUTER_TIMEOUT_MS <= self.now_ms
        });
        if is_cut_off {
            self.record(router, Event::PartialReadWhileCutOff, node);
        } else {
            let detail = format!("router {router} served part of {transfer:?} from node {node}");
            self.fail(Invariant::NoPartialTransaction, detail);
        }
    }

    pub fn check_final_state(&self) -> Result<(), Violation> {
        let diverged = |detail| Err(self.violation(Invariant::Convergence, detail));
        let (mut expected, mut decided) = (Database::default(), BTreeSet::new());
        let transactions = || self.streams.values().flatten();
        for accepted in transactions().filter(|next| !self.is_orphan(next.term, next.lsn)) {
            expected.apply(accepted);
            if !decided.insert(accepted.transfer) {
                return diverged(format!("{:?} has two outcomes", accepted.transfer));
            }
        }
        let Observations { quorum_acknowledged, local_acknowledged, .. } = &self.observations;
        let mut lost = quorum_acknowledged
            .difference(&expected.debits)
            .chain(local_acknowledged.difference(&decided));
        if let Some(lost) = lost.next() {
            return Err(self.violation(Invariant::NoLostCommit, format!("{lost:?} is lost")));
        }
        if let Some(orphan) = transactions().find(|next| !decided.contains(&next.transfer)) {
            return diverged(format!("{:?} was neither replayed nor discarded", orphan.transfer));
        }
        for node in self.ids() {
            if self[node].database != expected {
                return diverged(format!("node {node} differs from the accepted transactions"));
            }
            if self.has_orphans(node) || !self.raft.state().gaps.is_complete(node) {
                return diverged(format!("node {node} has not returned to service"));
            }
        }
        Ok(())
    }

    pub fn violation(&self, invariant: Invariant, detail: String) -> Violation {
        Violation {
            invariant,
            seed: self.seed,
            nodes: self.config.nodes,
            at_ms: self.now_ms,
            detail,
        }
    }

    fn fail(&mut self, invariant: Invariant, detail: String) {
        let violation = self.violation(invariant, detail);
        self.observations.violation.get_or_insert(violation);
    }

    fn is_orphan(&self, id: Epoch, lsn: Lsn) -> bool {
        self.raft.state().terms.ended().any(|term| term.id == id && term.end < Some(lsn))
    }
}
