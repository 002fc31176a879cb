//! The routes that start operations. Each responds with a job, which `GET /jobs/{id}` reports on.

use std::sync::Arc;

use anyhow::{Result, ensure};
use axum::body::Bytes;
use axum::extract::{FromRequest, Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_backup::record;
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_jobs::RequestError;
use utoipa::{OpenApi, ToSchema};

use super::agent::{Agent, blocking};
use super::report::{self, NodeReport};
use super::request::{self, Operation};
use super::task::{Reseed, Scope};
use super::{local, process, schedule};

const UPDATE_TIMEOUT_S: u32 = 300;

/// A rolling update.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateBody {
    /// Restarts only this node.
    pub node: Option<u16>,
    /// Restarts only the PostgreSQL servers.
    #[serde(default)]
    pub only_postgres: bool,
    /// Drains each node, and waits until the operator has restarted its agent and its server.
    #[serde(default)]
    pub external: bool,
    /// The time to wait for each node, in seconds. The default is 300 seconds without progress.
    pub timeout_s: Option<u32>,
}

/// A reseed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReseedBody {
    /// The node whose data is discarded.
    pub node: u16,
    /// The node to copy. The default is the first ready node.
    pub source: Option<u16>,
    /// The timeout of each wait for a node, in seconds. The default is 600 seconds without progress.
    pub timeout_s: Option<u32>,
}

/// A restore of the whole cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreBody {
    /// A backup, a restore point, a point in time, or `latest`.
    pub target: String,
}

/// A restore test.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreTestBody {
    /// The backup. The default is the latest.
    pub backup: Option<String>,
    /// The database whose rows are compared. The default is the main database.
    pub database: Option<String>,
}

/// An operation that has started.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct StartedBody {
    /// Its job.
    pub job: String,
}

/// A restore that has started.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct RestoringBody {
    /// The backup.
    pub id: String,
    /// The file in which this node logs its progress.
    pub log: String,
    /// The job.
    pub job: String,
}

/// A JSON body, whatever its content type. An empty body is an empty object.
struct Options<T>(T);

#[derive(OpenApi)]
#[openapi(paths(update, reseed, restore, restore_test, node_report))]
pub(super) struct Document;

#[derive(OpenApi)]
#[openapi(paths(restore_backup))]
pub(super) struct BackupDocument;

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Options<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let body =
            Bytes::from_request(request, state).await.map_err(|error| error.into_response())?;
        let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body).trim_ascii();
        serde_json::from_slice(if json.is_empty() { b"{}" } else { json }).map(Self).map_err(
            |error| {
                ErrorBody::new("bad_request", format!("invalid request body: {error}"))
                    .with(StatusCode::BAD_REQUEST)
            },
        )
    }
}

impl UpdateBody {
    pub(super) fn timeout_s(&self) -> u64 {
        self.timeout_s.unwrap_or(UPDATE_TIMEOUT_S).max(1).into()
    }

    pub(super) fn scope(&self) -> Result<Scope> {
        ensure!(
            !(self.only_postgres && self.external),
            "only_postgres and external cannot be combined"
        );
        Ok(match (self.only_postgres, self.external) {
            (true, _) => Scope::Server,
            (_, true) => Scope::External,
            _ => Scope::Node,
        })
    }
}

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/operations/update", post(update))
        .route("/operations/reseed", post(reseed))
        .route("/operations/restore", post(restore))
        .route("/operations/restore-test", post(restore_test))
        .route(report::ROUTE, get(node_report))
        .with_state(agent)
}

pub(super) fn backup_routes(agent: Arc<Agent>) -> Router {
    Router::new().route("/backup/restore/{id}", post(restore_backup)).with_state(agent)
}

/// Restarts the nodes one at a time with the installed binaries.
#[utoipa::path(post, path = "/operations/update", tag = "operations", request_body = UpdateBody, responses(
    (status = 202, body = StartedBody),
    (status = 409, description = "A node is down, or another operation is in progress", body = ErrorBody)
))]
async fn update(State(agent): State<Arc<Agent>>, Options(body): Options<UpdateBody>) -> Response {
    let operation = async {
        let (layout, only) = (agent.layout()?, body.node);
        // A running operation explains why a node is down.
        let is_idle = request::unfinished(&agent.jobs.table()).next().is_none();
        let nodes = blocking(move || {
            for node in layout.nodes.iter().filter(|_| is_idle) {
                if let Err(error) = NodeReport::fetch(&layout, node) {
                    anyhow::bail!(
                        "cannot update the cluster: {error:#}. Nothing was changed. Start or remove the node"
                    );
                }
            }
            let nodes = match only {
                Some(number) => vec![layout.node(number)?],
                None => layout.nodes.iter().collect(),
            };
            Ok(local::restart_order(&layout, nodes))
        });
        Ok(Operation::Update {
            nodes: nodes.await?,
            scope: body.scope()?,
            timeout_s: body.timeout_s(),
            is_stall_timeout: body.timeout_s.is_none(),
        })
    };
    start(&agent, operation.await).await
}

/// Discards the data of a node, and copies another node.
#[utoipa::path(post, path = "/operations/reseed", tag = "operations", request_body = ReseedBody, responses(
    (status = 202, body = StartedBody),
    (status = 409, description = "The node is unknown, or another operation is in progress", body = ErrorBody)
))]
async fn reseed(State(agent): State<Arc<Agent>>, Options(body): Options<ReseedBody>) -> Response {
    let options = Reseed { source: body.source, ..Reseed::new(body.timeout_s.map(u64::from)) };
    let node = agent.layout().and_then(|layout| Ok(layout.node(body.node)?.id));
    start(&agent, node.map(|node| Operation::Reseed { node, options })).await
}

/// Restores the whole cluster. Transactions after the recovery target are lost.
#[utoipa::path(post, path = "/operations/restore", tag = "operations", request_body = RestoreBody, responses(
    (status = 202, body = StartedBody),
    (status = 409, description = "Another operation is in progress", body = ErrorBody)
))]
async fn restore(State(agent): State<Arc<Agent>>, Options(body): Options<RestoreBody>) -> Response {
    start(&agent, agent.layout().map(|_| Operation::Restore { target: body.target })).await
}

/// Restores a backup into a temporary server, and checks it.
#[utoipa::path(post, path = "/operations/restore-test", tag = "operations", request_body = RestoreTestBody, responses(
    (status = 202, body = StartedBody),
    (status = 409, description = "The backup is unknown, or another operation is in progress", body = ErrorBody)
))]
async fn restore_test(
    State(agent): State<Arc<Agent>>,
    Options(body): Options<RestoreTestBody>,
) -> Response {
    let operation = async {
        let backup = record::pick(&agent.store()?, body.backup.as_deref()).await?;
        schedule::test_of(&agent, backup, body.database).await
    };
    start(&agent, operation.await).await
}

/// Internal: this node's part of the current operation.
#[utoipa::path(get, path = "/operations/node", tag = "operations", responses(
    (status = 200, description = "The format can change between releases")
))]
async fn node_report(State(agent): State<Arc<Agent>>, privileged: Privileged) -> Response {
    report::respond(&agent.dir, &agent.cluster.identity, agent.current_dispatch(), privileged)
}

/// Restores the whole cluster to the end of a backup. Later transactions are lost.
#[utoipa::path(post, path = "/backup/restore/{id}", tag = "backup",
    params(("id" = String, Path, description = "The backup, from /backup/list")),
    responses(
        (status = 202, description = "The restore has started", body = RestoringBody),
        (status = 404, description = "The backup does not exist", body = ErrorBody),
        (status = 409, description = "Another operation is in progress", body = ErrorBody),
        (status = 503, description = "The backup store or a majority does not respond", body = ErrorBody)
    ))]
async fn restore_backup(State(agent): State<Arc<Agent>>, Path(id): Path<String>) -> Response {
    if let Err(error) = agent.layout() {
        return ErrorBody::new("not_here", format!("{error:#}")).with(StatusCode::CONFLICT);
    }
    match async { record::find(&agent.store()?, &id).await }.await {
        Ok(Some(backup)) => match agent.submit(&Operation::Restore { target: backup.id }).await {
            Ok(job) => {
                let log = agent.dir.join(process::LOG_FILE).display().to_string();
                (StatusCode::ACCEPTED, Json(RestoringBody { id, log, job })).into_response()
            }
            Err(error) => refusal(error),
        },
        Ok(None) => {
            let text = format!("backup {id} does not exist; GET /backup/list lists the backups");
            ErrorBody::new("not_found", text).with(StatusCode::NOT_FOUND)
        }
        Err(error) => ErrorBody::new("backup_failed", format!("{error:#}"))
            .with(StatusCode::SERVICE_UNAVAILABLE),
    }
}

async fn start(agent: &Agent, operation: Result<Operation>) -> Response {
    match async { agent.submit(&operation?).await }.await {
        Ok(job) => (StatusCode::ACCEPTED, Json(StartedBody { job })).into_response(),
        Err(error) => refusal(error),
    }
}

fn refusal(error: anyhow::Error) -> Response {
    match error.downcast::<RequestError>() {
        Ok(error) => error.into_response(),
        Err(error) => ErrorBody::new("refused", format!("{error:#}")).with(StatusCode::CONFLICT),
    }
}
