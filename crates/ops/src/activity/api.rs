//! `GET /activity` and `POST /activity/signal`. Every agent serves the whole cluster.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use utoipa::OpenApi;

use super::agent::Agent;
use super::collect;
use super::session::{ClusterActivity, SignalRequest};
use crate::cluster_config::unauthorized;

#[derive(OpenApi)]
#[openapi(paths(list_sessions, signal_session))]
pub(super) struct Document;

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/activity", get(list_sessions))
        .route("/activity/signal", post(signal_session))
        .with_state(agent)
}

/// The sessions of all clients, with their statements.
#[utoipa::path(get, path = "/activity", tag = "activity", responses(
    (status = 200, body = ClusterActivity),
    (status = 401, description = "A remote client without the API token", body = ErrorBody)
))]
async fn list_sessions(State(agent): State<Arc<Agent>>, privileged: Privileged) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    Json(collect::list(&agent).await).into_response()
}

/// Cancels the statement of a session, or terminates the session.
#[utoipa::path(post, path = "/activity/signal", tag = "activity", request_body = SignalRequest, responses(
    (status = 200, body = SignalRequest),
    (status = 404, description = "The session does not exist", body = ErrorBody),
    (status = 503, description = "The session may be on a node that does not respond", body = ErrorBody)
))]
async fn signal_session(
    State(agent): State<Arc<Agent>>,
    Json(request): Json<SignalRequest>,
) -> Response {
    match collect::signal(&agent, &request).await {
        Ok(true) => Json(request).into_response(),
        Ok(false) => {
            let message =
                format!("session {} does not exist; see `synapsedb activity --all`", request.id);
            ErrorBody::new("not_found", message).with(StatusCode::NOT_FOUND)
        }
        Err(error) => {
            ErrorBody::new("unavailable", error.to_string()).with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}
