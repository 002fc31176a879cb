//! `POST /large-objects/step`.

use anyhow::{Result, ensure};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_cluster::postgres::{self, settings};
use synapsedb_pg::client;
use utoipa::{OpenApi, ToSchema};

/// The route that runs a step.
pub const PATH: &str = "/large-objects/step";
/// Clients queue behind a step that waits for a lock.
const LOCK_TIMEOUT: &str = "10s";

/// One step on one node.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LargeObjectRequest {
    /// By default, the database in the agent's configuration.
    pub database: Option<String>,
    /// The step to run.
    pub step: LargeObjectStep,
    /// The parameter of the step's query.
    #[schema(value_type = Object)]
    pub argument: Value,
}

/// A query that takes and returns JSON.
#[derive(Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum LargeObjectStep {
    /// Checks whether replication is in the given state.
    IsEnabled,
    /// Enables or disables replication on all nodes.
    Switch,
    /// Returns the digests of a batch of unreplicated objects.
    Digests,
    /// Compares digests with those of the local objects.
    Compare,
    /// Publishes a batch of objects.
    Publish,
    /// Updates this node's probe row, and returns it.
    Mark,
    /// Checks whether this node has applied a probe row.
    HasMark,
}

#[derive(OpenApi)]
#[openapi(paths(large_object_step))]
struct Document;

pub(super) fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

pub(super) fn routes(postgres: postgres::Handle) -> Router {
    Router::new().route(PATH, post(large_object_step)).with_state(postgres)
}

/// Runs a step of `synapsedb large-objects`. For internal use.
#[utoipa::path(post, path = "/large-objects/step", tag = "replication", request_body = LargeObjectRequest, responses(
    (status = 200, description = "The result of the step"),
    (status = 503, description = "The step failed", body = ErrorBody)
))]
async fn large_object_step(
    State(postgres): State<postgres::Handle>,
    Json(request): Json<LargeObjectRequest>,
) -> Response {
    match run(&postgres, request).await {
        Ok(result) => Json(result).into_response(),
        Err(error) => ErrorBody::new("unavailable", format!("{error:#}"))
            .with(StatusCode::SERVICE_UNAVAILABLE),
    }
}

async fn run(postgres: &postgres::Handle, request: LargeObjectRequest) -> Result<Value> {
    let sql = match request.step {
        LargeObjectStep::IsEnabled => include_str!("sql/is_enabled.sql"),
        LargeObjectStep::Switch => include_str!("sql/switch.sql"),
        LargeObjectStep::Digests => include_str!("sql/digests.sql"),
        LargeObjectStep::Compare => include_str!("sql/compare.sql"),
        LargeObjectStep::Publish => include_str!("sql/publish.sql"),
        LargeObjectStep::Mark => include_str!("sql/mark.sql"),
        LargeObjectStep::HasMark => include_str!("sql/has_mark.sql"),
    };
    let mut config = settings::with(&postgres.local(), &[("lock_timeout", LOCK_TIMEOUT)]);
    if let Some(database) = request.database {
        config.database = database;
    }
    let client = client::connect(&config.named("synapsedb large objects")).await?;
    let is_replicated =
        client.query_opt(include_str!("sql/is_replicated.sql"), &[]).await?.is_some();
    ensure!(is_replicated, "database \"{}\" is not replicated", config.database);
    let row = client.query_one(sql, &[&request.argument.to_string()]).await?;
    Ok(serde_json::from_str(row.get(0))?)
}
