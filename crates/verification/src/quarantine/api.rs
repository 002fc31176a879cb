//! `GET /replication/quarantine`, `POST /replication/quarantine/{id}/retry` and `…/skip`, and their JSON.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_replica::recent::RecentWrites;
use utoipa::{IntoParams, OpenApi, ToSchema};

use super::running::RunningRetries;
use super::{RetryOutcome, list};
use crate::api::{EmptyBody, failed, limit};
use crate::gaps;
use crate::verify::Comparisons;

/// Limits the list.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LimitQuery {
    /// The maximum number of results: 100 by default, and at most 1000.
    pub limit: Option<u32>,
}

/// The changes that could not be applied on one node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct QuarantineBody {
    /// The responding node.
    pub node: u16,
    /// The oldest first.
    pub quarantined: Vec<QuarantinedBody>,
    /// Whether there are more.
    pub more: bool,
}

/// A change that could not be applied.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct QuarantinedBody {
    /// Its ID on the node that could not apply it.
    pub id: i64,
    /// When it was quarantined, RFC 3339.
    pub at: String,
    /// The node where it was committed.
    pub origin: Option<i32>,
    /// The incarnation of that node.
    pub incarnation: Option<i64>,
    /// The commit LSN of its transaction there.
    pub commit_lsn: Option<String>,
    /// The commit time of its transaction there, RFC 3339.
    pub commit_time: Option<String>,
    /// Its position in the transaction.
    pub position: Option<i32>,
    /// The table's schema.
    pub schema_name: Option<String>,
    /// The table.
    pub table_name: Option<String>,
    /// `insert`, `update`, `delete`, `truncate` or `ddl`.
    pub kind: Option<String>,
    /// The old row.
    #[schema(value_type = Object)]
    pub old_row: Option<Value>,
    /// The new row.
    #[schema(value_type = Object)]
    pub new_row: Option<Value>,
    /// The DDL statement.
    pub statement: Option<String>,
    /// Why it could not be applied.
    pub reason: Option<String>,
    /// The SQLSTATE of the error.
    pub sqlstate: Option<String>,
    /// The number of attempts.
    pub attempts: i32,
}

/// The result of a successful retry.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RetriedBody {
    /// Its ID.
    pub id: i64,
    /// Always true.
    pub applied: bool,
}

/// The routes of the quarantine.
pub fn routes(comparisons: Arc<Comparisons>) -> Router {
    let recent = comparisons.recent.clone();
    Router::new()
        .route("/replication/quarantine", get(quarantine))
        .route("/replication/quarantine/skip", post(skip_all))
        .route("/replication/quarantine/{id}/retry", post(retry))
        .route("/replication/quarantine/{id}/skip", post(skip))
        .layer(Extension(RunningRetries::default()))
        .layer(Extension(comparisons))
        .with_state(recent)
}

/// The changes that could not be applied on this node.
#[utoipa::path(get, path = "/replication/quarantine", tag = "replication", params(LimitQuery), responses(
    (status = 200, description = "The oldest first", body = QuarantineBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn quarantine(
    State(recent): State<Arc<RecentWrites>>,
    Query(query): Query<LimitQuery>,
) -> Response {
    let wanted = limit(query.limit);
    match list(&recent, wanted).await {
        Ok(mut quarantined) => {
            let more = quarantined.len() > wanted as usize;
            quarantined.truncate(wanted as usize);
            let node = recent.node.identity.node.get();
            Json(QuarantineBody { node, quarantined, more }).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// Retries a quarantined change of this node.
#[utoipa::path(post, path = "/replication/quarantine/{id}/retry", tag = "replication", request_body = EmptyBody,
    params(("id" = i64, Path, description = "The ID of the change on this node")), responses(
    (status = 200, description = "The change was applied", body = RetriedBody),
    (status = 404, description = "The change does not exist", body = ErrorBody),
    (status = 409, description = "The change still cannot be applied", body = ErrorBody),
    (status = 503, description = "The retry failed or, with code `timeout`, is still running", body = ErrorBody)))]
async fn retry(
    Extension(comparisons): Extension<Arc<Comparisons>>,
    Extension(running): Extension<RunningRetries>,
    State(recent): State<Arc<RecentWrites>>,
    Path(id): Path<i64>,
    Json(EmptyBody {}): Json<EmptyBody>,
) -> Response {
    let retry = async move {
        let outcome = super::retry(&comparisons.recent, id).await?;
        if matches!(outcome, RetryOutcome::Applied) {
            gaps::accept_retry(&comparisons, id).await?;
        }
        Ok(outcome)
    };
    match running.join_or_start(id, retry).await {
        Ok(RetryOutcome::Applied) => Json(RetriedBody { id, applied: true }).into_response(),
        Ok(RetryOutcome::Refused(reason)) => {
            let message =
                format!("change {id} still cannot be applied, nothing was changed: {reason}");
            ErrorBody::new("conflict", message).with(StatusCode::CONFLICT)
        }
        Ok(RetryOutcome::Unknown) => unknown(&recent, id),
        Err(error) => failed(&error),
    }
}

/// Discards a quarantined change, and logs its contents.
#[utoipa::path(post, path = "/replication/quarantine/{id}/skip", tag = "replication", request_body = EmptyBody,
    params(("id" = i64, Path, description = "The ID of the change on this node")), responses(
    (status = 200, description = "The skipped change", body = QuarantinedBody),
    (status = 404, description = "The change does not exist", body = ErrorBody),
    (status = 409, description = "The change is being retried", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn skip(
    Extension(running): Extension<RunningRetries>,
    State(recent): State<Arc<RecentWrites>>,
    Path(id): Path<i64>,
    Json(EmptyBody {}): Json<EmptyBody>,
) -> Response {
    if running.contains(id) {
        let message = format!(
            "change {id} is being retried and was not skipped; `synapsedb repl retry` waits for the result"
        );
        return ErrorBody::new("conflict", message).with(StatusCode::CONFLICT);
    }
    match super::skip(&recent, id).await {
        Ok(Some(given_up)) => Json(given_up).into_response(),
        Ok(None) => unknown(&recent, id),
        Err(error) => failed(&error),
    }
}

/// The result of discarding all quarantined changes.
#[derive(Serialize, ToSchema)]
pub struct SkippedBody {
    /// The number of changes and gaps.
    pub skipped: usize,
}

/// Discards all quarantined changes and gaps, so that the node counts as complete.
#[utoipa::path(post, path = "/replication/quarantine/skip", tag = "replication", request_body = EmptyBody, responses(
    (status = 200, description = "The changes were moved to the conflict log", body = SkippedBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn skip_all(
    State(recent): State<Arc<RecentWrites>>,
    Json(EmptyBody {}): Json<EmptyBody>,
) -> Response {
    match gaps::skip_all(&recent.node).await {
        Ok(skipped) => {
            // Clients can then connect as soon as the command has returned. A failed report is repeated.
            drop(synapsedb_replica::this_node::gaps::report(&recent.node).await);
            Json(SkippedBody { skipped }).into_response()
        }
        Err(error) => failed(&error),
    }
}

fn unknown(recent: &RecentWrites, id: i64) -> Response {
    let node = recent.node.identity.node;
    let message = format!("change {id} does not exist in the quarantine of node {node}");
    ErrorBody::new("not_found", message).with(StatusCode::NOT_FOUND)
}

#[derive(OpenApi)]
#[openapi(paths(quarantine, retry, skip, skip_all))]
struct Document;

/// The description of the routes.
pub fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}
