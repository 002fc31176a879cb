//! The state of one node, divided into what survives a crash and what does not.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;

use super::data::{Database, Transfer};
use super::detector::Detector;
use super::gaps::GapReport;
use super::lease::LeaseState;
use super::orphans::Snapshot;
use super::raft::Proposal;
use super::replication::WaitingCommit;
use super::router::Session;
use super::takeover::Takeover;

/// A host with its agent and its server.
#[derive(Default)]
pub(super) struct Node {
    pub clock_offset_ms: u64,
    /// How far the clock advances in 1,000 ms.
    pub clock_rate: u64,
    /// The node is paused or down until this time.
    pub resumes_ms: u64,
    pub is_down: bool,
    /// Whether the node cannot apply the credit of the next transfer.
    pub rejects_credit: bool,
    /// The cluster state as of `log_index`.
    pub state: Rc<ClusterState>,
    pub log_index: usize,
    pub database: Database,
    pub quarantine: BTreeSet<Transfer>,
    pub received: VersionVector,
    pub applied: VersionVector,
    /// The node's own orphans are reverted up to this position.
    pub reverted: Lsn,
    pub memory: Memory,
}

/// The state that a crash erases.
#[derive(Default)]
pub(super) struct Memory {
    pub detector: Detector,
    pub lease: LeaseState,
    pub takeover: Option<Takeover>,
    pub proposal: Option<Proposal>,
    /// The confirmed position of each term.
    pub confirmed: BTreeMap<Epoch, Lsn>,
    /// How much of this node's stream each peer has acknowledged.
    pub acknowledged: VersionVector,
    pub waiting_commits: Vec<WaitingCommit>,
    pub sessions: BTreeMap<Transfer, Session>,
    pub gap_report: Option<GapReport>,
    /// Set during a revert: the apply workers stop at these positions.
    pub apply_limit: Option<VersionVector>,
    pub snapshot: Option<Snapshot>,
}
