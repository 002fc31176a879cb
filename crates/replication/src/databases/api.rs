//! `/databases`.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::database_service::DatabaseService;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::database::reconcile::Phase;
use synapsedb_core::state::Level;
use synapsedb_core::version::VersionVector;
use utoipa::{OpenApi, ToSchema};

use super::entry::InUse;
use super::handle::Handle;
use super::instances::{Manager, WAIT_MAX};
use super::{admission, commands, steps};

/// The databases of one node.
#[derive(Serialize, ToSchema)]
struct DatabasesBody {
    databases: Vec<DatabaseBody>,
}

#[derive(Serialize, ToSchema)]
struct DatabaseBody {
    name: String,
    /// `main`, `active`, `suspended`, `pending` or `local`.
    state: &'static str,
    /// Why the node cannot replicate it.
    error: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AdoptBody {
    name: String,
}

#[derive(Serialize, ToSchema)]
struct CaughtUpBody {
    /// For each node, the position of its last transaction in any additional database.
    positions: BTreeMap<String, String>,
}

#[derive(OpenApi)]
#[openapi(paths(list_databases, adopt_database, catch_up_databases))]
struct Document;

pub(super) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

pub(super) fn routes(manager: Arc<Manager>) -> Router {
    Router::new()
        .route("/databases", get(list_databases))
        .route("/databases/adopt", post(adopt_database))
        .route("/databases/catch-up", post(catch_up_databases))
        .with_state(manager)
}

/// The routes of the components that run for a database. The database stays active until they have responded.
pub(super) async fn routes_of(handle: Handle, name: String) -> Result<Router> {
    if name == handle.0.node().postgres.local().database {
        return Ok(Router::new());
    }
    let database = handle
        .find(&name)
        .with_context(|| format!("database \"{name}\" does not exist or is not replicated"))?;
    let entry = handle.0.entry(database.id());
    entry.note_request();
    admission::await_ready(&handle.0, &entry).await;
    let (instance, in_use) = handle.0.open(database.id()).await?;
    let routes = instance.surface.routes.iter();
    let router = routes.fold(Router::new(), |all, (_, routes, _)| all.merge(routes.clone()));
    Ok(router.layer(from_fn_with_state(Arc::new(in_use), keep_active)))
}

async fn keep_active(State(in_use): State<Arc<InUse>>, request: Request, next: Next) -> Response {
    let response = next.run(request).await;
    drop(in_use);
    response
}

/// The databases of this node and the state of their replication.
#[utoipa::path(get, path = "/databases", tag = "databases", responses((status = 200, body = DatabasesBody)))]
async fn list_databases(State(manager): State<Arc<Manager>>) -> Json<DatabasesBody> {
    Json(describe(&manager))
}

fn describe(manager: &Manager) -> DatabasesBody {
    let (cluster, survey) = (manager.state(), manager.last_survey());
    let mut databases = vec![DatabaseBody {
        name: manager.node().postgres.local().database,
        state: "main",
        error: None,
    }];
    let entries: Vec<_> = manager.entries.lock().values().cloned().collect();
    for entry in entries.iter().filter(|entry| !cluster.databases.dropped.contains(&entry.id)) {
        let state = match (survey.next_step(entry.id, &cluster), entry.instance()) {
            (Some(_), _) => "pending",
            (None, None)
                if !cluster.databases.active().any(|id| id == entry.id)
                    && !entry.state.lock().is_changing =>
            {
                "suspended"
            }
            (None, _) => "active",
        };
        databases.push(DatabaseBody {
            name: manager.name_of(entry.id),
            state,
            error: entry.problem(),
        });
    }
    let local = survey.databases.iter().filter(|found| found.local.phase == Phase::Local);
    databases.extend(local.map(|found| DatabaseBody {
        name: found.name().to_owned(),
        state: "local",
        error: None,
    }));
    databases.sort_by(|one, other| one.name.cmp(&other.name));
    DatabasesBody { databases }
}

/// Replicates a local database with the contents that it has on this node. Repeat the request after a timeout.
#[utoipa::path(post, path = "/databases/adopt", tag = "databases", request_body = AdoptBody, responses(
    (status = 200, body = DatabasesBody),
    (status = 409, description = "The database does not exist or cannot be replicated", body = ErrorBody)
))]
async fn adopt_database(
    State(manager): State<Arc<Manager>>,
    Json(body): Json<AdoptBody>,
) -> Response {
    respond(adopt(&manager, body.name).await.map(|()| describe(&manager)))
}

async fn adopt(manager: &Manager, name: String) -> Result<()> {
    let survey = manager.fresh_survey(WAIT_MAX).await?;
    let found = survey.named(&name).with_context(|| {
        format!("this node has no additional database \"{name}\"; nothing was changed")
    })?;
    if found.local.phase == Phase::Local {
        manager
            .cluster
            .raft
            .propose(synapsedb_core::state::Command::RaiseLevel { level: Level::TERMS })
            .await?;
        steps::record_new(&*manager.node().shared_sql().await?, &name, true).await?;
    }
    commands::call(
        manager,
        manager.here(),
        commands::Request::Complete { names: vec![name], held: None },
    )
    .await
}

/// Waits until this node has published its commits in all additional databases, and applied those of the running nodes.
#[utoipa::path(post, path = "/databases/catch-up", tag = "databases", responses(
    (status = 200, body = CaughtUpBody),
    (status = 409, description = "A database has not caught up yet", body = ErrorBody)
))]
async fn catch_up_databases(State(manager): State<Arc<Manager>>) -> Response {
    respond(manager.catch_up(None, WAIT_MAX / 2).await.map(|databases| {
        let mut all = VersionVector::new();
        databases.values().for_each(|positions| all.merge(positions));
        CaughtUpBody {
            positions: all.iter().map(|(node, lsn)| (node.to_string(), lsn.to_string())).collect(),
        }
    }))
}

fn respond(result: Result<impl Serialize>) -> Response {
    match result {
        Ok(body) => Json(body).into_response(),
        Err(error) => ErrorBody::new("refused", format!("{error:#}")).with(StatusCode::CONFLICT),
    }
}
