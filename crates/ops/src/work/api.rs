//! The route that commands and workers poll during a long wait.

use std::sync::Arc;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use synapsedb_core::stall::Work;
use utoipa::OpenApi;

use super::observer::Observer;
use crate::client::wait::ROUTE;

#[derive(OpenApi)]
#[openapi(paths(node_progress))]
pub(super) struct Document;

pub(super) fn routes(observer: Arc<Observer>) -> Router {
    Router::new().route(ROUTE, get(node_progress)).with_state(observer)
}

/// Internal: the progress of this node's recovery and catch-up.
#[utoipa::path(get, path = "/operations/progress", tag = "operations", responses(
    (status = 200, description = "The format can change between releases")
))]
async fn node_progress(State(observer): State<Arc<Observer>>) -> Json<Work> {
    Json(observer.observe().await)
}
