//! The HTTP routes `/backup/*`.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use utoipa::{IntoParams, OpenApi, ToSchema};

use super::body::{
    ArchiveBody, CancelledBody, CensusBody, CreatedBody, ListBody, PointBody, PointsBody,
    StatusBody,
};
use super::context::BackupContext;
use super::record;
use super::{create, peer_calls, points, restore_test};

/// The query of `POST /backup/create`.
#[derive(Clone, Debug, Deserialize, IntoParams)]
struct CreateQuery {
    /// The node to copy; without it, one that is not the primary if there is one.
    node: Option<u16>,
}

/// The body of `POST /backup/census`.
#[derive(Clone, Debug, Deserialize, ToSchema)]
struct CensusRequest {
    /// The database whose rows are counted. The default is the main database.
    database: Option<String>,
}

/// The query of `POST /backup/points`.
#[derive(Clone, Debug, Deserialize, IntoParams)]
struct PointQuery {
    /// What it is called.
    name: String,
}

#[derive(OpenApi)]
#[openapi(paths(
    status,
    list,
    ranges,
    create,
    cancel,
    archive,
    census,
    begin_census,
    drilled,
    points,
    point
))]
pub(crate) struct Document;

pub(super) fn routes(context: Arc<BackupContext>) -> Router {
    Router::new()
        .route("/backup/status", get(status))
        .route("/backup/list", get(list))
        .route("/backup/ranges", get(ranges))
        .route("/backup/create", post(create))
        .route("/backup/cancel", post(cancel))
        .route("/backup/archive", post(archive))
        .route("/backup/census", get(census).post(begin_census))
        .route("/backup/drilled", post(drilled))
        .route("/backup/points", get(points).post(point))
        .with_state(context)
}

fn failed(error: &anyhow::Error) -> Response {
    ErrorBody::new("backup_failed", format!("{error:#}")).with(StatusCode::SERVICE_UNAVAILABLE)
}

/// The backup in progress, the newest backup and the WAL archive of the cluster.
#[utoipa::path(get, path = "/backup/status", tag = "backup",
    responses((status = 200, body = StatusBody)))]
async fn status(State(context): State<Arc<BackupContext>>) -> Json<StatusBody> {
    peer_calls::refresh(&context).await;
    Json(context.status())
}

/// The backups there are.
#[utoipa::path(get, path = "/backup/list", tag = "backup", responses(
    (status = 200, body = ListBody),
    (status = 503, description = "The backup store does not respond", body = ErrorBody)
))]
async fn list(State(context): State<Arc<BackupContext>>) -> Response {
    let listed = async { record::all(&context.store()?).await };
    match listed.await {
        Ok(all) => Json(ListBody { backups: all.iter().map(Into::into).collect() }).into_response(),
        Err(error) => failed(&error),
    }
}

/// The time ranges that point-in-time recovery can reach.
#[utoipa::path(get, path = "/backup/ranges", tag = "backup", responses(
    (status = 200, description = "`recoverable` and `gaps`, each with `from` and `to`, and `problems`", body = Object),
    (status = 503, description = "The backup store does not respond", body = ErrorBody)
))]
async fn ranges(State(context): State<Arc<BackupContext>>) -> Response {
    let coverage = async {
        let store = context.store()?;
        super::ranges::coverage(&store, &record::all(&store).await?).await
    };
    coverage.await.map_or_else(|error| failed(&error), |coverage| Json(coverage).into_response())
}

/// Begins a backup of the whole cluster.
#[utoipa::path(post, path = "/backup/create", tag = "backup", params(CreateQuery), responses(
    (status = 202, description = "The backup has started", body = CreatedBody),
    (status = 404, description = "The node does not exist", body = ErrorBody),
    (status = 503, description = "No node can take a backup now", body = ErrorBody)
))]
async fn create(
    State(context): State<Arc<BackupContext>>,
    Query(create): Query<CreateQuery>,
) -> Response {
    let node = match create.node {
        None => None,
        Some(number) => match NodeId::new(number) {
            Some(node) if context.raft.state().active(node).is_some() => Some(node),
            _ => {
                let text = format!("node {number} is not an active node; no backup was started");
                return ErrorBody::new("not_found", text).with(StatusCode::NOT_FOUND);
            }
        },
    };
    match create::start_on_any(&context, node, create::Trigger::Request).await {
        Ok((id, node)) => {
            (StatusCode::ACCEPTED, Json(CreatedBody { id, node: node.get() })).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// Cancels the backup in progress.
#[utoipa::path(post, path = "/backup/cancel", tag = "backup", responses(
    (status = 200, body = CancelledBody),
    (status = 503, description = "The source node does not respond", body = ErrorBody)
))]
async fn cancel(State(context): State<Arc<BackupContext>>) -> Response {
    match peer_calls::cancel(&context).await {
        Ok(id) => Json(CancelledBody { id }).into_response(),
        Err(error) => failed(&error),
    }
}

/// Archives what there is of this node's WAL without waiting for more, if it is archived at all.
#[utoipa::path(post, path = "/backup/archive", tag = "backup",
    responses((status = 200, body = ArchiveBody)))]
async fn archive(State(context): State<Arc<BackupContext>>) -> Json<ArchiveBody> {
    context.archive_now().await;
    Json(context.report().archive)
}

/// The last census of this node's rows.
#[utoipa::path(get, path = "/backup/census", tag = "backup", responses((status = 200, body = CensusBody)))]
async fn census(State(context): State<Arc<BackupContext>>) -> Json<CensusBody> {
    Json(context.census.borrow().clone())
}

/// Begins to count the rows of this node, for a drill to compare with.
#[utoipa::path(post, path = "/backup/census", tag = "backup", request_body = CensusRequest,
    responses((status = 202, body = CensusBody)))]
async fn begin_census(
    State(context): State<Arc<BackupContext>>,
    body: bytes::Bytes,
) -> (StatusCode, Json<CensusBody>) {
    // Clients of earlier releases can send any body.
    let request = serde_json::from_slice::<CensusRequest>(&body).ok();
    context.clone().begin_census(request.and_then(|request| request.database));
    (StatusCode::ACCEPTED, census(State(context)).await)
}

/// Reads what came of the last drill now, and not within a minute.
#[utoipa::path(post, path = "/backup/drilled", tag = "backup", responses(
    (status = 200, body = StatusBody),
    (status = 503, description = "The backup store does not respond", body = ErrorBody)
))]
async fn drilled(State(context): State<Arc<BackupContext>>) -> Response {
    match async { restore_test::last(&context.store()?).await }.await {
        Ok(drill) => {
            context.set_restore_test(drill);
            Json(context.status()).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// The restore points there are.
#[utoipa::path(get, path = "/backup/points", tag = "backup", responses(
    (status = 200, body = PointsBody),
    (status = 503, description = "The backup store does not respond", body = ErrorBody)
))]
async fn points(State(context): State<Arc<BackupContext>>) -> Response {
    let listed = async { points::all(&context.store()?).await };
    match listed.await {
        Ok(all) => {
            Json(PointsBody { points: all.iter().map(Into::into).collect() }).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// Makes a restore point. Nobody waits for it but who asks.
#[utoipa::path(post, path = "/backup/points", tag = "backup", params(PointQuery), responses(
    (status = 201, body = PointBody),
    (status = 503, description = "No restore point was created", body = ErrorBody)
))]
async fn point(
    State(context): State<Arc<BackupContext>>,
    Query(query): Query<PointQuery>,
) -> Response {
    match create::point(&context, &query.name).await {
        Ok(point) => (StatusCode::CREATED, Json(PointBody::from(&point))).into_response(),
        Err(error) => failed(&error),
    }
}
