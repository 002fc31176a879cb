//! Placeholder routes of planned components. They report that they are not implemented, and what to use instead.

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;

use utoipa::OpenApi;

use crate::component::{Component, Port};
use crate::http::api::ErrorBody;

const DEADLOCKS: &str = "Cross-node deadlock detection will be added with distributed transactions in a later \
     release. Until then a transaction runs on one node, where PostgreSQL detects deadlocks (40P01 after \
     deadlock_timeout); pg_locks and pg_blocking_pids() show which sessions block each other.";
fn not_implemented(message: &str) -> Response {
    ErrorBody::new("not_implemented", message).with(StatusCode::NOT_IMPLEMENTED)
}

#[derive(OpenApi)]
#[openapi(paths(deadlock_graph, deadlock_stats))]
struct Deadlock;

/// `/deadlock/*`
pub fn deadlock() -> Component<()> {
    let routes = Router::new()
        .route("/deadlock/graph", get(deadlock_graph))
        .route("/deadlock/stats", get(deadlock_stats));
    Component::new(()).with_routes(Port::Deadlock, routes, Deadlock::openapi())
}

/// Who waits for whom, across nodes.
#[utoipa::path(get, path = "/deadlock/graph", tag = "deadlock", responses(
    (status = 501, description = "Not in this release", body = ErrorBody)
))]
async fn deadlock_graph() -> Response {
    not_implemented(DEADLOCKS)
}

/// Deadlocks found and broken.
#[utoipa::path(get, path = "/deadlock/stats", tag = "deadlock", responses(
    (status = 501, description = "Not in this release", body = ErrorBody)
))]
async fn deadlock_stats() -> Response {
    not_implemented(DEADLOCKS)
}
