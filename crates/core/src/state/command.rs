//! The commands in the Raft log, and their outcomes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Addresses, Level, Maintenance, Refusal};
use crate::certificates::Rotation;
use crate::configuration::Configuration;
use crate::database::{self, DatabaseId, DatabasePositions};
use crate::ids::{Epoch, Incarnation, NodeId};
use crate::lsn::Lsn;
use crate::shard;
use crate::two_phase::Proposal;

/// A change of the cluster's intent. Proposed through Raft, applied by [`super::ClusterState::apply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// A node joins, or reports its changed properties (at every start).
    RegisterMember {
        /// The node ID.
        node: NodeId,
        /// The identity of its data.
        uuid: String,
        /// The incarnation of its data.
        incarnation: Incarnation,
        /// The node's listen addresses.
        addresses: Addresses,
        /// PostgreSQL's identifier of its data directory; empty when not yet known.
        system_identifier: String,
        /// The node's `server_version_num`; zero when not yet known.
        postgres_version: u32,
    },
    /// A node's data is about to be copied: a new node with an unused ID, or a new incarnation of a known node.
    AdmitMember {
        /// The node ID.
        node: NodeId,
        /// The identity of its data.
        uuid: String,
        /// The incarnation that the copy starts.
        incarnation: Incarnation,
        /// The node's future listen addresses.
        addresses: Addresses,
    },
    /// A node is to be removed, and stops serving clients.
    DismissMember {
        /// The node ID.
        node: NodeId,
    },
    /// Ownership of the write endpoint goes to a node.
    SetPrimary {
        /// The new primary.
        node: NodeId,
        /// The epoch that the proposer knew. If it has passed, the command is refused as stale.
        expected: Epoch,
    },
    /// Like [`Command::SetPrimary`], for an automatic switchover. Starts a [`crate::switchover::Cooldown`].
    SwitchPrimary {
        /// The new primary.
        node: NodeId,
        /// The epoch that the proposer knew.
        expected: Epoch,
        /// The time on the proposer's clock.
        at: crate::time::Timestamp,
    },
    /// Removes a node permanently; its ID is never reused.
    RemoveMember {
        /// The node ID.
        node: NodeId,
    },
    /// All members have reported support for this level. Agents that lack it are refused from now on.
    RaiseLevel {
        /// The new level.
        level: Level,
    },
    /// Pauses or resumes automatic failover.
    Pause {
        /// True to pause.
        paused: bool,
    },
    /// Takes a node out of service, or returns it to service.
    SetMaintenance {
        /// The node ID.
        node: NodeId,
        /// The maintenance mode; `None` returns the node to service.
        maintenance: Option<Maintenance>,
    },
    /// The primary begins to take writes, and ends the term of the previous primary.
    BeginTerm {
        /// The primary.
        node: NodeId,
        /// The primary's epoch; if that epoch has passed, the command is refused.
        epoch: Epoch,
        /// Where the previous primary's term ends in that node's stream.
        ends: BTreeMap<NodeId, Lsn>,
        /// Where that term ends in each additional database.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        databases: DatabasePositions,
    },
    /// The global DDL lock goes to a node, unless another grant has come first.
    GrantDdlLock {
        /// The new holder.
        node: NodeId,
        /// The epoch of the grant that this one follows.
        expected: Epoch,
    },
    /// Replaces the cluster configuration, unless another change has come first.
    Configure {
        /// The version that the proposer knew.
        expected: u64,
        /// The new configuration.
        configuration: Configuration,
    },
    /// A node becomes the slot node, unless there is one.
    ClaimSlots {
        /// The node ID.
        node: NodeId,
    },
    /// A node no longer has client slots. If it is the slot node, the cluster has no slot node afterward.
    ReleaseSlots {
        /// The node ID.
        node: NodeId,
    },
    /// A term is no longer needed.
    PruneTerm {
        /// The term.
        id: Epoch,
        /// The term's end as the proposer knew it; if the term has ended since, it is kept.
        end: Option<Lsn>,
    },
    /// Changes the [`DecisionLog`](crate::two_phase::DecisionLog), which Raft stores separately from the cluster state.
    Decide {
        /// The changes, in order.
        proposals: Vec<Proposal>,
    },
    /// Changes the [`JobTable`](crate::job::JobTable), which Raft stores separately from the cluster state.
    Job(crate::job::Change),
    /// Changes the owners of shards. A change that does not fit the state has no effect.
    Shards {
        /// The version of the map that the proposer knew.
        expected: u64,
        /// The change.
        change: shard::Change,
    },
    /// Changes an additional database.
    Database(DatabaseId, database::Change),
    /// A node reports whether it is complete in a database.
    SetGap {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// `None` if the node is complete.
        gap: Option<crate::gap::Gap>,
    },
    /// A node reports whether it is suspect in a database.
    SetSuspicion {
        /// The node.
        node: NodeId,
        /// The database.
        database: DatabaseId,
        /// `None` if the node is not suspect.
        suspicion: Option<crate::suspect::Suspicion>,
    },
    /// A node publishes its zone and priority.
    SetLabels {
        /// The node.
        node: NodeId,
        /// The values of its configuration.
        labels: crate::zone::Labels,
    },
    /// Reserves a node ID for a join token.
    ReserveNodeId {
        /// The host that needs an ID, unless it has one; `None` only records `earlier`.
        host: Option<String>,
        /// The IDs that the proposer's host has assigned before, each with its host.
        earlier: BTreeMap<NodeId, String>,
    },
    /// Begins, advances or ends a rotation of the CA, unless another change has come first.
    RotateCa {
        /// The rotation that the proposer knew.
        expected: Option<Rotation>,
        /// The rotation that replaces it.
        next: Option<Rotation>,
    },
}

impl Command {
    /// The protocol level that an agent needs to read this command from the log.
    pub fn level(&self) -> Level {
        match self {
            Self::RegisterMember { node, .. } | Self::AdmitMember { node, .. }
                if node.get() > NodeId::SLOTS =>
            {
                Level::TERMS
            }
            Self::RegisterMember { .. }
            | Self::AdmitMember { .. }
            | Self::DismissMember { .. }
            | Self::SetPrimary { .. }
            | Self::RemoveMember { .. } => Level::FIRST,
            Self::Pause { .. } | Self::SetMaintenance { .. } => Level::LEASES,
            Self::BeginTerm { .. } | Self::PruneTerm { .. } | Self::Decide { .. } => Level::TERMS,
            Self::ClaimSlots { .. } | Self::ReleaseSlots { .. } => Level::TERMS,
            Self::RaiseLevel { level } => *level,
            Self::SetGap { .. } => Level::GAPS,
            Self::SetSuspicion { .. } | Self::SetLabels { .. } => Level::CONTAINMENT,
            Self::SwitchPrimary { .. } => Level::CONTAINMENT,
            Self::ReserveNodeId { .. } | Self::RotateCa { .. } => Level::CONTAINMENT,
            Self::Database(..) => Level::TERMS,
            Self::GrantDdlLock { .. } | Self::Configure { .. } => Level::TERMS,
            Self::Job(_) | Self::Shards { .. } => Level::TERMS,
        }
    }
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The state has changed.
    Applied,
    /// The state was already as requested.
    Unchanged,
    /// The command is not allowed; the state has not changed.
    Refused(Refusal),
}
