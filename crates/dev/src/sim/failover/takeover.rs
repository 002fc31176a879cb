//! The steps of a new primary before its first write: a model of `takeover.rs`, `term.rs` and `gaps.rs` in `ha::lease`.

use std::collections::{BTreeMap, BTreeSet};

use synapsedb_core::ids::NodeId;
use synapsedb_core::lease::{Lease, TakeoverReports};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::Command;
use synapsedb_core::term::may_end_at;
use synapsedb_core::version::VersionVector;

use super::config::Rule;
use super::lease::{CloseResponse, LEASE_MS};
use super::network::Message;
use super::report::Event;
use super::world::World;

/// After this time in one phase, the takeover starts again.
const PHASE_TIMEOUT_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Close,
    AwaitLease,
    BeginTerm,
    CatchUp,
    CheckGaps,
    Done,
}

/// One attempt to take over.
#[derive(Default)]
pub(super) struct Takeover {
    attempt: u64,
    phase: Phase,
    deadline_ms: u64,
    reports: TakeoverReports,
    closed: BTreeSet<NodeId>,
    /// Whether this node already held the lease in this epoch, before a restart.
    is_resumed: bool,
    received: BTreeMap<NodeId, VersionVector>,
}

impl World {
    pub fn step_down(&mut self, me: NodeId) {
        self[me].memory.lease.held = None;
        if let Some(takeover) = self[me].memory.takeover.take() {
            self.record(me, Event::TakeoverSuperseded, takeover.phase);
        }
    }

    pub fn advance_takeover(&mut self, me: NodeId) {
        if self[me].state.primary != Some(me) || self[me].memory.lease.held.is_some() {
            return;
        }
        let now_ms = self.clock_ms(me);
        let deadline_ms = now_ms + PHASE_TIMEOUT_MS;
        let mut takeover = match self[me].memory.takeover.take() {
            Some(takeover) if now_ms < takeover.deadline_ms => takeover,
            _ => Takeover { attempt: self.next_id(), deadline_ms, ..Takeover::default() },
        };
        let next = match takeover.phase {
            Phase::Close | Phase::AwaitLease => self.end_previous_lease(me, &takeover),
            Phase::BeginTerm => self.begin_term(me, &takeover),
            Phase::CatchUp => self.has_caught_up(me).then_some(Phase::CheckGaps),
            Phase::CheckGaps => self.admit(me),
            Phase::Done => {
                self[me].memory.lease.held = Some(Lease::new(me, self.voters.clone(), LEASE_MS));
                self.record(me, Event::Takeover, self[me].state.epoch);
                self.report.add(Event::IncompleteTakeover, self[me].state.gaps.blocks(me).into());
                return self.renew_lease(me);
            }
        };
        if let Some(next) = next.filter(|next| *next != takeover.phase) {
            (takeover.phase, takeover.deadline_ms) = (next, deadline_ms);
            if next == Phase::AwaitLease {
                self.record(me, Event::LeaseAwaited, &takeover.closed);
            }
        }
        self[me].memory.takeover = Some(takeover);
    }

    pub fn on_closed(&mut self, me: NodeId, from: NodeId, attempt: u64, response: &CloseResponse) {
        let (now_ms, epoch) = (self.clock_ms(me), self[me].state.epoch);
        if let Some(takeover) = self.attempt(me, attempt)
            && matches!(takeover.phase, Phase::Close | Phase::AwaitLease)
            && takeover.closed.insert(from)
        {
            takeover.reports.closed(from, &response.left_ms, now_ms);
            takeover.is_resumed |= response.last == Some(epoch);
        }
    }

    pub fn on_positions(
        &mut self,
        me: NodeId,
        from: NodeId,
        attempt: u64,
        received: VersionVector,
    ) {
        if let Some(takeover) = self.attempt(me, attempt) {
            takeover.received.insert(from, received);
        }
    }

    fn attempt(&mut self, me: NodeId, attempt: u64) -> Option<&mut Takeover> {
        self[me].memory.takeover.as_mut().filter(|takeover| takeover.attempt == attempt)
    }

    fn end_previous_lease(&mut self, me: NodeId, takeover: &Takeover) -> Option<Phase> {
        let (attempt, epoch) = (takeover.attempt, self[me].state.epoch);
        for node in self.ids().filter(|node| !takeover.closed.contains(node)) {
            self.send(me, node, Message::Close { attempt, epoch });
        }
        let free_at_ms = takeover.reports.free_at_ms(&self.voters)?;
        if self.clock_ms(me) < free_at_ms && self.config.follows(Rule::AwaitLease) {
            return Some(Phase::AwaitLease);
        }
        if takeover.is_resumed {
            return Some(Phase::CheckGaps);
        }
        for node in &takeover.closed {
            self.send(me, *node, Message::RequestPositions { attempt });
        }
        Some(Phase::BeginTerm)
    }

    fn begin_term(&mut self, me: NodeId, takeover: &Takeover) -> Option<Phase> {
        let state = self[me].state.clone();
        if takeover.received.len() < takeover.closed.len() || self.has_orphans(me) {
            return None;
        }
        if state.terms.open().any(|term| term.epoch == state.epoch) {
            return Some(Phase::CatchUp);
        }
        let mut ends = BTreeMap::new();
        for term in state.terms.open().filter(|term| term.node != me) {
            ends.insert(term.node, self.end_of_term(me, term.node, takeover)?);
        }
        let databases = BTreeMap::new();
        self.propose(me, Command::BeginTerm { node: me, epoch: state.epoch, ends, databases });
        None
    }

    fn end_of_term(&self, me: NodeId, origin: NodeId, takeover: &Takeover) -> Option<Lsn> {
        let mut positions: BTreeMap<_, _> = takeover
            .received
            .iter()
            .map(|(node, received)| (*node, received.get(origin)))
            .collect();
        let end = match self.config.follows(Rule::EndAtHighestPosition) {
            true => *positions.values().max()?,
            false => *positions.get(&me)?,
        };
        let own = self[me].received.get(origin);
        positions.insert(me, own);
        (own >= end && may_end_at(end, origin, &self.voters, &positions)).then_some(end)
    }

    fn has_caught_up(&self, me: NodeId) -> bool {
        let node = &self[me];
        !self.config.follows(Rule::CatchUp)
            || node.state.terms.ended().all(|term| Some(node.applied.get(term.node)) >= term.end)
    }

    /// Decides whether the takeover may complete. An incomplete node takes over only if no complete node can. The
    /// routers then reject its clients.
    fn admit(&self, me: NodeId) -> Option<Phase> {
        let gaps = &self[me].state.gaps;
        let is_successor = |peer| gaps.is_complete(peer) && self.appears_ready(me, peer);
        let must_yield = gaps.blocks(me) && self.peers(me).any(is_successor);
        (self.is_gap_report_current(me) && !must_yield).then_some(Phase::Done)
    }
}
