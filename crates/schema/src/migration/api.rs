//! `/schema/jobs`, `/schema/plan` and `/schema/migrations`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::job::{Definition, Placement, Step};
use synapsedb_jobs::api::{JobsBody, describe_all};
use utoipa::{OpenApi, ToSchema};

use super::history::{History, MigrationBody};
use super::member::{Member, Request};
use super::plan::{self, PlanBody};
use super::script::{self, Script};
use super::submission::{JOB_KIND, Submission};

/// The history of migrations as one node has applied it.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct MigrationsBody {
    /// In the order in which they were applied.
    pub migrations: Vec<MigrationBody>,
}

/// A job that has been created.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct SubmittedBody {
    /// The job's identifier.
    pub id: String,
}

/// A request that has changed nothing.
struct Rejection(StatusCode, &'static str, anyhow::Error);

#[derive(OpenApi)]
#[openapi(paths(list_migration_jobs, submit_migration, plan_migration, list_migrations))]
pub(super) struct Document;

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        ErrorBody::new(self.1, format!("{:#}. Nothing was changed", self.2)).with(self.0)
    }
}

pub(super) fn routes(member: Arc<Member>) -> Router {
    Router::new()
        .route("/schema/jobs", get(list_migration_jobs).post(submit_migration))
        .route("/schema/plan", post(plan_migration))
        .route("/schema/migrations", get(list_migrations))
        .with_state(member)
}

/// The unfinished and the most recent migration jobs.
#[utoipa::path(get, path = "/schema/jobs", tag = "schema", responses((status = 200, body = JobsBody)))]
async fn list_migration_jobs(
    State(member): State<Arc<Member>>,
    privileged: Privileged,
) -> Json<JobsBody> {
    Json(describe_all(&member.jobs, Some(JOB_KIND), privileged).await)
}

/// The migrations that are applied.
#[utoipa::path(get, path = "/schema/migrations", tag = "schema", responses(
    (status = 200, body = MigrationsBody),
    (status = 503, description = "The server does not respond", body = ErrorBody)
))]
async fn list_migrations(
    State(member): State<Arc<Member>>,
) -> Result<Json<MigrationsBody>, Rejection> {
    let mut migrations: Vec<_> =
        member.history().await.map_err(unavailable)?.0.into_values().collect();
    migrations.sort_by(|one, other| one.applied_at.cmp(&other.applied_at));
    Ok(Json(MigrationsBody { migrations }))
}

/// Reports what migration files would lock and rewrite, without running them.
#[utoipa::path(post, path = "/schema/plan", tag = "schema", request_body = Submission, responses(
    (status = 200, body = PlanBody),
    (status = 400, description = "A file is invalid", body = ErrorBody),
    (status = 403, description = "The keys are not those of the role", body = ErrorBody),
    (status = 409, description = "An applied file has changed, or an extension is missing", body = ErrorBody)
))]
async fn plan_migration(
    State(member): State<Arc<Member>>,
    Json(mut submission): Json<Submission>,
) -> Result<Json<PlanBody>, Rejection> {
    let (scripts, history) = validate(&member, &mut submission).await?;
    plan::plan(&member, &submission, &scripts, &history).await.map(Json).map_err(unavailable)
}

/// Creates a job that applies migration files.
#[utoipa::path(post, path = "/schema/jobs", tag = "schema", request_body = Submission, responses(
    (status = 202, body = SubmittedBody),
    (status = 400, description = "A file is invalid", body = ErrorBody),
    (status = 403, description = "The keys are not those of the role", body = ErrorBody),
    (status = 409, description = "An applied file has changed, or an extension is missing", body = ErrorBody),
    (status = 503, description = "No majority, or an agent is too old", body = ErrorBody)
))]
async fn submit_migration(
    State(member): State<Arc<Member>>,
    Json(mut submission): Json<Submission>,
) -> Result<Response, Rejection> {
    let (scripts, _) = validate(&member, &mut submission).await?;
    let id = synapsedb_jobs::new_id();
    distribute(&member, &id, submission).await.map_err(unavailable)?;
    let title = match &scripts[..] {
        [first, .., last] => format!("{} to {} ({} files)", first.name, last.name, scripts.len()),
        _ => scripts.iter().map(|script| script.name.as_str()).collect(),
    };
    let step = |name: &str| Step { name: name.to_owned(), placement: Placement::Any };
    let definition = Definition {
        kind: JOB_KIND.to_owned(),
        title,
        database: Some(member.server.database().to_owned()),
        queue: Some(JOB_KIND.to_owned()),
        parameters: member.job_parameters(),
        steps: vec![step("run the files"), step("wait for the other nodes")],
    };
    Ok(match member.jobs.submit(&id, definition).await {
        Ok(()) => (StatusCode::ACCEPTED, Json(SubmittedBody { id })).into_response(),
        Err(error) => error.into_response(),
    })
}

/// Also names the repeatable files after their runs.
async fn validate(
    member: &Member,
    submission: &mut Submission,
) -> Result<(Vec<Script>, History), Rejection> {
    if !member.server.authenticate(submission).await.map_err(unavailable)? {
        let error = anyhow::anyhow!("authentication failed for role \"{}\"", submission.role);
        return Err(Rejection(StatusCode::FORBIDDEN, "authentication_failed", error));
    }
    let scripts = script::parse_all(submission.files.clone()).await;
    let mut scripts =
        scripts.map_err(|error| Rejection(StatusCode::BAD_REQUEST, "invalid_migration", error))?;
    let history = member.history().await.map_err(unavailable)?;
    for (script, file) in scripts.iter_mut().zip(&mut submission.files) {
        history.assign_run(script);
        file.name.clone_from(&script.name);
    }
    let checked = member.check(&scripts, &history).await;
    checked.map_err(|error| Rejection(StatusCode::CONFLICT, "refused", error))?;
    Ok((scripts, history))
}

/// Stores a submission on a majority, so that the job survives the loss of any minority.
async fn distribute(member: &Member, job: &str, submission: Submission) -> anyhow::Result<()> {
    let request = Request::Store(job.to_owned(), submission);
    let responses = member.call_all::<()>(&member.reachable(), &request).await;
    let stored = responses.iter().filter(|(_, response)| response.is_ok()).count();
    let members = member.cluster.raft.state().active_nodes().count();
    let cause = responses.iter().find_map(|(node, response)| {
        response.as_ref().err().map(|error| format!(" (node {node}: {error:#})"))
    });
    anyhow::ensure!(
        stored * 2 > members,
        "could store the files on only {stored} of {members} nodes{}; a majority must be running this version",
        cause.unwrap_or_default()
    );
    Ok(())
}

fn unavailable(error: anyhow::Error) -> Rejection {
    Rejection(StatusCode::SERVICE_UNAVAILABLE, "unavailable", error)
}
