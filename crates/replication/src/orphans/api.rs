//! `GET /replication/orphans`, `POST /replication/orphans/export` and `…/dismiss`, and their JSON.

use std::sync::Arc;

use anyhow::Result;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_verification::api::failed;
use utoipa::{IntoParams, OpenApi, ToSchema};

/// How many orphans one response lists.
const PAGE: usize = 1000;

/// Selects a page of the list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PageQuery {
    /// The id of the last orphan of the previous page.
    pub after: Option<String>,
}

/// The transactions that former primaries committed after their terms had ended.
#[derive(Debug, Serialize, ToSchema)]
pub struct OrphansBody {
    /// By node, in commit order.
    pub orphans: Vec<OrphanBody>,
    /// Whether another page follows.
    pub more: bool,
}

/// One orphan.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct OrphanBody {
    /// Identifies the orphan in other requests.
    pub id: String,
    /// The former primary.
    pub node: u16,
    /// The commit LSN on that node.
    pub commit_lsn: String,
    /// The commit time, RFC 3339.
    pub commit_time: String,
    /// Whether the client may have been told that the transaction committed.
    pub acknowledged: bool,
    /// `replayed` or `discarded`.
    pub outcome: String,
    /// Why it was discarded.
    pub reason: Option<String>,
    /// The number of its row changes and DDL statements.
    pub changes: i64,
}

/// Requests a part of the SQL of a discarded orphan.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OrphanExportRequest {
    /// The orphan.
    pub id: String,
    /// The number of the part, from 1.
    pub part: i32,
}

/// A part of the SQL of a discarded orphan.
#[derive(Debug, Serialize, ToSchema)]
#[allow(dead_code, reason = "it describes the response that export_body writes")]
pub struct OrphanExportBody {
    /// Complete statements; null after the last part.
    pub statements: Option<String>,
}

/// Names the discarded orphans to dismiss.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OrphanDismissRequest {
    /// An orphan, or `all`.
    pub id: String,
}

/// The result of dismissing.
#[derive(Debug, Serialize, ToSchema)]
pub struct OrphanDismissBody {
    /// How many orphans were dismissed.
    pub dismissed: i64,
}

/// The routes of the orphans.
pub(crate) fn routes(node: Arc<ThisNode>) -> Router {
    Router::new()
        .route("/replication/orphans", get(orphans))
        .route("/replication/orphans/export", post(export_orphan))
        .route("/replication/orphans/dismiss", post(dismiss_orphans))
        .with_state(node)
}

/// Counts the discarded orphans that need an operator's attention, for the status and the metric.
///
/// # Errors
/// The server reports an error.
pub(crate) async fn count_unresolved(node: &ThisNode, client: &Client) -> Result<()> {
    let rows = client.query_again(include_str!("sql/unresolved.sql"), &[]).await?;
    node.metrics.unresolved_orphans.set(rows.first().map_or(0, |row| row.get(0)));
    Ok(())
}

/// Lists the orphans that have not been dismissed.
#[utoipa::path(get, path = "/replication/orphans", tag = "replication", params(PageQuery), responses(
    (status = 200, description = "At most 1000 orphans", body = OrphansBody),
    (status = 404, description = "The id is invalid", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn orphans(State(node): State<Arc<ThisNode>>, Query(query): Query<PageQuery>) -> Response {
    let after = query.after.as_deref().unwrap_or("0-0-0");
    let Some((origin, lsn)) = parse(after) else { return not_found(after) };
    respond(after, async {
        let (client, limit) = (node.shared_sql().await?, PAGE as i64 + 1);
        let rows = client.query(include_str!("sql/list.sql"), &[&limit, &origin, &lsn]).await?;
        let orphans = rows.iter().take(PAGE).map(|row| serde_json::from_str(row.get(0)));
        Ok(Some(OrphansBody {
            orphans: orphans.collect::<Result<_, _>>()?,
            more: rows.len() > PAGE,
        }))
    })
    .await
}

/// Returns the changes of a discarded orphan as SQL. This is a POST because it requires the token.
#[utoipa::path(post, path = "/replication/orphans/export", tag = "replication", request_body = OrphanExportRequest,
    responses(
    (status = 200, description = "The requested part", body = OrphanExportBody),
    (status = 404, description = "No discarded orphan has this id", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn export_orphan(
    State(node): State<Arc<ThisNode>>,
    Json(OrphanExportRequest { id, part }): Json<OrphanExportRequest>,
) -> Response {
    let Some((origin, lsn)) = parse(&id) else { return not_found(&id) };
    let row = async {
        // The shared session would keep the buffer of a large part.
        let client = node.sql("orphans").await?;
        anyhow::Ok(
            client.query_opt(include_str!("sql/statements.sql"), &[&origin, &lsn, &part]).await?,
        )
    };
    match row.await {
        Ok(Some(row)) => super::export_body::response(row),
        Ok(None) => not_found(&id),
        Err(error) => failed(&error),
    }
}

/// Removes discarded orphans from the list and deletes their SQL, on all nodes.
#[utoipa::path(post, path = "/replication/orphans/dismiss", tag = "replication", request_body = OrphanDismissRequest,
    responses(
    (status = 200, description = "The orphans are dismissed", body = OrphanDismissBody),
    (status = 404, description = "No discarded orphan has this id", body = ErrorBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)))]
async fn dismiss_orphans(
    State(node): State<Arc<ThisNode>>,
    Json(OrphanDismissRequest { id }): Json<OrphanDismissRequest>,
) -> Response {
    let (origin, lsn) = parse(&id).unzip();
    if origin.is_none() && id != "all" {
        return not_found(&id);
    }
    respond(&id, async {
        let client = node.sql("orphans").await?;
        let dismissed =
            client.query_one(include_str!("sql/dismiss.sql"), &[&origin, &lsn]).await?.get(0);
        count_unresolved(&node, &client).await?;
        Ok((dismissed > 0 || origin.is_none()).then_some(OrphanDismissBody { dismissed }))
    })
    .await
}

/// The node and the commit LSN of an id such as `1-0-16B3748`.
fn parse(id: &str) -> Option<(i32, String)> {
    let (node, lsn) = id.trim().split_once('-')?;
    Some((node.parse().ok()?, lsn.replace('-', "/").parse::<Lsn>().ok()?.to_string()))
}

async fn respond(id: &str, body: impl Future<Output = Result<Option<impl Serialize>>>) -> Response {
    match body.await {
        Ok(Some(body)) => Json(body).into_response(),
        Ok(None) => not_found(id),
        Err(error) => failed(&error),
    }
}

fn not_found(id: &str) -> Response {
    let message = format!(
        "discarded orphan \"{id}\" does not exist; nothing was changed. `synapsedb orphans ls` lists the ids"
    );
    ErrorBody::new("not_found", message).with(StatusCode::NOT_FOUND)
}

#[derive(OpenApi)]
#[openapi(paths(orphans, export_orphan, dismiss_orphans))]
struct Document;

/// The description of the routes.
pub(crate) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}
