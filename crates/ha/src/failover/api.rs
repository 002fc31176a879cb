//! The component's status as JSON, which is part of `GET /status`, and `GET /history`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use utoipa::{OpenApi, ToSchema};

use super::history::{Entry, History};

/// Who the primary is, and what this node last decided or did about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct Status {
    /// Whether the cluster knows this node as it is now.
    pub registered: bool,
    /// Why the last registration failed; null when it did not.
    pub registration_error: Option<String>,
    /// Whether this node is the leader, which is the one that decides.
    pub deciding: bool,
    /// The primary; null while there is none.
    pub primary: Option<u16>,
    /// Grows by one with every change of the primary.
    pub epoch: u64,
    /// Whether a primary is needed and no node could be it; only the deciding node knows.
    pub nobody_eligible: bool,
    /// Primaries that this node has appointed since its agent started.
    pub appointments: u64,
    /// Why the last appointment failed; null when it did not.
    pub appointment_error: Option<String>,
    /// The median sync time of this node's disks in the last 15 seconds.
    pub disk_sync_ms: u64,
    /// Whether this node's disk is slow in comparison with those of a majority.
    pub slow_disk: bool,
    /// The time until another automatic switchover is allowed.
    pub switchover_cooldown_ms: u64,
}

/// How long this node would need to replace the primary now.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TakeoverStatus {
    /// The expected write pause; null if this node is not a candidate.
    pub expected_ms: Option<u64>,
    /// For each active database, the expected time to apply what has been received from the primary.
    pub backlog_ms: BTreeMap<String, u64>,
}

/// What a node has seen and decided.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct HistoryBody {
    /// The oldest first.
    pub entries: Vec<Entry>,
}

#[derive(OpenApi)]
#[openapi(paths(history))]
pub(super) struct Document;

pub(super) fn routes(history: Arc<History>) -> Router {
    Router::new().route("/history", get(self::history)).with_state(history)
}

/// What this node has seen of the others, and decided about the primary.
#[utoipa::path(get, path = "/history", tag = "failover", responses((status = 200, body = HistoryBody)))]
async fn history(State(history): State<Arc<History>>) -> Json<HistoryBody> {
    Json(HistoryBody { entries: history.entries() })
}
