//! The fault schedule, and the healing that follows it.

use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Command;

use super::node::Memory;
use super::report::{Event, Invariant, Violation};
use super::world::World;

const FAULTS: usize = 20;
const FAULT_MAX_MS: u64 = 3_000;
const HEALING_MAX_MS: u64 = 30_000;

impl World {
    pub fn run_with_faults(&mut self) -> Result<(), Violation> {
        self.network.slow_percent = *self.chance.one_of(&[0, 2, 10, 25]);
        for _ in 0..FAULTS {
            let interval_ms = self.chance.below(1_800);
            self.run_for(interval_ms)?;
            self.inject_fault();
        }
        self.run_for(FAULT_MAX_MS)
    }

    /// Requires that writes resume and that the nodes then converge. The faults must have expired.
    pub fn heal(&mut self) -> Result<(), Violation> {
        self.network.slow_percent = 0;
        let deadline_ms = self.now_ms + HEALING_MAX_MS;
        let acknowledged = self.report.count(Event::QuorumAcknowledged);
        loop {
            self.has_clients = self.report.count(Event::QuorumAcknowledged) < acknowledged + 3;
            self.run_for(1_000)?;
            self.retry_if_no_reference();
            let result = match self.has_clients {
                true => {
                    Err(self.violation(Invariant::Convergence, "writes did not resume".to_owned()))
                }
                false => self.check_final_state(),
            };
            if result.is_ok() || self.now_ms >= deadline_ms {
                return result;
            }
        }
    }

    /// The node's clock keeps running, and its messages wait.
    fn pause(&mut self, node: NodeId, duration_ms: u64) {
        self[node].resumes_ms = self.now_ms + duration_ms;
        self.record(node, Event::Pause, format_args!("{duration_ms} ms"));
    }

    /// Cuts one direction of a link.
    pub fn cut(&mut self, from: NodeId, to: NodeId, duration_ms: u64) {
        self.network.cuts.insert((from, to), self.now_ms + duration_ms);
    }

    fn isolate(&mut self, group: &[NodeId], duration_ms: u64) {
        for outside in self.ids().filter(|node| !group.contains(node)) {
            for inside in group {
                self.cut(*inside, outside, duration_ms);
                self.cut(outside, *inside, duration_ms);
            }
        }
        self.record(group[0], Event::Partition, format_args!("{group:?} for {duration_ms} ms"));
    }

    /// Changes the primary without any preparation, as after a false suspicion.
    pub fn appoint(&mut self, node: NodeId) {
        if self.is_running(node) {
            self.propose(node, Command::SetPrimary { node, expected: self[node].state.epoch });
        }
    }

    pub fn crash(&mut self, node: NodeId, duration_ms: u64) {
        self[node].resumes_ms = self.now_ms + duration_ms;
        (self[node].is_down, self[node].memory) = (true, Memory::default());
        self.record(node, Event::Crash, format_args!("{duration_ms} ms"));
    }

    fn cut_random_links(&mut self, duration_ms: u64) {
        for from in self.ids() {
            for to in self.peers(from) {
                if self.chance.percent(25) {
                    self.cut(from, to, duration_ms);
                    self.trace(from, format_args!("cannot send to node {to} for {duration_ms} ms"));
                }
            }
        }
    }

    fn inject_fault(&mut self) {
        let any = *self.chance.one_of(&self.voters);
        let victim = self.raft.state().primary.filter(|_| self.chance.percent(60)).unwrap_or(any);
        let duration_ms = self.chance.below(FAULT_MAX_MS);
        match self.chance.below(10) {
            0 => self.crash(victim, duration_ms),
            1 => self.crash(victim, duration_ms / 20),
            2 => self.pause(victim, duration_ms),
            3 => self.isolate(&[victim], duration_ms),
            4 => self.isolate(&[victim, any], duration_ms),
            5 => self.cut_random_links(duration_ms),
            6 => self.appoint(any),
            7 => {
                self.isolate(&[victim], duration_ms);
                self.appoint(any);
            }
            8 if self.chance.percent(50) => {
                // No complete successor is left.
                self.peers(victim).for_each(|peer| self[peer].rejects_credit = true);
                self.crash(victim, FAULT_MAX_MS);
            }
            _ => self[any].rejects_credit = true,
        }
    }
}
