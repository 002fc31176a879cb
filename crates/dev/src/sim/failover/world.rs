//! The simulated cluster and its event loop.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Index, IndexMut};
use std::rc::Rc;

use synapsedb_core::ids::NodeId;

use super::config::Config;
use super::data::Transaction;
use super::invariants::Observations;
use super::network::{Envelope, Message, Network};
use super::node::Node;
use super::raft::Raft;
use super::report::{Event, Report, Violation};
use crate::sim::Chance;

pub(super) const TICK_MS: u64 = 25;
/// Heartbeats, renewals and retries occur once in this many ticks.
const ROUND_TICKS: u64 = 4;

/// A method with a parameter `me` is a step of that node.
pub(super) struct World {
    pub seed: u64,
    pub config: Config,
    pub chance: Chance,
    /// The true time. Leases use only the nodes' own clocks.
    pub now_ms: u64,
    pub voters: Vec<NodeId>,
    pub network: Network,
    pub raft: Raft,
    /// The transactions of each origin. A node reads only the prefix that it has received.
    pub streams: BTreeMap<NodeId, Vec<Rc<Transaction>>>,
    pub has_clients: bool,
    pub observations: Observations,
    pub report: Report,
    nodes: Vec<Node>,
    last_id: u64,
}

impl World {
    pub fn new(seed: u64, config: Config) -> Self {
        assert!((3..=NodeId::SLOTS).contains(&config.nodes), "failover needs 3 to 16 nodes");
        let voters: Vec<_> = (1..=config.nodes).filter_map(NodeId::new).collect();
        let (mut chance, raft) = (Chance::new(seed), Raft::new(&voters));
        let node = |_| Node {
            clock_offset_ms: chance.below(100_000),
            // The rates differ by less than the 2% that `core::lease` allows.
            clock_rate: 992 + chance.below(17),
            state: raft.state().clone(),
            is_down: true,
            ..Node::default()
        };
        Self {
            nodes: voters.iter().map(node).collect(),
            streams: voters.iter().map(|node| (*node, Vec::new())).collect(),
            seed,
            config,
            chance,
            now_ms: 0,
            voters,
            network: Network::default(),
            raft,
            has_clients: true,
            observations: Observations::default(),
            report: Report::default(),
            last_id: 0,
        }
    }

    pub fn ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.config.nodes).filter_map(NodeId::new)
    }

    pub fn peers(&self, me: NodeId) -> impl Iterator<Item = NodeId> + use<> {
        self.ids().filter(move |node| *node != me)
    }

    pub fn clock_ms(&self, me: NodeId) -> u64 {
        self[me].clock_offset_ms + self.now_ms * self[me].clock_rate / 1_000
    }

    pub fn is_running(&self, node: NodeId) -> bool {
        !self[node].is_down && self[node].resumes_ms <= self.now_ms
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn trace(&self, node: NodeId, text: fmt::Arguments<'_>) {
        if self.config.trace {
            println!("{:>6} ms  node {node}  {text}", self.now_ms);
        }
    }

    pub fn record(&mut self, node: NodeId, event: Event, detail: impl fmt::Debug) {
        self.trace(node, format_args!("{event:?}: {detail:?}"));
        self.report.add(event, 1);
    }

    pub fn run_for(&mut self, duration_ms: u64) -> Result<(), Violation> {
        for _ in 0..duration_ms.div_ceil(TICK_MS) {
            let until_ms = self.now_ms + TICK_MS;
            while let Some(envelope) = self.next_message(until_ms) {
                self.deliver(envelope);
            }
            self.now_ms = until_ms;
            self.elect_leader();
            self.ids().for_each(|node| self.tick(node));
            self.observations.violation.take().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    fn tick(&mut self, me: NodeId) {
        if self.now_ms < self[me].resumes_ms {
            return;
        }
        if std::mem::take(&mut self[me].is_down) {
            self.trace(me, format_args!("starts"));
            self[me].memory.detector.started_ms = self.clock_ms(me);
            self.assume_earlier_promises(me);
        }
        self.apply_streams(me);
        self.advance_takeover(me);
        self.serve_clients(me);
        if (self.now_ms / TICK_MS + u64::from(me.get())).is_multiple_of(ROUND_TICKS) {
            self.send_heartbeats(me);
            self.send_proposal(me);
            self.watch_primary(me);
            self.renew_lease(me);
            self.resolve_orphans(me);
            self.revert_orphans(me);
            self.repair_gap(me);
            self.keep_gap_reported(me);
        }
    }

    fn deliver(&mut self, Envelope { from, to: me, message }: Envelope) {
        match message {
            Message::Heartbeat(heartbeat) => self.on_heartbeat(me, from, heartbeat),
            Message::Propose(proposal) => self.on_proposal(me, from, &proposal),
            Message::Log(index) => self.on_log(me, index),
            Message::Renew { epoch, asked_ms, until_ms } => {
                self.on_renewal(me, from, epoch, asked_ms, until_ms)
            }
            Message::Granted { epoch, asked_ms, clock_ms } => {
                self.on_grant(me, from, epoch, asked_ms, clock_ms)
            }
            Message::Close { attempt, epoch } => {
                if let Some(response) = self.close_epochs(me, epoch) {
                    self.send(me, from, Message::Closed { attempt, response });
                }
            }
            Message::Closed { attempt, response } => self.on_closed(me, from, attempt, &response),
            Message::RequestPositions { attempt } => {
                let received = self[me].received.clone();
                self.send(me, from, Message::Positions { attempt, received });
            }
            Message::Positions { attempt, received } => {
                self.on_positions(me, from, attempt, received)
            }
            Message::Write(transfer, class) => self.on_write(me, from, transfer, class),
            Message::Committed(transfer) => self.on_committed(me, transfer),
            Message::Stream(origin, lsn) => self.on_stream(me, origin, lsn),
            Message::Acknowledge(lsn) => self.on_acknowledgment(me, from, lsn),
            Message::RequestSnapshot(contains) => self.on_snapshot_request(me, from, &contains),
            Message::Snapshot(snapshot) => self.on_snapshot(me, *snapshot),
        }
    }
}

impl Index<NodeId> for World {
    type Output = Node;

    fn index(&self, node: NodeId) -> &Node {
        &self.nodes[usize::from(node.get()) - 1]
    }
}

impl IndexMut<NodeId> for World {
    fn index_mut(&mut self, node: NodeId) -> &mut Node {
        &mut self.nodes[usize::from(node.get()) - 1]
    }
}
