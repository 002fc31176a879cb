//! The messages between nodes, and a network that delays, reorders and loses them.

use std::collections::BTreeMap;
use std::rc::Rc;

use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

use super::data::Transfer;
use super::detector::Heartbeat;
use super::lease::CloseResponse;
use super::orphans::Snapshot;
use super::raft::Proposal;
use super::world::World;

const RETRANSMIT_MS: u64 = 200;

pub(super) enum Message {
    Heartbeat(Rc<Heartbeat>),
    Propose(Box<Proposal>),
    /// The Raft log up to an index.
    Log(usize),
    Renew {
        epoch: Epoch,
        asked_ms: u64,
        until_ms: u64,
    },
    Granted {
        epoch: Epoch,
        asked_ms: u64,
        clock_ms: u64,
    },
    Close {
        attempt: u64,
        epoch: Epoch,
    },
    Closed {
        attempt: u64,
        response: CloseResponse,
    },
    RequestPositions {
        attempt: u64,
    },
    Positions {
        attempt: u64,
        received: VersionVector,
    },
    Write(Transfer, Class),
    Committed(Transfer),
    /// The stream of an origin up to a position.
    Stream(NodeId, Lsn),
    Acknowledge(Lsn),
    RequestSnapshot(VersionVector),
    Snapshot(Box<Snapshot>),
}

pub(super) struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub message: Message,
}

#[derive(Default)]
pub(super) struct Network {
    /// Ordered by arrival time, and then by a unique number.
    queue: BTreeMap<(u64, u64), Envelope>,
    /// Until when each direction of a link is cut.
    pub cuts: BTreeMap<(NodeId, NodeId), u64>,
    /// The percentage of messages that are delayed for long, up to more than a lease.
    pub slow_percent: u64,
}

impl World {
    pub fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let limit_ms = if self.chance.percent(self.network.slow_percent) { 1_000 } else { 15 };
        let delay_ms = if from == to { 0 } else { 1 + self.chance.below(limit_ms) };
        self.enqueue(self.now_ms + delay_ms, Envelope { from, to, message });
    }

    /// Whether two nodes are running and can exchange messages.
    pub fn is_connected(&self, one: NodeId, other: NodeId) -> bool {
        self.is_running(one)
            && self.is_running(other)
            && !self.is_cut(one, other)
            && !self.is_cut(other, one)
    }

    /// Advances the time to the next message that is delivered by `until_ms`, and returns that message.
    pub fn next_message(&mut self, until_ms: u64) -> Option<Envelope> {
        loop {
            let next = self.network.queue.first_entry().filter(|next| next.key().0 <= until_ms)?;
            let ((at_ms, _), envelope) = next.remove_entry();
            self.now_ms = at_ms;
            if self[envelope.to].is_down {
                continue;
            }
            if self.is_cut(envelope.from, envelope.to) {
                // A connection to a server can outlast a partition. The agents repeat their own messages.
                if matches!(envelope.message, Message::Committed(_)) {
                    self.enqueue(at_ms + RETRANSMIT_MS, envelope);
                }
            } else if self.is_running(envelope.to) {
                return Some(envelope);
            } else {
                let read_ms = self[envelope.to].resumes_ms + self.chance.below(50);
                self.enqueue(read_ms, envelope);
            }
        }
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.network.cuts.get(&(from, to)).is_some_and(|until_ms| self.now_ms < *until_ms)
    }

    fn enqueue(&mut self, at_ms: u64, envelope: Envelope) {
        let number = self.next_id();
        self.network.queue.insert((at_ms, number), envelope);
    }
}
