//! An idealized Raft: a leader that is connected to a majority appends to a single log, which reaches the others late.

use std::collections::BTreeMap;
use std::rc::Rc;

use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::{Addresses, ClusterState, Command, Level};

use super::network::Message;
use super::world::World;

/// A command that a node repeats until its own log contains it. A node has one proposal at a time.
#[derive(Clone)]
pub(super) struct Proposal {
    id: u64,
    command: Command,
}

#[derive(Clone, Default)]
pub(super) struct Entry {
    pub state: Rc<ClusterState>,
    pub committed_ms: u64,
    /// The last proposal of each node, so that no proposal takes effect twice.
    proposals: BTreeMap<NodeId, u64>,
}

pub(super) struct Raft {
    pub log: Vec<Entry>,
    pub leader: NodeId,
}

impl Raft {
    pub fn new(voters: &[NodeId]) -> Self {
        let mut state = ClusterState::default();
        for node in voters {
            state.apply(&Command::RegisterMember {
                node: *node,
                uuid: node.to_string(),
                incarnation: Incarnation::FIRST,
                addresses: Addresses::default(),
                system_identifier: String::new(),
                postgres_version: 0,
            });
        }
        state.apply(&Command::RaiseLevel { level: Level::OWN });
        state.apply(&Command::SetPrimary { node: voters[0], expected: state.epoch });
        Self { log: vec![Entry { state: Rc::new(state), ..Entry::default() }], leader: voters[0] }
    }

    pub fn last_index(&self) -> usize {
        self.log.len() - 1
    }

    /// The committed state, which the nodes may not know yet.
    pub fn state(&self) -> &Rc<ClusterState> {
        &self.log[self.last_index()].state
    }
}

impl World {
    pub fn elect_leader(&mut self) {
        if !self.has_majority(self.raft.leader) && self.chance.percent(25) {
            let candidate = *self.chance.one_of(&self.voters);
            if self.has_majority(candidate) {
                self.trace(candidate, format_args!("becomes the Raft leader"));
                self.raft.leader = candidate;
                self.on_log(candidate, self.raft.last_index());
            }
        }
    }

    /// Returns false if an earlier proposal of the node is still in progress.
    pub fn propose(&mut self, me: NodeId, command: Command) -> bool {
        let is_idle = self[me].memory.proposal.is_none();
        if is_idle {
            self[me].memory.proposal = Some(Proposal { id: self.next_id(), command });
            self.send_proposal(me);
        }
        is_idle
    }

    pub fn send_proposal(&mut self, me: NodeId) {
        if let Some(proposal) = self[me].memory.proposal.clone() {
            self.send(me, self.raft.leader, Message::Propose(Box::new(proposal)));
        }
    }

    pub fn on_proposal(&mut self, me: NodeId, from: NodeId, proposal: &Proposal) {
        let mut entry = self.raft.log[self.raft.last_index()].clone();
        let is_repeated = entry.proposals.insert(from, proposal.id) >= Some(proposal.id);
        if is_repeated || me != self.raft.leader || !self.has_majority(me) {
            return;
        }
        let outcome = Rc::make_mut(&mut entry.state).apply(&proposal.command);
        self.trace(me, format_args!("Raft commits {:?}: {outcome:?}", proposal.command));
        self.raft.log.push(Entry { committed_ms: self.now_ms, ..entry });
        self.check_terms();
        self.ids().for_each(|node| self.send(me, node, Message::Log(self.raft.last_index())));
    }

    pub fn on_log(&mut self, me: NodeId, index: usize) {
        if index <= self[me].log_index {
            return;
        }
        let Entry { state, proposals, .. } = self.raft.log[index].clone();
        let node = &mut self[me];
        let is_new_epoch = state.epoch != node.state.epoch;
        node.memory.proposal.take_if(|proposal| proposals.get(&me) >= Some(&proposal.id));
        (node.state, node.log_index) = (state, index);
        if is_new_epoch {
            self.trace(me, format_args!("learns of epoch {}", self[me].state.epoch));
            self[me].memory.detector.changed_ms = Some(self.clock_ms(me));
            self.step_down(me);
            self.cancel_revert(me);
            self.interrupt_misrouted_sessions(me);
        }
    }

    fn has_majority(&self, node: NodeId) -> bool {
        self.ids().filter(|other| self.is_connected(node, *other)).count() > self.voters.len() / 2
    }
}
