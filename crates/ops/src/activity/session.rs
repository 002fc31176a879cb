//! The sessions and signals that agents, SQL functions and HTTP clients exchange.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The ID of a direct connection is its node times this, plus its process ID. The IDs of routers are lower.
pub(super) const DIRECT_ID_FACTOR: u64 = 10_000_000_000;

/// The sessions of the cluster.
#[derive(Serialize, ToSchema)]
pub(super) struct ClusterActivity {
    pub(super) sessions: Vec<SessionActivity>,
    /// The nodes whose agent or server did not respond.
    pub(super) unreachable: Vec<u16>,
}

/// A row of `synapsedb.activity`. Most fields are those of `pg_stat_activity`.
#[derive(Default, Serialize, Deserialize, ToSchema)]
pub(super) struct SessionActivity {
    pub(super) id: u64,
    /// The node of the server connection, if the client has one.
    pub(super) node: Option<u16>,
    pub(super) pid: Option<u32>,
    /// The node of the client's router; null for a direct connection.
    pub(super) router: Option<u16>,
    /// `read`, `write`, `split` or `direct`.
    pub(super) endpoint: String,
    pub(super) datname: String,
    pub(super) usename: String,
    pub(super) application_name: String,
    pub(super) client_addr: Option<String>,
    pub(super) client_port: Option<u16>,
    pub(super) session_start: Option<String>,
    pub(super) xact_start: Option<String>,
    pub(super) query_start: Option<String>,
    /// Also `waiting`, for a server connection.
    pub(super) state: Option<String>,
    pub(super) wait_event_type: Option<String>,
    pub(super) wait_event: Option<String>,
    pub(super) query: Option<String>,
}

/// A request to cancel a session's statement or to terminate the session.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SignalRequest {
    pub(super) id: u64,
    pub(super) signal: SessionSignal,
    /// If specified, the session must belong to this role.
    pub(super) usename: Option<String>,
}

/// The action of a signal.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum SessionSignal {
    Cancel,
    Terminate,
}
