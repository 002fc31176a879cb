//! The reasons for which a command is refused.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, Incarnation, NodeId};

/// Why a command was refused. A refused command has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// A change of a job was refused.
    #[error(transparent)]
    Job(crate::job::Refusal),
    /// A different UUID for a known node ID: the node's data was wiped, or it is a copy with the wrong ID.
    #[error(
        "node {node} is registered with identity {known}, not {got}: its data was wiped or belongs to another node. \
         The cluster is unchanged. Restore the node's identity.json and data, or give the new node an unused node ID"
    )]
    OtherIdentity {
        /// The node ID.
        node: NodeId,
        /// The uuid that the cluster knows.
        known: String,
        /// The uuid that was offered.
        got: String,
    },
    /// The same node with the data directory of another PostgreSQL server, in the same incarnation.
    #[error(
        "node {node} is registered with PostgreSQL system identifier {known}, not {got}: its data was replaced. The \
         cluster is unchanged. Restore the previous data directory, or reseed the node, which starts a new incarnation"
    )]
    OtherServer {
        /// The node ID.
        node: NodeId,
        /// The system identifier that the cluster knows.
        known: String,
        /// The system identifier that was offered.
        got: String,
    },
    /// An earlier incarnation of the node's data, such as an old copy.
    #[error(
        "node {node} is registered with incarnation {known}, but has the earlier incarnation {got}: its data is an old \
         copy. The cluster is unchanged. Reseed the node"
    )]
    OldIncarnation {
        /// The node ID.
        node: NodeId,
        /// The incarnation that the cluster knows.
        known: Incarnation,
        /// The incarnation that was offered.
        got: Incarnation,
    },
    /// The incarnation is not the successor of the known one.
    #[error(
        "node {node} is registered with incarnation {known}, so its next incarnation must be {expected}, not {got}. \
         Nothing was changed. Check the member list and try again"
    )]
    NotTheNextIncarnation {
        /// The node ID.
        node: NodeId,
        /// The incarnation that the cluster knows.
        known: Incarnation,
        /// The incarnation that a copy would start.
        expected: Incarnation,
        /// The incarnation that was offered.
        got: Incarnation,
    },
    /// The decision was based on a stale epoch.
    #[error(
        "the primary was chosen in epoch {expected}, but the cluster is in epoch {current}, so the choice is stale. \
         Nothing was changed. Check the current primary and try again"
    )]
    StaleEpoch {
        /// The epoch that the proposer knew.
        expected: Epoch,
        /// The cluster's current epoch.
        current: Epoch,
    },
    /// No node with this ID ever registered.
    #[error("node {node} is not registered. Nothing was changed. Start its agent first")]
    UnknownMember {
        /// The node ID.
        node: NodeId,
    },
    /// The node is being copied or about to be removed.
    #[error(
        "node {node} is joining or leaving. Nothing was changed. Wait until that operation has finished"
    )]
    NotActive {
        /// The node ID.
        node: NodeId,
    },
    /// The node was removed permanently.
    #[error(
        "node {node} was removed from the cluster. Nothing was changed. Join with an unused node ID"
    )]
    RemovedMember {
        /// The node ID.
        node: NodeId,
    },
    /// Every slot belongs to a member.
    #[error(
        "cannot add a node: the cluster has the maximum of {max} members. Nothing was changed. Remove a node with \
         `synapsedb node part` first",
        max = NodeId::SLOTS
    )]
    ClusterFull,
    /// The slot of a new node belongs to a member.
    #[error(
        "cannot add node {node}: it would generate the same sequence values as node {member}. Nothing was changed. \
         Join with a new token"
    )]
    SlotInUse {
        /// The new node.
        node: NodeId,
        /// The member with the same slot.
        member: NodeId,
    },
    /// No further node can be recorded.
    #[error(
        "cannot add a node: too many node IDs have been assigned. Nothing was changed. Use `synapsedb node reseed` to \
         replace the data of a member"
    )]
    NodeIdsExhausted,
    /// A new node would lack one of the CAs.
    #[error(
        "cannot add a node while the CA is being rotated. Nothing was changed. Run `synapsedb cert rotate --finish` \
         first, after removing any lost member with `synapsedb node part`"
    )]
    CaRotation,
    /// Two unfinished joins would wait for each other's agents.
    #[error(
        "cannot add a node while node {node} is joining. Nothing was changed. Wait for that join, or cancel it with \
         `synapsedb node part {node}`"
    )]
    JoinInProgress {
        /// The joining node.
        node: NodeId,
    },
    /// A fenced node is never the primary.
    #[error(
        "node {node} is fenced. Nothing was changed. Run `synapsedb node resume {node}` to return it to service"
    )]
    Fenced {
        /// The node ID.
        node: NodeId,
    },
    /// The endpoints need at least one node to route to.
    #[error(
        "node {node} is the last node in service. Nothing was changed. Resume another node first"
    )]
    LastInService {
        /// The node ID.
        node: NodeId,
    },
    /// The only active node cannot be removed.
    #[error(
        "node {node} is the last active member. Nothing was changed. Shut down the cluster instead"
    )]
    LastMember {
        /// The node ID.
        node: NodeId,
    },
}
