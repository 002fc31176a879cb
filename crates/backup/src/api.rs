//! `/backup/*`.

use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use utoipa::{IntoParams, OpenApi};

use super::body::{
    ArchiveBody, CancelledBody, CensusBody, CreatedBody, ListBody, PointBody, PointsBody,
    RestoringBody, StatusBody,
};
use super::record;
use super::shared::Shared;
use super::{drill, points, restoring, take};

/// The question of `POST /backup/create`.
#[derive(Clone, Debug, Deserialize, IntoParams)]
struct Create {
    /// The node to copy; without it, one that is not the primary if there is one.
    node: Option<u16>,
}

/// The question of `POST /backup/points`.
#[derive(Clone, Debug, Deserialize, IntoParams)]
struct Named {
    /// What it is called.
    name: String,
}

#[derive(OpenApi)]
#[openapi(paths(
    status,
    list,
    create,
    cancel,
    archive,
    census,
    begin_census,
    drilled,
    points,
    point,
    restore
))]
struct Document;

pub(crate) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

pub(super) fn routes(shared: Arc<Shared>) -> Router {
    Router::new()
        .route("/backup/status", get(status))
        .route("/backup/list", get(list))
        .route("/backup/create", post(create))
        .route("/backup/cancel", post(cancel))
        .route("/backup/archive", post(archive))
        .route("/backup/census", get(census).post(begin_census))
        .route("/backup/drilled", post(drilled))
        .route("/backup/points", get(points).post(point))
        .route("/backup/restore/{id}", post(restore))
        .with_state(shared)
}

fn failed(error: &anyhow::Error) -> Response {
    ErrorBody::new("backup_failed", format!("{error:#}")).with(StatusCode::SERVICE_UNAVAILABLE)
}

/// The backup that is being made on this node, the last one, and the archive.
#[utoipa::path(get, path = "/backup/status", tag = "backup",
    responses((status = 200, body = StatusBody)))]
async fn status(State(shared): State<Arc<Shared>>) -> Json<StatusBody> {
    Json(shared.status())
}

/// The backups there are.
#[utoipa::path(get, path = "/backup/list", tag = "backup", responses(
    (status = 200, body = ListBody),
    (status = 503, description = "The store does not answer", body = ErrorBody)
))]
async fn list(State(shared): State<Arc<Shared>>) -> Response {
    let listed = async { record::all(&shared.store()?).await };
    match listed.await {
        Ok(all) => Json(ListBody { backups: all.iter().map(Into::into).collect() }).into_response(),
        Err(error) => failed(&error),
    }
}

/// Begins a backup of the whole cluster.
#[utoipa::path(post, path = "/backup/create", tag = "backup", params(Create), responses(
    (status = 202, description = "It has begun", body = CreatedBody),
    (status = 404, description = "There is no such node", body = ErrorBody),
    (status = 503, description = "No node can make one now", body = ErrorBody)
))]
async fn create(State(shared): State<Arc<Shared>>, Query(create): Query<Create>) -> Response {
    let node = match create.node {
        None => None,
        Some(number) => match NodeId::new(number) {
            Some(node) if shared.raft.state().active(node).is_some() => Some(node),
            _ => {
                let text = format!("the cluster has no active node {number}; no backup was begun");
                return ErrorBody::new("not_found", text).with(StatusCode::NOT_FOUND);
            }
        },
    };
    match take::somewhere(&shared, node).await {
        Ok((id, node)) => {
            (StatusCode::ACCEPTED, Json(CreatedBody { id, node: node.get() })).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// Gives up the backup that is being made on this node.
#[utoipa::path(post, path = "/backup/cancel", tag = "backup",
    responses((status = 200, body = CancelledBody)))]
async fn cancel(State(shared): State<Arc<Shared>>) -> Json<CancelledBody> {
    Json(CancelledBody { id: shared.cancel() })
}

/// Archives what there is of this node's WAL without waiting for more, if it is archived at all.
#[utoipa::path(post, path = "/backup/archive", tag = "backup",
    responses((status = 200, body = ArchiveBody)))]
async fn archive(State(shared): State<Arc<Shared>>) -> Json<ArchiveBody> {
    shared.archive_now().await;
    Json(shared.status().archive)
}

/// The last census of this node's rows.
#[utoipa::path(get, path = "/backup/census", tag = "backup", responses((status = 200, body = CensusBody)))]
async fn census(State(shared): State<Arc<Shared>>) -> Json<CensusBody> {
    Json(shared.census.borrow().clone())
}

/// Begins to count the rows of this node, for a drill to compare with.
#[utoipa::path(post, path = "/backup/census", tag = "backup", responses((status = 202, body = CensusBody)))]
async fn begin_census(State(shared): State<Arc<Shared>>) -> (StatusCode, Json<CensusBody>) {
    shared.clone().begin_census();
    (StatusCode::ACCEPTED, census(State(shared)).await)
}

/// Reads what came of the last drill now, and not within a minute.
#[utoipa::path(post, path = "/backup/drilled", tag = "backup", responses(
    (status = 200, body = StatusBody),
    (status = 503, description = "The store does not answer", body = ErrorBody)
))]
async fn drilled(State(shared): State<Arc<Shared>>) -> Response {
    match async { drill::last(&shared.store()?).await }.await {
        Ok(drill) => {
            shared.tried(drill);
            Json(shared.status()).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// The restore points there are.
#[utoipa::path(get, path = "/backup/points", tag = "backup", responses(
    (status = 200, body = PointsBody),
    (status = 503, description = "The store does not answer", body = ErrorBody)
))]
async fn points(State(shared): State<Arc<Shared>>) -> Response {
    let listed = async { points::all(&shared.store()?).await };
    match listed.await {
        Ok(all) => {
            Json(PointsBody { points: all.iter().map(Into::into).collect() }).into_response()
        }
        Err(error) => failed(&error),
    }
}

/// Makes a restore point. Nobody waits for it but who asks.
#[utoipa::path(post, path = "/backup/points", tag = "backup", params(Named), responses(
    (status = 201, body = PointBody),
    (status = 503, description = "None was made", body = ErrorBody)
))]
async fn point(State(shared): State<Arc<Shared>>, Query(named): Query<Named>) -> Response {
    match take::point(&shared, &named.name).await {
        Ok(point) => (StatusCode::CREATED, Json(PointBody::from(&point))).into_response(),
        Err(error) => failed(&error),
    }
}

/// Restores the whole cluster to the end of a backup. All nodes stop for it, this one too, and what was written since
/// is lost. For a moment between backups, and for a look at what would be done, there is `synapsedb restore`.
#[utoipa::path(post, path = "/backup/restore/{id}", tag = "backup",
    params(("id" = String, Path, description = "The backup, from /backup/list")),
    responses(
        (status = 202, description = "It has begun", body = RestoringBody),
        (status = 404, description = "There is no such backup", body = ErrorBody),
        (status = 409, description = "Somebody else starts the nodes: what to do instead", body = ErrorBody),
        (status = 503, description = "The store does not answer", body = ErrorBody)
    ))]
async fn restore(State(shared): State<Arc<Shared>>, Path(id): Path<String>) -> Response {
    let found = async { record::find(&shared.store()?, &id).await };
    match found.await {
        Ok(Some(backup)) => match restoring::begin(&shared.node_dir, &backup.id) {
            Ok(log) => {
                let log = log.display().to_string();
                (StatusCode::ACCEPTED, Json(RestoringBody { id, log })).into_response()
            }
            Err(error) => {
                ErrorBody::new("not_here", format!("{error:#}")).with(StatusCode::CONFLICT)
            }
        },
        Ok(None) => {
            let text = format!("there is no backup {id}; GET /backup/list has those there are");
            ErrorBody::new("not_found", text).with(StatusCode::NOT_FOUND)
        }
        Err(error) => failed(&error),
    }
}
