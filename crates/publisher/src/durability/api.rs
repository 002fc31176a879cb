//! The status of the durability classes, as the HTTP API returns it.

use serde::Serialize;
use utoipa::ToSchema;

/// The durability class of this node, and the state of its quorum.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DurabilityBody {
    /// The default class of sessions: `local`, `quorum` or `applied`.
    pub class: &'static str,
    /// The default class at the write and split endpoints.
    pub endpoint_class: &'static str,
    /// Whether the server enforces the durability classes.
    pub in_force: bool,
    /// Why it does not.
    pub reason: Option<String>,
    /// `met`, `lost` (commits of the class wait) or `degraded` (they do not wait for other nodes).
    pub state: &'static str,
    /// How long it has been lost or degraded.
    pub since_ms: Option<u64>,
    /// `block` or `degrade`.
    pub on_lost_quorum: &'static str,
    /// Members that must have a commit, this one included.
    pub members_needed: usize,
    /// Members that can acknowledge commits now, this one included.
    pub members_connected: usize,
    /// Members that have all commits of this node on their disks, this one included.
    pub members_acknowledged: usize,
    /// Sessions that wait for other nodes.
    pub waiting_sessions: u64,
    /// How long the oldest commit that too few members have has been waiting.
    pub oldest_unacknowledged_ms: Option<u64>,
    /// The position reported to the server as durable on enough members.
    pub quorum_lsn: String,
    /// The position reported to the server as visible on enough members.
    pub applied_lsn: String,
    /// The other members.
    pub members: Vec<DurabilityMemberBody>,
}

/// A member's acknowledgments of this node's commits.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DurabilityMemberBody {
    /// The member.
    pub node: u16,
    /// Whether it receives them from this node now.
    pub connected: bool,
    /// Whether it has all of them on its disk.
    pub acknowledged: bool,
    /// The last commit that it has on its disk.
    pub durable_lsn: String,
    /// The last commit that its readers see.
    pub visible_lsn: String,
}
