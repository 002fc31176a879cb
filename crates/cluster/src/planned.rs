//! Routes whose component is still to come: they are there, and say so, with what to use until then.

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get;

use utoipa::OpenApi;

use crate::component::{Component, Port};
use crate::http::api::ErrorBody;

const DEADLOCKS: &str = "Deadlocks across nodes are found and broken from the release that brings distributed \
     transactions on. Until then a transaction runs on one node, where PostgreSQL finds deadlocks itself (40P01 after \
     deadlock_timeout); pg_locks and pg_blocking_pids() show who waits for whom.";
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
    Component::new(()).serves(Port::Deadlock, routes, Deadlock::openapi())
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
