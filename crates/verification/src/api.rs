//! The empty request body and the error responses that the replication routes share.

use axum::http::StatusCode;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use utoipa::ToSchema;

/// The empty body `{}` of a `POST`. JSON is required to prevent cross-site request forgery.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EmptyBody {}

/// How a request failed.
pub fn failed(error: &anyhow::Error) -> Response {
    let said = error.downcast_ref::<tokio_postgres::Error>().and_then(|error| error.code());
    let ours = said.is_none_or(|code| !code.code().starts_with("22"));
    if ours {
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
