//! The route that commands and workers poll during a long wait.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde_json::json;
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::replication_service::ReplicationService as _;
use utoipa::OpenApi;

use super::observer::Observer;
use crate::client::agents::DECODED_ROUTE;
use crate::client::wait::{ProgressBody, ROUTE};
use crate::cluster_config::unauthorized;

/// How long one request waits for the decoding of the WAL.
const DECODING_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(OpenApi)]
#[openapi(paths(node_progress, decoded_position))]
pub(super) struct Document;

pub(super) fn routes(observer: Arc<Observer>) -> Router {
    Router::new()
        .route(ROUTE, get(node_progress))
        .route(DECODED_ROUTE, get(decoded_position))
        .with_state(observer)
}

/// Internal: the progress of this node's recovery and catch-up.
#[utoipa::path(get, path = "/operations/progress", tag = "operations", responses(
    (status = 200, description = "The format can change between releases")
))]
async fn node_progress(State(observer): State<Arc<Observer>>) -> Json<ProgressBody> {
    Json(ProgressBody { work: observer.observe().await, copies: observer.copies.observe() })
}

/// Waits until this node has decoded the earlier commits of its main database. `node part` uses it.
#[utoipa::path(get, path = "/operations/decoded", tag = "operations", responses(
    (status = 200, description = "`lsn` is the position up to which the WAL has been decoded"),
    (status = 401, description = "A remote client without the API token", body = ErrorBody),
    (status = 503, description = "The WAL has not been decoded in time (`failed`)", body = ErrorBody)
))]
async fn decoded_position(
    State(observer): State<Arc<Observer>>,
    privileged: Privileged,
) -> Response {
    if !privileged.0 {
        return unauthorized();
    }
    match observer.replication.position_of(observer.node, DECODING_TIMEOUT).await {
        Ok(position) => Json(json!({ "lsn": position.read.to_string() })).into_response(),
        Err(error) => {
            ErrorBody::new("failed", error.to_string()).with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}
