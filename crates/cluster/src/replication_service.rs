//! The interface through which the router queries replication. Neither crate depends on the other.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::Id;
use synapsedb_core::outcome::report::Report;
use synapsedb_core::version::VersionVector;

use crate::peers::CallError;

/// An SQL expression whose value changes whenever a server has ended all sessions, by a restart or by crash recovery.
pub const SERVER_START: &str = include_str!("server_start.sql");

/// The router's interface to replication. The methods may be called from any thread and any executor.
pub trait ReplicationService: Send + Sync {
    /// Returns the position of a member as of some time after this call.
    fn position_of(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Position, PositionError>>;

    /// Returns positions that include every commit that the primary `node` has acknowledged as durable on a quorum, or
    /// has taken over from a former primary. Unlike [`Self::position_of`], this normally needs no query of its server.
    fn acknowledged_by(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<VersionVector, PositionError>>;

    /// Waits until readers on a member can see every transaction up to `target`.
    fn wait_for_position(
        &self,
        node: NodeId,
        target: VersionVector,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), PositionError>>;

    /// Queries the agent of `node` for the outcome of a transaction whose COMMIT was interrupted.
    fn outcome<'a>(
        &'a self,
        node: NodeId,
        query: &'a OutcomeQuery,
    ) -> BoxFuture<'a, Result<Report, CallError>>;

    /// How many members, including its origin, must have a commit that waits for other members.
    fn quorum_size(&self) -> usize;

    /// The epoch of this member's latest write permit, if a commit that waits for other members always waits for a
    /// majority, so that no orphan among such commits has been acknowledged.
    fn majority_epoch(&self) -> Option<Epoch>;

    /// Waits briefly until a majority has every commit that the server of `node` had when it started, and returns
    /// whether it does. `start` is the result of [`SERVER_START`] on that server.
    fn confirm_start(&self, node: NodeId, start: String) -> BoxFuture<'_, bool>;

    /// Completes the wait of a commit that the agent of `node` canceled to release its locks. Returns whether the
    /// members have confirmed the commit of process `pid`; `false` immediately if another process canceled the wait.
    fn confirm_commit(&self, node: NodeId, pid: u32) -> BoxFuture<'_, bool>;

    /// Makes the agent of `node` publish these changes immediately, and waits until a quorum has stored them.
    fn publish(&self, node: NodeId, changes: PolledChanges) -> BoxFuture<'_, anyhow::Result<()>>;

    /// Whether endpoint commits wait for other members by default.
    fn promises_quorum(&self) -> bool;

    /// The default `synchronous_commit` at the write and split endpoints, if `endpoint_class` selects one.
    fn endpoint_synchronous_commit(&self) -> Option<&'static str>;

    /// How long flow control delays the response to the commit of a write transaction.
    fn commit_delay(&self) -> Duration;

    /// Whether all roles may write transaction markers.
    fn may_write_markers(&self) -> bool;

    /// Whether the server's configuration sets the commit scope.
    fn is_scope_configured(&self) -> bool;

    /// Whether the database's large objects are replicated.
    fn replicates_large_objects(&self) -> bool;
}

/// Changes that logical decoding omits, so that an agent otherwise finds them only by polling.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PolledChanges {
    /// Roles or other global objects may have changed.
    pub globals: bool,
    /// With `globals`: `REASSIGN OWNED` may have changed the owners of objects.
    #[serde(default)]
    pub owners: bool,
    /// The OIDs of the sequences that may have been set.
    pub sequences: BTreeSet<u32>,
    /// Any sequence may have been set.
    pub any_sequence: bool,
}

impl PolledChanges {
    /// Whether a sequence may have been set.
    pub fn has_sequences(&self) -> bool {
        self.any_sequence || !self.sequences.is_empty()
    }

    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        !self.globals && !self.has_sequences()
    }
}

/// The replication position of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The position up to which the node's WAL has been read.
    pub read: Lsn,
    /// The node's last own transaction that had committed by that position.
    pub published: Lsn,
    /// For every other origin, the last transaction that the node's readers can have seen.
    pub applied: VersionVector,
    /// For every origin, the last transaction that the node can forward.
    pub received: VersionVector,
    /// For every origin, the WAL position up to which `received` is complete.
    pub received_ends: VersionVector,
}

/// Why the position of a node is unknown, or has not reached a target. Shown after the name of the node.
#[derive(Debug, thiserror::Error)]
pub enum PositionError {
    /// The call to its agent failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// A message between the agents is malformed.
    #[error("invalid message: {0}")]
    Message(#[from] serde_json::Error),
    /// The node's server reported an error or did not respond.
    #[error("{0:#}")]
    Server(anyhow::Error),
    /// The node's agent is stopping.
    #[error("the agent is stopping")]
    Stopping,
    /// The target names a transaction of the node itself that it has not committed.
    #[error("it has not committed a transaction at {0} in its own WAL")]
    NotCommitted(Lsn),
    /// The node has not applied an origin up to the target.
    #[error("it has applied node {origin} up to {applied}, not up to {target}")]
    NotApplied {
        /// The origin.
        origin: NodeId,
        /// The last applied transaction of the origin.
        applied: Lsn,
        /// The transaction of the origin that the target requires.
        target: Lsn,
    },
    /// The node's own commits are not visible to its readers yet.
    #[error("its own commits up to {0} are not visible yet")]
    NotVisible(Lsn),
}

/// Identifies a transaction whose outcome is requested.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OutcomeQuery {
    /// The number in its marker.
    pub id: Id,
    /// The node on which it ran.
    pub origin: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// The process ID of the backend that ran it.
    pub pid: u32,
    /// The time since its marker was sent.
    pub age_ms: u64,
    /// The epoch of the permit under which the marker was sent, if its ID forbids a replay.
    #[serde(default)]
    pub sent_in: Option<Epoch>,
    /// The backend has ended its wait for other members, so the commit is visible although the session exists.
    #[serde(default)]
    pub is_visible: bool,
    /// The router cannot reach the agent of `origin`, so the queried agent also queries that agent.
    #[serde(default)]
    pub needs_relay: bool,
}
