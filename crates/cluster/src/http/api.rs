//! The routes common to all ports, and their JSON bodies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Json;
use axum::Router;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use serde::Serialize;
use time::OffsetDateTime;
use utoipa::ToSchema;

use super::{ApiState, Port};

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Every answer that is not a success.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ErrorBody {
    /// Stable, for programs: `not_found`, `wrong_port`, `method_not_allowed`, `not_implemented`, `timeout` …
    #[schema(example = "not_found")]
    pub code: String,
    /// For people: what, why, and what to do.
    pub message: String,
}

impl ErrorBody {
    /// An error's code and text.
    pub fn new(code: impl Into<String>, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into() }
    }

    /// Converts the error to a response.
    pub fn with(self, status: StatusCode) -> Response {
        (status, Json(self)).into_response()
    }
}

/// `GET /health`: the agent runs.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Health {
    /// Always `ok`.
    #[schema(example = "ok")]
    pub status: &'static str,
    /// This node's number.
    pub node: u16,
    /// The agent's version.
    pub version: &'static str,
    /// Milliseconds since the agent opened its API.
    pub uptime_ms: u64,
}

/// `GET /ready`: whether the agent is ready to serve.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Ready)]
pub struct Readiness {
    /// Whether all checks are.
    pub ready: bool,
    /// This node's number.
    pub node: u16,
    /// Each thing the agent needs.
    pub checks: Vec<ReadyCheck>,
    /// What is wrong on this node though it does its work: somebody should look at it.
    pub warnings: Vec<Warning>,
}

/// What is wrong on a node that does its work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct Warning {
    /// What it concerns, as in `checks`.
    #[schema(example = "replication")]
    pub name: &'static str,
    /// What it is, and what to do.
    pub text: String,
}

/// One thing the agent needs to be ready.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct ReadyCheck {
    /// What: `postgres`, `raft`, `gossip`, `replication` …
    #[schema(example = "postgres")]
    pub name: &'static str,
    /// Whether it is there.
    pub ready: bool,
    /// Why not; null when ready.
    pub reason: Option<String>,
}

/// `GET /status`: what every component says of itself.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Status {
    /// This node's number.
    pub node: u16,
    /// The cluster's identity.
    pub cluster_id: String,
    /// The identity of this node's data.
    pub uuid: String,
    /// The life of this node's data.
    pub incarnation: u32,
    /// The agent's version.
    pub version: &'static str,
    /// When the agent opened its API, RFC 3339 in UTC.
    #[schema(example = "2025-05-17T08:00:00.000Z")]
    pub started_at: String,
    /// By component.
    pub components: BTreeMap<&'static str, ComponentStatus>,
}

/// What one component says of itself.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ComponentStatus {
    /// When it said so, RFC 3339 in UTC.
    #[schema(example = "2025-05-17T08:00:00.000Z")]
    pub taken_at: String,
    /// Its own status; the keys are the component's.
    #[schema(value_type = Object)]
    pub status: serde_json::Value,
}

/// The state of a common route's handler: the shared state and the port that received the request.
#[derive(Clone)]
pub(super) struct PortState {
    api: Arc<ApiState>,
    port: Port,
}

/// The common routes, and the fallbacks for requests that match no route of this port.
pub(super) fn common_routes(port: Port, api: &Arc<ApiState>) -> Router {
    Router::new()
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(openapi_json))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .with_state(PortState { api: Arc::clone(api), port })
}

/// The agent runs.
#[utoipa::path(get, path = "/health", tag = "agent", responses(
    (status = 200, description = "The agent runs, whatever the state of its parts", body = Health)
))]
pub(super) async fn health(State(state): State<PortState>) -> Json<Health> {
    let uptime = state.api.started.elapsed().unwrap_or_default();
    Json(Health {
        status: "ok",
        node: state.api.identity.node.get(),
        version: env!("CARGO_PKG_VERSION"),
        uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
    })
}

/// Whether the agent can do its work, and if not, why.
#[utoipa::path(get, path = "/ready", tag = "agent", responses(
    (status = 200, description = "All readiness checks pass", body = Readiness),
    (status = 503, description = "A readiness check fails; see `checks`", body = Readiness)
))]
pub(super) async fn ready(State(state): State<PortState>) -> Response {
    let check = |(name, check): &(&'static str, super::ReadinessCheck)| {
        let reason = check();
        ReadyCheck { name, ready: reason.is_none(), reason }
    };
    let checks: Vec<_> = state.api.readiness_checks.iter().map(check).collect();
    let ready = checks.iter().all(|check| check.ready);
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let node = state.api.identity.node.get();
    let warnings = state
        .api
        .warnings
        .iter()
        .flat_map(|(name, warnings)| warnings().into_iter().map(|text| Warning { name, text }));
    let warnings = warnings.collect();
    (status, Json(Readiness { ready, node, checks, warnings })).into_response()
}

/// What every component says of itself.
#[utoipa::path(get, path = "/status", tag = "agent", responses(
    (status = 200, description = "The status of each component, with the time it was taken", body = Status)
))]
pub(super) async fn status(State(state): State<PortState>) -> Json<Status> {
    let ApiState { identity, started, status, .. } = &*state.api;
    let components = status.iter().map(|(name, source)| {
        let status = source();
        (*name, ComponentStatus { taken_at: rfc3339(SystemTime::now()), status })
    });
    Json(Status {
        node: identity.node.get(),
        cluster_id: identity.cluster_id.to_string(),
        uuid: identity.uuid.to_string(),
        incarnation: identity.incarnation.0,
        version: env!("CARGO_PKG_VERSION"),
        started_at: rfc3339(*started),
        components: components.collect(),
    })
}

/// All metrics, as OpenMetrics text.
#[utoipa::path(get, path = "/metrics", tag = "agent", responses(
    (status = 200, description = "OpenMetrics text", body = String,
     content_type = "application/openmetrics-text")
))]
pub(super) async fn metrics(State(state): State<PortState>) -> Response {
    let mut text = String::new();
    let written = state.api.metrics.iter().try_for_each(|one| encode_registry(&mut text, one));
    match written.and_then(|()| encode_eof(&mut text)) {
        Ok(()) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Err(error) => ErrorBody::new("internal", format!("could not encode the metrics: {error}"))
            .with(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

/// This document.
#[utoipa::path(get, path = "/openapi.json", tag = "agent", responses(
    (status = 200, description = "The OpenAPI document of all ports", body = Object)
))]
pub(super) async fn openapi_json(State(state): State<PortState>) -> Response {
    let json = [(header::CONTENT_TYPE, "application/json")];
    (json, state.api.openapi.clone()).into_response()
}

async fn no_route(State(state): State<PortState>, uri: Uri) -> Response {
    let path = uri.path();
    let error = match Port::of_path(path) {
        Some(right) if right != state.port => {
            let address = state.api.addresses.get(&right);
            let address = address.map_or_else(String::new, |address| format!(", {address}"));
            ErrorBody::new(
                "wrong_port",
                format!(
                    "{path} is served on the {} port of this node{address}; this is its {} port",
                    right.name(),
                    state.port.name()
                ),
            )
        }
        Some(_) | None => ErrorBody::new(
            "not_found",
            format!("route {path} does not exist; GET /openapi.json lists all routes"),
        ),
    };
    error.with(StatusCode::NOT_FOUND)
}

async fn no_method(method: Method, uri: Uri) -> Response {
    let message = format!(
        "{} does not support method {method}; GET /openapi.json lists the supported methods",
        uri.path()
    );
    ErrorBody::new("method_not_allowed", message).with(StatusCode::METHOD_NOT_ALLOWED)
}

/// Formats a timestamp as RFC 3339 in UTC with milliseconds.
pub fn rfc3339(instant: SystemTime) -> String {
    let at = OffsetDateTime::from(instant);
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
        at.year(),
        u8::from(at.month()),
        at.day(),
        at.hour(),
        at.minute(),
        at.second(),
        at.millisecond()
    )
}
