//! Heartbeats and the leader's choice of a primary: a model of `ha::failover`.
//!
//! A node relies only on the heartbeats that it receives, so false suspicions are more frequent than with gossip.

use std::collections::BTreeMap;
use std::rc::Rc;

use synapsedb_core::failover::{self, Agent, Decision, Facts, NodeFacts};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::Command;
use synapsedb_core::version::VersionVector;

use super::network::Message;
use super::report::Event;
use super::world::World;

const SUSPECT_MS: u64 = 400;
const DOWN_MS: u64 = 1_500;
/// Shorter than the defaults, so that failovers overlap.
const TIMEOUTS: failover::Config = failover::Config {
    unready_ms: 200,
    cooldown_ms: 1_000,
    incomplete_wait_ms: 1_500,
    catch_up_ms: 5_000,
    slow_disk_ms: 0,
};

pub(super) struct Heartbeat {
    pub is_ready: bool,
    pub log_index: usize,
    pub received: VersionVector,
    pub applied: VersionVector,
    pub confirmed: BTreeMap<Epoch, Lsn>,
}

/// One node's view of all nodes. The times are on its own clock.
#[derive(Default)]
pub(super) struct Detector {
    pub started_ms: u64,
    pub changed_ms: Option<u64>,
    heartbeats: BTreeMap<NodeId, (u64, Rc<Heartbeat>)>,
    facts: BTreeMap<NodeId, NodeFacts>,
}

impl World {
    pub fn send_heartbeats(&mut self, me: NodeId) {
        let heartbeat = Rc::new(Heartbeat {
            is_ready: !self.has_orphans(me),
            log_index: self[me].log_index,
            received: self[me].received.clone(),
            applied: self[me].applied.clone(),
            confirmed: self[me].memory.confirmed.clone(),
        });
        self.ids().for_each(|node| self.send(me, node, Message::Heartbeat(heartbeat.clone())));
    }

    pub fn on_heartbeat(&mut self, me: NodeId, from: NodeId, heartbeat: Rc<Heartbeat>) {
        if me == self.raft.leader && heartbeat.log_index < self[me].log_index {
            self.send(me, from, Message::Log(self[me].log_index));
        }
        if from != me {
            self.synchronize_streams(me, from, &heartbeat);
        }
        let now_ms = self.clock_ms(me);
        self[me].memory.detector.heartbeats.insert(from, (now_ms, heartbeat));
    }

    pub fn recent_heartbeat(&self, me: NodeId, from: NodeId) -> Option<&Heartbeat> {
        let (at_ms, heartbeat) = self[me].memory.detector.heartbeats.get(&from)?;
        (self.clock_ms(me) - at_ms < SUSPECT_MS).then_some(heartbeat)
    }

    pub fn appears_ready(&self, me: NodeId, node: NodeId) -> bool {
        self.recent_heartbeat(me, node).is_some_and(|heartbeat| heartbeat.is_ready)
    }

    pub fn watch_primary(&mut self, me: NodeId) {
        let (now_ms, state) = (self.clock_ms(me), self[me].state.clone());
        if me != self.raft.leader || now_ms - self[me].memory.detector.started_ms < SUSPECT_MS {
            return;
        }
        let detector = &mut self[me].memory.detector;
        detector.update_facts(now_ms);
        let facts = Facts {
            state: &state,
            nodes: &detector.facts,
            changed_ms: detector.changed_ms,
            now_ms,
        };
        if let Decision::Appoint(node) = failover::decide(&facts, &TIMEOUTS)
            && self.propose(me, Command::SetPrimary { node, expected: state.epoch })
        {
            self.record(me, Event::Failover, node);
            let is_incomplete = state.primary.is_some_and(|primary| state.gaps.blocks(primary));
            self.report.add(Event::IncompletePrimaryReplaced, is_incomplete.into());
        }
    }
}

impl Detector {
    fn update_facts(&mut self, now_ms: u64) {
        for (node, (at_ms, heartbeat)) in &self.heartbeats {
            let agent = match now_ms - at_ms {
                0..SUSPECT_MS => Agent::Alive,
                SUSPECT_MS..DOWN_MS => Agent::Suspect,
                _ => Agent::Down,
            };
            let is_unchanged = |facts: &&NodeFacts| {
                (facts.agent, facts.takes_writes) == (agent, heartbeat.is_ready)
            };
            let facts = NodeFacts {
                reachable: agent == Agent::Alive,
                agent,
                takes_writes: heartbeat.is_ready,
                has_failed: false,
                short_of_space: false,
                lag_ms: 0,
                disk: None,
                since_ms: self
                    .facts
                    .get(node)
                    .filter(is_unchanged)
                    .map_or(now_ms, |facts| facts.since_ms),
                applied: heartbeat.applied.clone(),
            };
            self.facts.insert(*node, facts);
        }
    }
}
