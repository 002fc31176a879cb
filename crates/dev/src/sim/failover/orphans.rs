//! Replaying, discarding and reverting orphans: a model of `replication::orphans`.

use std::rc::Rc;

use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::term::{self, OrphanAction, Term};
use synapsedb_core::version::VersionVector;

use super::config::Rule;
use super::data::{Database, Kind, Transaction};
use super::network::Message;
use super::report::Event;
use super::world::World;

/// The chance that a replay conflicts with a later write.
const CONFLICT_PERCENT: u64 = 15;

/// The primary's rows, from which a former primary reverts its orphans.
pub(super) struct Snapshot {
    epoch: Epoch,
    position: VersionVector,
    database: Database,
}

impl World {
    /// Whether a node knows that its data contains orphans.
    pub fn has_orphans(&self, me: NodeId) -> bool {
        self.unreverted(me).next().is_some()
    }

    pub fn resolve_orphans(&mut self, me: NodeId) {
        if self.may_resolve(me) {
            let state = self[me].state.clone();
            state.terms.ended().for_each(|term| self.resolve_term(me, term));
        }
    }

    pub fn revert_orphans(&mut self, me: NodeId) {
        let Some(primary) =
            self[me].state.primary.filter(|node| *node != me && self.has_orphans(me))
        else {
            return;
        };
        let applied = self[me].applied.clone();
        let memory = &mut self[me].memory;
        if memory.snapshot.is_none() {
            memory.apply_limit = Some(applied.clone());
            return self.send(me, primary, Message::RequestSnapshot(applied));
        }
        let reached = memory.snapshot.take_if(|snapshot| applied.covers(&snapshot.position));
        // After a late commit, the node needs another snapshot.
        let Some(mut snapshot) = reached.filter(|snapshot| snapshot.position.covers(&applied))
        else {
            return;
        };
        let orphans: Vec<_> = self.unreverted(me).cloned().collect();
        if self.config.follows(Rule::RevertOrphans) {
            for orphan in &orphans {
                self[me].database.restore(orphan, &mut snapshot.database);
            }
        }
        self[me].reverted = applied.get(me);
        self[me].memory.apply_limit = None;
        self.record(me, Event::OrphansReverted, orphans.len());
    }

    pub fn cancel_revert(&mut self, me: NodeId) {
        let memory = &mut self[me].memory;
        (memory.apply_limit, memory.snapshot) = (None, None);
    }

    pub fn on_snapshot_request(&mut self, me: NodeId, from: NodeId, contains: &VersionVector) {
        if self.may_resolve(me) && self[me].applied.covers(contains) {
            self.resolve_orphans(me);
            let node = &self[me];
            let snapshot = Snapshot {
                epoch: node.state.epoch,
                position: node.applied.clone(),
                database: node.database.clone(),
            };
            self.send(me, from, Message::Snapshot(Box::new(snapshot)));
        }
    }

    pub fn on_snapshot(&mut self, me: NodeId, snapshot: Snapshot) {
        let node = &mut self[me];
        if snapshot.epoch == node.state.epoch
            && node.memory.snapshot.is_none()
            && let Some(limit) = &mut node.memory.apply_limit
        {
            limit.merge(&snapshot.position);
            node.memory.snapshot = Some(snapshot);
        }
    }

    fn may_resolve(&self, me: NodeId) -> bool {
        self[me].memory.lease.held.is_some()
            && !self[me].state.gaps.blocks(me)
            && !self.has_orphans(me)
    }

    fn resolve_term(&mut self, me: NodeId, term: &Term) {
        let is_from_client = |orphan: &&Rc<Transaction>| matches!(orphan.kind, Kind::Client(_));
        let orphans: Vec<_> = self.orphans_of(me, term).filter(is_from_client).cloned().collect();
        let mut follows_discarded = false;
        for orphan in &orphans {
            if !self[me].database.is_resolved(orphan.transfer) {
                let is_replayable = orphan.kind == Kind::Client(Class::Local);
                let (kind, event) = match term::dispose(follows_discarded, is_replayable) {
                    OrphanAction::Replay if !self.chance.percent(CONFLICT_PERCENT) => {
                        (Kind::Replay, Event::OrphanReplayed)
                    }
                    OrphanAction::Replay | OrphanAction::Discard => {
                        (Kind::Discard, Event::OrphanDiscarded)
                    }
                };
                self.commit(me, orphan.transfer, kind);
                self.report.add(event, 1);
            }
            follows_discarded |= self[me].database.discarded.contains(&orphan.transfer);
        }
    }

    fn unreverted(&self, me: NodeId) -> impl Iterator<Item = &Rc<Transaction>> {
        let own = self[me].state.terms.ended().filter(move |term| term.node == me);
        own.flat_map(move |term| self.orphans_of(me, term))
            .filter(move |orphan| orphan.lsn > self[me].reverted)
    }

    /// The orphans of an ended term, as far as a node has processed their stream.
    fn orphans_of(&self, me: NodeId, term: &Term) -> impl Iterator<Item = &Rc<Transaction>> {
        let (end, through) = (term.end.unwrap_or_default(), self[me].applied.get(term.node));
        let later =
            self.streams[&term.node].get(end.0 as usize..through.0 as usize).unwrap_or_default();
        later.iter().take_while(|next| next.term <= term.id).filter(|next| next.term == term.id)
    }
}
