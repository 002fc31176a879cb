//! Middleware for all routes: time and size limits, and a uniform error format for every layer.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use tower_http::limit::RequestBodyLimitLayer;

use super::Config;
use super::api::ErrorBody;

/// The routes that wait for transactions or read much data, and the time that they get in addition.
const SLOW_PATHS: [&str; 11] = [
    "/replication/quarantine/skip",
    "/databases/adopt",
    "/switchover",
    "/maintenance",
    "/schema/diff",
    "/replication/conflicts/export",
    "/replication/conflicts/dismiss",
    "/replication/orphans/export",
    "/replication/orphans/dismiss",
    "/config",
    "/doctor",
];
const SLOW_EXTRA: Duration = Duration::from_secs(45);
/// The routes that receive SQL files. They get the additional time, and a body limit that fits into a call to a peer.
const UPLOAD_PATHS: [&str; 2] = ["/schema/jobs", "/schema/plan"];
const UPLOAD_BYTES_MAX: usize = 15 * 1024 * 1024;

#[derive(Clone, Copy)]
struct Limits {
    request_timeout: Duration,
    header_bytes_max: usize,
    body_bytes_max: usize,
}

/// Wraps the router in the time and size limits.
pub(super) fn around(router: axum::Router, config: &Config) -> axum::Router {
    let limits = Limits {
        request_timeout: Duration::from_millis(config.request_timeout_ms),
        header_bytes_max: config.header_bytes_max,
        body_bytes_max: config.body_bytes_max,
    };
    router
        .layer(RequestBodyLimitLayer::new(config.body_bytes_max.max(UPLOAD_BYTES_MAX)))
        .layer(from_fn_with_state(limits, enforce))
}

async fn enforce(State(limits): State<Limits>, mut request: Request, next: Next) -> Response {
    let head = head_bytes(request.uri(), request.headers());
    if head > limits.header_bytes_max {
        let message = format!(
            "the request head has {head} bytes; at most {} are accepted",
            limits.header_bytes_max
        );
        return ErrorBody::new("head_too_large", message)
            .with(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
    }
    let path = request.uri().path().to_owned();
    let is_upload = UPLOAD_PATHS.contains(&path.as_str());
    let body_bytes_max = limits.body_bytes_max.max(if is_upload { UPLOAD_BYTES_MAX } else { 0 });
    let length = request.headers().get(header::CONTENT_LENGTH);
    if length.and_then(|length| length.to_str().ok()?.parse().ok()) > Some(body_bytes_max) {
        let message = format!("{path}: the request body exceeds {body_bytes_max} bytes");
        return ErrorBody::new("payload_too_large", message).with(StatusCode::PAYLOAD_TOO_LARGE);
    }
    // This limits a body of unknown length.
    DefaultBodyLimit::max(body_bytes_max).apply(&mut request);
    // The replication of the database may have to resume first.
    let selects_database = request.uri().query().is_some_and(|query| query.contains("database="));
    let is_slow = is_upload
        || selects_database
        || path.starts_with("/nodes/")
        || SLOW_PATHS.contains(&path.as_str());
    let extra = if is_slow { SLOW_EXTRA } else { Duration::ZERO };
    let timeout = limits.request_timeout + extra;
    let run = AssertUnwindSafe(next.run(request)).catch_unwind();
    match tokio::time::timeout(timeout, run).await {
        Ok(Ok(response)) => as_json_error(response, &path),
        Ok(Err(_)) => {
            tracing::error!("http: the handler of {path} panicked");
            let message = format!("internal error in {path}; see the agent log for details");
            ErrorBody::new("internal", message).with(StatusCode::INTERNAL_SERVER_ERROR)
        }
        Err(_) => {
            let message = format!("{path} took longer than {timeout:?}; try again");
            ErrorBody::new("timeout", message).with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}

fn head_bytes(uri: &Uri, headers: &HeaderMap) -> usize {
    let target = uri.path_and_query().map_or(0, |target| target.as_str().len());
    headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum::<usize>() + target
}

/// Converts the plain-text errors of lower layers (body too large, invalid JSON) to the JSON error format.
fn as_json_error(response: Response, path: &str) -> Response {
    let status = response.status();
    let failed = status.is_client_error() || status.is_server_error();
    let is_json = response
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.starts_with("application/json"));
    if !failed || is_json {
        return response;
    }
    let reason = status.canonical_reason().unwrap_or("the request failed");
    let code = reason.to_ascii_lowercase().replace([' ', '-'], "_");
    let allow = response.headers().get(header::ALLOW).cloned();
    let mut shaped = ErrorBody::new(code, format!("{path}: {reason}")).with(status).into_response();
    if let Some(allow) = allow {
        shaped.headers_mut().insert(header::ALLOW, allow);
    }
    shaped
}
