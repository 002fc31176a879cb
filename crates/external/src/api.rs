//! `GET /links`, and the routes under `/external`, which create jobs.

use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{Definition, LINK, Placement, Step};
use utoipa::{OpenApi, ToSchema};

use crate::agent::{Agent, Context, Parameters, home};
use crate::cleanup;
use crate::import::{self, cutover};
use crate::link::{self, LinkBody, Links};
use crate::request::{Request, Task};

/// The pglogical links of the cluster.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct LinksBody {
    /// In the order of their creation.
    pub links: Vec<LinkBody>,
}

/// A request for an import or a link.
#[derive(Deserialize, ToSchema)]
struct SealedRequest {
    /// The request, which the command has encrypted.
    sealed: String,
}

/// The options of a cutover.
#[derive(Deserialize, ToSchema)]
struct CutoverRequest {
    /// Whether DDL on the source has been repeated on the cluster.
    #[serde(default)]
    ignore_schema_changes: bool,
}

/// The job that a request has created or concerned.
#[derive(Serialize, ToSchema)]
struct ExternalJobBody {
    /// Its ID.
    job: String,
}

#[derive(OpenApi)]
#[openapi(paths(list_links, start_external, start_cutover, verify_link, clean_up))]
pub(crate) struct Document;

pub(crate) fn routes(links: Arc<Links>) -> Router {
    Router::new()
        .route("/external", post(start_external))
        .route("/external/{job}/cutover", post(start_cutover))
        .route("/external/{job}/verify", post(verify_link))
        .route("/external/{job}/cleanup", post(clean_up))
        .with_state(links.agent.clone())
        .merge(Router::new().route("/links", get(list_links)).with_state(links))
}

/// The links and their lag.
#[utoipa::path(get, path = "/links", tag = "external", responses((status = 200, body = LinksBody)))]
async fn list_links(State(links): State<Arc<Links>>) -> Json<LinksBody> {
    Json(LinksBody { links: links.list().await })
}

/// Starts an import or a link.
#[utoipa::path(post, path = "/external", tag = "external", request_body = SealedRequest,
    responses((status = 200, body = ExternalJobBody), (status = 409, body = ErrorBody)))]
async fn start_external(
    State(agent): State<Arc<Agent>>,
    Json(body): Json<SealedRequest>,
) -> Response {
    respond(start(&agent, body.sealed).await)
}

/// Starts the cutover of an import.
#[utoipa::path(post, path = "/external/{job}/cutover", tag = "external", params(("job" = String, Path)),
    request_body = CutoverRequest, responses((status = 200, body = ExternalJobBody), (status = 409, body = ErrorBody)))]
async fn start_cutover(
    State(agent): State<Arc<Agent>>,
    Path(id): Path<String>,
    Json(body): Json<CutoverRequest>,
) -> Response {
    respond(
        continue_job(&agent, &id, import::STREAM, cutover::KIND, body.ignore_schema_changes).await,
    )
}

/// Compares the rows on both sides of a link.
#[utoipa::path(post, path = "/external/{job}/verify", tag = "external", params(("job" = String, Path)),
    responses((status = 200, body = ExternalJobBody), (status = 409, body = ErrorBody)))]
async fn verify_link(State(agent): State<Arc<Agent>>, Path(id): Path<String>) -> Response {
    respond(continue_job(&agent, &id, link::REPLICATE, link::VERIFY, false).await)
}

/// Returns when the objects of a canceled import or link have been dropped.
#[utoipa::path(post, path = "/external/{job}/cleanup", tag = "external", params(("job" = String, Path)),
    responses((status = 200, body = ExternalJobBody), (status = 409, body = ErrorBody)))]
async fn clean_up(State(agent): State<Arc<Agent>>, Path(id): Path<String>) -> Response {
    let result = async {
        let mut tables = agent.jobs.watch();
        let table = tables
            .wait_for(|table| table.get(&id).is_none_or(|job| job.state.is_finished()))
            .await?
            .clone();
        if table.get(&id).is_some_and(cleanup::has_remains) {
            cleanup::finish(&Context::of(&agent, &id)?).await?;
        }
        Ok(id)
    };
    respond(result.await)
}

fn respond(job: Result<String>) -> Response {
    match job {
        Ok(job) => Json(ExternalJobBody { job }).into_response(),
        Err(error) => {
            ErrorBody::new("refused", Context::describe(&error)).with(StatusCode::CONFLICT)
        }
    }
}

async fn start(agent: &Agent, sealed: String) -> Result<String> {
    let (request, state) = (Request::open(&sealed, &agent.key_file)?, agent.cluster.raft.state());
    ensure!(request.id.bytes().all(|byte| byte.is_ascii_hexdigit()), "invalid job ID");
    let (main, remote) = (agent.postgres.local().database, request.remote()?);
    let database = request.database.unwrap_or(main.clone());
    ensure!(
        database == main || state.databases.find(&database).is_some(),
        "database \"{database}\" does not exist. Nothing was changed. Run CREATE DATABASE at the write endpoint first"
    );
    let (queue, table) = (Some(format!("external {database}")), agent.jobs.table());
    if let Some(other) = table.unfinished().iter().find(|job| job.definition.queue == queue) {
        bail!(
            "database \"{database}\" already has job {} ({}). Nothing was changed",
            other.id,
            other.definition.title
        );
    }
    let (kind, title, names) = match &request.task {
        Task::Import(options) if options.only_check => {
            (import::KIND, "check".to_owned(), &import::STEPS[..1])
        }
        Task::Import(_) => (import::KIND, "import from".to_owned(), import::STEPS),
        Task::Link(options) => (LINK, format!("link {} to", options.name), link::STEPS),
    };
    let mut steps =
        on_node(names, state.primary.context("the cluster has no primary. Nothing was changed")?);
    steps.extend(
        (names.len() > 1)
            .then(|| Step { name: cleanup::STEP.to_owned(), placement: Placement::Any }),
    );
    let definition = Definition {
        kind: kind.to_owned(),
        title: format!("{title} {}/{}", remote.address(), remote.database),
        database: Some(database),
        queue,
        parameters: serde_json::to_string(&Parameters { sealed, ignore_schema_changes: false })?,
        steps,
    };
    agent.jobs.submit(&request.id, definition).await?;
    Ok(request.id)
}

/// Submits a job that acts on an import or a link, which must be at `step`.
async fn continue_job(
    agent: &Agent,
    id: &str,
    step: &str,
    kind: &str,
    ignore_schema_changes: bool,
) -> Result<String> {
    let table = agent.jobs.table();
    let parent =
        table.get(id).filter(|job| job.current_step().is_some_and(|current| current.name == step));
    let parent = parent.with_context(|| {
        format!("job {id} is not at step \"{step}\". Nothing was changed. `synapsedb job show {id}` shows its progress")
    })?;
    let node = home(parent).filter(|node| agent.running().contains(node));
    let node = node.with_context(|| {
        format!("the node of job {id} is down. Nothing was changed. Start it first")
    })?;
    let parameters = Parameters {
        ignore_schema_changes,
        ..serde_json::from_str(&parent.definition.parameters)?
    };
    let definition = Definition {
        kind: kind.to_owned(),
        title: format!("{kind}: {}", parent.definition.title),
        database: parent.definition.database.clone(),
        queue: Some(id.to_owned()),
        parameters: serde_json::to_string(&parameters)?,
        steps: on_node(&[kind], node),
    };
    let job = synapsedb_jobs::new_id();
    agent.jobs.submit(&job, definition).await?;
    Ok(job)
}

fn on_node(names: &[&str], node: NodeId) -> Vec<Step> {
    names
        .iter()
        .map(|name| Step { name: (*name).to_owned(), placement: Placement::Node(node) })
        .collect()
}
