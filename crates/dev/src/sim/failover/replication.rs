//! Committing, streaming and applying transactions: a model of `durability`, `stream` and `terms` in `replication`.

use std::rc::Rc;

use synapsedb_core::delivery::{self, Delivery, TransactionPoint};
use synapsedb_core::durability::{self, Class};
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::Placement;
use synapsedb_core::time::Timestamp;

use super::config::Rule;
use super::data::{Kind, Transaction, Transfer};
use super::detector::Heartbeat;
use super::network::Message;
use super::report::Event;
use super::world::World;

/// The chance that an apply worker continues within a tick. It causes replication lag.
const APPLY_PERCENT: u64 = 60;

/// A commit that waits for a quorum.
pub(super) struct WaitingCommit {
    lsn: Lsn,
    router: NodeId,
    transfer: Transfer,
}

impl World {
    /// Commits a client's write. The server is unaware of leases, so it commits a statement however late it arrives.
    pub fn on_write(&mut self, me: NodeId, router: NodeId, transfer: Transfer, class: Class) {
        let lsn = self.commit(me, transfer, Kind::Client(class));
        if self.raft.state().terms.open_of(me).is_none() {
            self.record(me, Event::LateCommit, transfer);
        }
        if class == Class::Quorum && self.config.follows(Rule::AwaitQuorum) {
            self[me].memory.waiting_commits.push(WaitingCommit { lsn, router, transfer });
        } else {
            self.send(me, router, Message::Committed(transfer));
        }
    }

    pub fn commit(&mut self, me: NodeId, transfer: Transfer, kind: Kind) -> Lsn {
        let node = &mut self[me];
        let term =
            node.state.terms.latest_of(me, Incarnation::FIRST).expect("a writer has a term").id;
        let (lsn, dependencies) = (Lsn(node.applied.get(me).0 + 1), node.applied.clone());
        let transaction = Transaction { lsn, term, dependencies, transfer, kind };
        node.database.apply(&transaction);
        node.received.advance(me, lsn);
        node.applied.advance(me, lsn);
        self.streams.entry(me).or_default().push(Rc::new(transaction));
        self.trace(me, format_args!("commits {transfer:?} at {lsn} in term {term}: {kind:?}"));
        self.peers(me).for_each(|peer| self.send(me, peer, Message::Stream(me, lsn)));
        lsn
    }

    /// Records a peer's positions and sends the transactions that it lacks. Those of other origins are relayed late.
    pub fn synchronize_streams(&mut self, me: NodeId, peer: NodeId, heartbeat: &Heartbeat) {
        self.on_acknowledgment(me, peer, heartbeat.received.get(me));
        for (term, lsn) in &heartbeat.confirmed {
            self.advance_confirmed(me, *term, *lsn);
        }
        for origin in self.peers(peer) {
            let lsn = self[me].received.get(origin);
            if heartbeat.received.get(origin) < lsn && (origin == me || self.chance.percent(10)) {
                self.send(me, peer, Message::Stream(origin, lsn));
            }
        }
    }

    pub fn on_stream(&mut self, me: NodeId, origin: NodeId, lsn: Lsn) {
        if self[me].received.advance(origin, lsn) {
            self.send(me, origin, Message::Acknowledge(lsn));
        }
    }

    pub fn on_acknowledgment(&mut self, me: NodeId, from: NodeId, lsn: Lsn) {
        if !self[me].memory.acknowledged.advance(from, lsn) {
            return;
        }
        let reached = self.majority_position(me);
        let waiting = &mut self[me].memory.waiting_commits;
        let released: Vec<_> = waiting.extract_if(.., |commit| commit.lsn <= reached).collect();
        for commit in released {
            self.send(me, commit.router, Message::Committed(commit.transfer));
        }
    }

    pub fn apply_streams(&mut self, me: NodeId) {
        self.confirm(me);
        for origin in self.peers(me) {
            while let Some(transaction) = self.next_deliverable(me, origin)
                && self.chance.percent(APPLY_PERCENT)
                && self.apply(me, &transaction)
            {
                self[me].applied.advance(origin, transaction.lsn);
            }
        }
    }

    fn next_deliverable(&self, me: NodeId, origin: NodeId) -> Option<Rc<Transaction>> {
        let node = &self[me];
        let next = self.streams[&origin].get(node.applied.get(origin).0 as usize)?;
        let limit = node.memory.apply_limit.as_ref().unwrap_or(&node.received);
        // The simulation of conflicts covers the commit wait.
        let time = Timestamp::default();
        let point = TransactionPoint {
            origin,
            commit_lsn: next.lsn,
            commit_time: time,
            vector: &next.dependencies,
        };
        let is_deliverable = next.lsn <= node.received.get(origin).min(limit.get(origin))
            && delivery::decide(&point, me, &node.applied, time, 0) == Delivery::Deliver;
        is_deliverable.then(|| next.clone())
    }

    /// Applies or skips a transaction. Returns false if the transaction must wait.
    fn apply(&mut self, me: NodeId, transaction: &Transaction) -> bool {
        let Transaction { term, lsn, transfer, kind, .. } = *transaction;
        let confirmed = self[me].memory.confirmed.get(&term).copied().unwrap_or_default();
        match self[me].state.terms.place(term, lsn, confirmed) {
            Placement::Undecided if self.config.follows(Rule::AwaitConfirmation) => return false,
            Placement::Beyond => self.record(me, Event::OrphanSkipped, transfer),
            Placement::Within | Placement::Undecided => {
                let is_partial = self[me].rejects_credit && kind != Kind::Discard;
                if is_partial && !self.announce_gap(me) {
                    return false;
                }
                self[me].database.apply(transaction);
                if is_partial {
                    self.quarantine_credit(me, transfer);
                }
                self.observe_apply(me, transaction);
            }
        }
        true
    }

    fn confirm(&mut self, me: NodeId) {
        let Some(term) = self[me].state.terms.open().next().copied() else { return };
        let is_permitted = self.valid_permit(me).is_some_and(|permit| permit.epoch == term.epoch);
        if !is_permitted && self.config.follows(Rule::ConfirmUnderPermit) {
            return;
        }
        if term.node == me {
            self.advance_confirmed(me, term.id, self.majority_position(me));
        } else if self.voters.len() <= 3 {
            // This node and the primary are a majority.
            self.advance_confirmed(me, term.id, self[me].received.get(term.node));
        }
    }

    fn advance_confirmed(&mut self, me: NodeId, term: Epoch, lsn: Lsn) {
        let confirmed = self[me].memory.confirmed.entry(term).or_default();
        *confirmed = lsn.max(*confirmed);
    }

    fn majority_position(&self, me: NodeId) -> Lsn {
        let acknowledged = self[me].memory.acknowledged.iter().map(|(_, lsn)| lsn);
        durability::reached(acknowledged, durability::needed(self.voters.len(), 0))
            .unwrap_or(self[me].received.get(me))
    }
}
