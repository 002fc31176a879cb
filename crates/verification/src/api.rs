//! The empty request body, the result limit and the error responses that the replication routes share.

use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_replica::server_errors::sqlstate;
use utoipa::ToSchema;

/// The default number of results.
const LIMIT: u32 = 100;
/// The maximum number of results.
const LIMIT_MAX: u32 = 1000;

/// The empty body `{}` of a `POST`. JSON is required to prevent cross-site request forgery.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EmptyBody {}

/// How a request failed.
pub fn failed(error: &anyhow::Error) -> Response {
    if sqlstate(error).is_none_or(|code| !code.starts_with("22")) {
        ErrorBody::new("unavailable", format!("{error:#}")).with(StatusCode::SERVICE_UNAVAILABLE)
    } else {
        ErrorBody::new("bad_request", sql_words(error)).with(StatusCode::BAD_REQUEST)
    }
}

/// The server's message. A tokio-postgres error itself displays only "db error".
pub fn sql_words(error: &anyhow::Error) -> String {
    let said = error.downcast_ref::<tokio_postgres::Error>().and_then(|error| error.as_db_error());
    said.map_or_else(
        || format!("{error:#}"),
        |said| format!("{} {}", said.code().code(), said.message()),
    )
}

/// The number of results to return for a request.
pub fn limit(requested: Option<u32>) -> u32 {
    requested.unwrap_or(LIMIT).clamp(1, LIMIT_MAX)
}
