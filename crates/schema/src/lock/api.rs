//! The route `GET /schema/lock`, and its JSON body.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use serde::Serialize;
use synapsedb_core::ddl_lock::Gate;
use synapsedb_core::ids::NodeId;
use utoipa::{OpenApi, ToSchema};

use super::agent::Agent;

/// The global DDL lock, as this node knows it.
#[derive(Debug, Serialize, ToSchema)]
struct DdlLockBody {
    /// The node that obtained the lock last; null if no DDL has run yet.
    holder: Option<u16>,
    /// How often the lock has been granted.
    epoch: u64,
    /// What DDL on this node meets.
    state: DdlLockState,
}

/// What DDL on a node meets.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum DdlLockState {
    /// The node holds the lock.
    Held,
    /// DDL waits until the node has obtained the lock.
    NotHeld,
    /// The node has been granted the lock, and is applying earlier DDL.
    CatchingUp,
    /// `schema.without_majority` applies.
    Unavailable,
}

#[derive(OpenApi)]
#[openapi(paths(show_ddl_lock))]
pub(super) struct Document;

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new().route("/schema/lock", get(show_ddl_lock)).with_state(agent)
}

/// Shows which node holds the global DDL lock.
#[utoipa::path(get, path = "/schema/lock", tag = "schema", responses(
    (status = 200, description = "The lock", body = DdlLockBody)
))]
async fn show_ddl_lock(State(agent): State<Arc<Agent>>) -> Json<DdlLockBody> {
    let lock = agent.cluster.raft.state().ddl_lock;
    let state = match *agent.gate.borrow() {
        Gate::Open { .. } => DdlLockState::Held,
        Gate::Closed => DdlLockState::NotHeld,
        Gate::CatchingUp => DdlLockState::CatchingUp,
        Gate::Unavailable => DdlLockState::Unavailable,
    };
    Json(DdlLockBody { holder: lock.holder.map(NodeId::get), epoch: lock.epoch.0, state })
}
