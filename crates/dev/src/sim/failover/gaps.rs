//! Reporting and repairing gaps: a model of `this_node/gaps.rs` and `repair/gaps.rs` in `replication`.

use synapsedb_core::database::DatabaseId;
use synapsedb_core::gap::{Gap, READER_GRACE_MS, TableFacts};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Command;

use super::config::Rule;
use super::data::Transfer;
use super::report::Event;
use super::world::World;

/// How long a node waits for a router to learn of its gap.
pub(super) const ROUTER_TIMEOUT_MS: u64 = 1_000;
/// The default of `raft.propose_timeout_ms`.
pub(super) const PROPOSAL_TIMEOUT_MS: u64 = 10_000;
/// The chance of a repair attempt in each round.
const REPAIR_PERCENT: u64 = 15;

/// The progress of the report that precedes a node's first gap. The deadlines are on the node's clock.
#[derive(Clone, Copy)]
pub(super) enum GapReport {
    Proposed { deadline_ms: u64 },
    AwaitsRouters { deadline_ms: u64, log_index: usize },
    AwaitsReaders { deadline_ms: u64 },
}

impl World {
    /// Advances the report of a gap, and returns whether the partial transaction may commit.
    pub fn announce_gap(&mut self, me: NodeId) -> bool {
        if !self[me].quarantine.is_empty() || !self.config.follows(Rule::AnnounceGap) {
            return true;
        }
        let (now_ms, report) = (self.clock_ms(me), self[me].memory.gap_report);
        let next = match report {
            None if self.propose_gap(me, true) => {
                GapReport::Proposed { deadline_ms: now_ms + PROPOSAL_TIMEOUT_MS }
            }
            Some(GapReport::Proposed { .. }) if self[me].memory.proposal.is_none() => {
                GapReport::AwaitsRouters {
                    deadline_ms: now_ms + ROUTER_TIMEOUT_MS,
                    log_index: self[me].log_index,
                }
            }
            Some(GapReport::Proposed { deadline_ms }) => {
                return now_ms >= deadline_ms && !self.config.follows(Rule::OutlastProposalTimeout);
            }
            Some(GapReport::AwaitsRouters { deadline_ms, log_index })
                if now_ms >= deadline_ms || self.have_routers_reached(me, log_index) =>
            {
                GapReport::AwaitsReaders { deadline_ms: now_ms + 2 * READER_GRACE_MS }
            }
            Some(GapReport::AwaitsReaders { deadline_ms }) => return now_ms >= deadline_ms,
            None | Some(GapReport::AwaitsRouters { .. }) => return false,
        };
        self[me].memory.gap_report = Some(next);
        false
    }

    pub fn quarantine_credit(&mut self, me: NodeId, transfer: Transfer) {
        let node = &mut self[me];
        node.database.credits.remove(&transfer);
        node.quarantine.insert(transfer);
        (node.rejects_credit, node.memory.gap_report) = (false, None);
        self.record(me, Event::GapOpened, transfer);
    }

    pub fn is_gap_report_current(&self, me: NodeId) -> bool {
        self[me].state.gaps.is_complete(me) == self[me].quarantine.is_empty()
    }

    pub fn keep_gap_reported(&mut self, me: NodeId) {
        if self[me].memory.gap_report.is_none() && !self.is_gap_report_current(me) {
            self.propose_gap(me, !self[me].quarantine.is_empty());
        }
    }

    /// Compares the node with a complete peer and copies the missing rows, in one step.
    pub fn repair_gap(&mut self, me: NodeId) {
        if self[me].quarantine.is_empty() || !self.chance.percent(REPAIR_PERCENT) {
            return;
        }
        let is_source = |peer: &NodeId| {
            self.is_connected(me, *peer)
                && self.is_reference(*peer)
                && self[*peer].applied.covers(&self[me].applied)
        };
        if let Some(source) = self.peers(me).find(is_source) {
            let rows = &std::mem::take(&mut self[me].quarantine) & &self[source].database.credits;
            self[me].database.credits.extend(rows);
            self.record(me, Event::GapRepaired, source);
        }
    }

    /// The operator's remedy if no node can be the source of a repair: `synapsedb repl retry --all`.
    pub fn retry_if_no_reference(&mut self) {
        if self.ids().any(|node| self.is_reference(node)) {
            return;
        }
        for node in self.ids() {
            let rows = std::mem::take(&mut self[node].quarantine);
            if !rows.is_empty() {
                self.record(node, Event::OperatorRetry, &rows);
                self[node].database.credits.extend(rows);
            }
        }
    }

    fn is_reference(&self, node: NodeId) -> bool {
        let (is_stable, lacks_changes) =
            (!self.has_orphans(node), !self[node].quarantine.is_empty());
        TableFacts { is_stable, lacks_changes, ..TableFacts::default() }.is_reference()
    }

    fn have_routers_reached(&self, me: NodeId, log_index: usize) -> bool {
        self.peers(me).all(|peer| {
            self.recent_heartbeat(me, peer)
                .is_some_and(|heartbeat| heartbeat.log_index >= log_index)
        })
    }

    fn propose_gap(&mut self, me: NodeId, is_incomplete: bool) -> bool {
        let gap =
            is_incomplete.then(|| Gap { cause: "missing credit".to_owned(), is_serving: false });
        self.propose(me, Command::SetGap { node: me, database: DatabaseId::MAIN, gap })
    }
}
