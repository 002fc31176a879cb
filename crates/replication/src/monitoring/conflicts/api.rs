//! The routes under `/replication/conflicts`, and their JSON.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_verification::api::{failed, limit};
use utoipa::{IntoParams, OpenApi, ToSchema};

use super::{kept, list};

/// A filter for conflicts.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct FilterQuery {
    /// A table, with or without its schema.
    pub table: Option<String>,
    /// A type of conflict, such as `update_update`.
    pub r#type: Option<String>,
    /// Resolved at or after this time, RFC 3339.
    pub since: Option<String>,
    /// Whether the entry keeps a row that a unique conflict has deleted.
    pub kept: Option<bool>,
    /// The maximum number of results: 100 by default, and at most 1000.
    pub limit: Option<u32>,
}

/// The conflicts that were resolved on one node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ConflictsBody {
    /// The responding node.
    pub node: u16,
    /// The newest first.
    pub conflicts: Vec<ConflictBody>,
    /// Whether more conflicts match.
    pub more: bool,
}

/// A conflict and its resolution.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ConflictBody {
    /// Its ID on the node that resolved it.
    pub id: i64,
    /// When it was resolved, RFC 3339.
    pub at: String,
    /// The table's schema.
    pub schema_name: Option<String>,
    /// The table.
    pub table_name: Option<String>,
    /// The type of conflict.
    pub r#type: Option<String>,
    /// The resolution.
    pub resolution: Option<String>,
    /// The policy that was applied.
    pub policy: Option<String>,
    /// The primary key.
    #[schema(value_type = Object)]
    pub key: Option<Value>,
    /// The local row.
    #[schema(value_type = Object)]
    pub local_row: Option<Value>,
    /// The remote row.
    #[schema(value_type = Object)]
    pub remote_row: Option<Value>,
    /// The node that wrote the local row.
    pub local_node: Option<i32>,
    /// Its commit LSN there.
    pub local_lsn: Option<String>,
    /// Its commit time there.
    pub local_time: Option<String>,
    /// The node that wrote the remote row.
    pub remote_node: Option<i32>,
    /// Its commit LSN there.
    pub remote_lsn: Option<String>,
    /// Its commit time there.
    pub remote_time: Option<String>,
    /// The version vector of the remote row's writer.
    #[schema(value_type = Object)]
    pub remote_vector: Option<Value>,
    /// Further details.
    pub detail: Option<String>,
    /// Whether the entry keeps a row that a unique conflict has deleted.
    pub kept: bool,
}

/// Selects the kept rows to export.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeptExportRequest {
    /// One conflict; all conflicts by default.
    pub id: Option<i64>,
    /// The last ID of the previous page.
    pub after: Option<i64>,
}

/// A page of kept rows.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct KeptExportBody {
    /// In the order of their IDs; empty after the last page.
    pub rows: Vec<KeptRowBody>,
}

/// A row that a unique conflict has deleted.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct KeptRowBody {
    /// The ID of the conflict.
    pub id: i64,
    /// The row as an `INSERT` statement.
    pub statement: String,
}

/// Selects the kept rows to dismiss.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct KeptDismissRequest {
    /// The ID of a conflict, or `all`.
    pub id: String,
}

/// The result of dismissing kept rows.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct KeptDismissBody {
    /// The number of rows.
    pub dismissed: u64,
}

/// The routes of conflicts.
pub(crate) fn routes(node: Arc<ThisNode>) -> Router {
    Router::new()
        .route("/replication/conflicts", get(conflicts))
        .route("/replication/conflicts/{id}", get(conflict))
        .route("/replication/conflicts/export", post(export_kept_rows))
        .route("/replication/conflicts/dismiss", post(dismiss_kept_rows))
        .with_state(node)
}

/// The newest conflicts that were resolved on this node.
#[utoipa::path(get, path = "/replication/conflicts", tag = "replication", params(FilterQuery), responses(
    (status = 200, description = "The newest first", body = ConflictsBody),
    (status = 400, description = "`since` is not a valid timestamp", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn conflicts(
    State(node): State<Arc<ThisNode>>,
    Query(filter): Query<FilterQuery>,
) -> Response {
    match list(&node, &filter, None).await {
        Ok(mut conflicts) => {
            let wanted = limit(filter.limit) as usize;
            let more = conflicts.len() > wanted;
            conflicts.truncate(wanted);
            let node = node.identity.node.get();
            Json(ConflictsBody { node, conflicts, more }).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// One conflict that was resolved on this node.
#[utoipa::path(get, path = "/replication/conflicts/{id}", tag = "replication",
    params(("id" = i64, Path, description = "The conflict ID on this node")), responses(
    (status = 200, description = "The conflict, with both rows", body = ConflictBody),
    (status = 404, description = "The conflict does not exist", body = ErrorBody)))]
async fn conflict(State(node): State<Arc<ThisNode>>, Path(id): Path<i64>) -> Response {
    match list(&node, &FilterQuery::default(), Some(id)).await {
        Ok(mut found) => match found.pop() {
            Some(conflict) => Json(conflict).into_response(),
            None => {
                let node = node.identity.node;
                let message = format!(
                    "conflict {id} does not exist on node {node}; old conflicts are deleted"
                );
                ErrorBody::new("not_found", message).with(StatusCode::NOT_FOUND)
            }
        },
        Err(error) => failed(&error),
    }
}

/// Returns the rows that unique conflicts have deleted as SQL. This is a POST because it requires the token.
#[utoipa::path(post, path = "/replication/conflicts/export", tag = "replication", request_body = KeptExportRequest,
    responses(
    (status = 200, description = "The next page", body = KeptExportBody),
    (status = 404, description = "The conflict keeps no row", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn export_kept_rows(
    State(node): State<Arc<ThisNode>>,
    Json(KeptExportRequest { id, after }): Json<KeptExportRequest>,
) -> Response {
    match (kept::export(&node, id, after.unwrap_or(0)).await, id) {
        (Ok(rows), Some(id)) if rows.is_empty() && after.is_none() => not_kept(&node, id),
        (Ok(rows), _) => {
            let rows = rows.into_iter().map(|(id, statement)| KeptRowBody { id, statement });
            Json(KeptExportBody { rows: rows.collect() }).into_response()
        }
        (Err(error), _) => failed(&error),
    }
}

/// Deletes this node's copies of rows that unique conflicts have deleted.
#[utoipa::path(post, path = "/replication/conflicts/dismiss", tag = "replication", request_body = KeptDismissRequest,
    responses(
    (status = 200, description = "The rows are dismissed", body = KeptDismissBody),
    (status = 404, description = "The conflict keeps no row", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn dismiss_kept_rows(
    State(node): State<Arc<ThisNode>>,
    Json(KeptDismissRequest { id }): Json<KeptDismissRequest>,
) -> Response {
    let number = id.parse().ok();
    if number.is_none() && id != "all" {
        return not_kept(&node, id);
    }
    match kept::dismiss(&node, number).await {
        Ok(0) if number.is_some() => not_kept(&node, id),
        Ok(dismissed) => Json(KeptDismissBody { dismissed }).into_response(),
        Err(error) => failed(&error),
    }
}

fn not_kept(node: &ThisNode, id: impl std::fmt::Display) -> Response {
    let message = format!(
        "conflict {id} of node {} keeps no row; nothing was changed. `synapsedb conflicts ls --kept` lists the IDs",
        node.identity.node
    );
    ErrorBody::new("not_found", message).with(StatusCode::NOT_FOUND)
}

#[derive(OpenApi)]
#[openapi(paths(conflicts, conflict, export_kept_rows, dismiss_kept_rows))]
struct Document;

/// The description of the routes.
pub(crate) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}
