//! `GET /jobs`, `GET /jobs/{id}` and `POST /jobs/{id}/cancel`. Every agent reports on the whole cluster.

use std::time::{Duration, UNIX_EPOCH};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::{ErrorBody, rfc3339};
use synapsedb_cluster::raft::ProposeError;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{self, Ending, Job, Placement};
use synapsedb_core::state::Refusal;
use synapsedb_core::time::Timestamp;
use utoipa::{OpenApi, ToSchema};

use crate::assignment::Progress;
use crate::handle::{Handle, RequestError};

/// The unfinished jobs and the most recently finished ones.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobsBody {
    /// Finished jobs in the order of completion, then unfinished jobs in the order of submission.
    pub jobs: Vec<JobBody>,
}

/// A job.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobBody {
    /// Its identifier.
    pub id: String,
    /// Its kind, such as `migration`.
    pub kind: String,
    /// A short description.
    pub title: String,
    /// The database that it concerns.
    pub database: Option<String>,
    /// `queued`, `running`, `cancelling`, `succeeded`, `failed` or `cancelled`.
    #[schema(value_type = String)]
    pub state: job::State,
    /// When it was submitted.
    pub submitted_at: String,
    /// When it finished.
    pub finished_at: Option<String>,
    /// Its steps, in order.
    pub steps: Vec<JobStepBody>,
    /// The progress within the current step. Its `activity` is empty for a remote client without the API token.
    pub progress: Option<Progress>,
}

/// A step of a job.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobStepBody {
    /// A short description.
    pub name: String,
    /// `pending`, `running`, `succeeded`, `skipped`, `failed` or `cancelled`.
    pub state: String,
    /// The node that runs the step; null until a node is chosen.
    pub node: Option<u16>,
    /// The result of a step that has ended. Null for a remote client without the API token.
    pub message: Option<String>,
}

#[derive(OpenApi)]
#[openapi(paths(list_jobs, show_job, cancel_job))]
pub(crate) struct Document;

impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        let (status, code) = match &self {
            Self::Refused(Refusal::Job(job::Refusal::Unknown(_))) => {
                (StatusCode::NOT_FOUND, "not_found")
            }
            Self::Refused(_) => (StatusCode::CONFLICT, "refused"),
            Self::Unavailable(ProposeError::OlderMember { .. }) => {
                (StatusCode::CONFLICT, "refused")
            }
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "no_majority"),
        };
        ErrorBody::new(code, self.to_string()).with(status)
    }
}

/// Describes the jobs of one kind, or all jobs.
pub async fn describe_all(jobs: &Handle, kind: Option<&str>, privileged: Privileged) -> JobsBody {
    let table = jobs.table();
    let mut bodies = Vec::new();
    for job in table.all().filter(|job| kind.is_none_or(|kind| job.definition.kind == kind)) {
        bodies.push(describe(jobs, job, privileged));
    }
    JobsBody { jobs: join_all(bodies).await }
}

pub(crate) fn routes(jobs: Handle) -> Router {
    Router::new()
        .route("/jobs", get(list_jobs))
        .route("/jobs/{id}", get(show_job))
        .route("/jobs/{id}/cancel", post(cancel_job))
        .with_state(jobs)
}

/// The unfinished jobs and the most recently finished ones.
#[utoipa::path(get, path = "/jobs", tag = "jobs", responses((status = 200, body = JobsBody)))]
async fn list_jobs(State(jobs): State<Handle>, privileged: Privileged) -> Json<JobsBody> {
    Json(describe_all(&jobs, None, privileged).await)
}

/// One job with its progress.
#[utoipa::path(get, path = "/jobs/{id}", tag = "jobs", params(("id" = String, Path)), responses(
    (status = 200, body = JobBody),
    (status = 404, description = "Unknown job", body = ErrorBody)
))]
async fn show_job(
    State(jobs): State<Handle>,
    privileged: Privileged,
    Path(id): Path<String>,
) -> Response {
    let table = jobs.table();
    match table.get(&id) {
        Some(job) => Json(describe(&jobs, job, privileged).await).into_response(),
        None => ErrorBody::new("not_found", format!("job \"{id}\" does not exist"))
            .with(StatusCode::NOT_FOUND),
    }
}

/// Requests the cancellation of a job. Its finished steps are not undone.
#[utoipa::path(post, path = "/jobs/{id}/cancel", tag = "jobs", params(("id" = String, Path)), responses(
    (status = 200, body = JobBody),
    (status = 404, description = "Unknown job", body = ErrorBody),
    (status = 409, description = "The job has already succeeded or failed", body = ErrorBody),
    (status = 503, description = "No majority", body = ErrorBody)
))]
async fn cancel_job(State(jobs): State<Handle>, Path(id): Path<String>) -> Response {
    match jobs.cancel(&id).await {
        Ok(()) => show_job(State(jobs), Privileged(true), Path(id)).await,
        Err(error) => error.into_response(),
    }
}

/// Messages can quote statements and rows, so only a privileged client sees them.
async fn describe(jobs: &Handle, job: &Job, Privileged(is_privileged): Privileged) -> JobBody {
    let mut progress = jobs.progress(job).await;
    if let Some(progress) = progress.as_mut().filter(|_| !is_privileged) {
        progress.activity.clear();
    }
    let steps = job.definition.steps.iter().enumerate().map(|(index, step)| {
        let result = job.results.get(index);
        let running_on = job.node.filter(|_| index == job.results.len());
        let state = match result.map(|result| result.ending) {
            Some(Ending::Succeeded) => "succeeded",
            Some(Ending::Skipped) => "skipped",
            Some(Ending::Failed) => "failed",
            Some(Ending::Cancelled) => "cancelled",
            None if running_on.is_some() => "running",
            None => "pending",
        };
        let node = match step.placement {
            Placement::Any => result.and_then(|result| result.node).or(running_on),
            Placement::Node(node) | Placement::NodeIfRunning(node) => Some(node),
        };
        JobStepBody {
            name: step.name.clone(),
            state: state.to_owned(),
            node: node.map(NodeId::get),
            message: result.filter(|_| is_privileged).map(|result| result.message.clone()),
        }
    });
    JobBody {
        id: job.id.clone(),
        kind: job.definition.kind.clone(),
        title: job.definition.title.clone(),
        database: job.definition.database.clone(),
        state: job.state,
        submitted_at: format_time(job.submitted_at),
        finished_at: job.finished_at.map(format_time),
        steps: steps.collect(),
        progress,
    }
}

fn format_time(time: Timestamp) -> String {
    rfc3339(UNIX_EPOCH + Duration::from_micros(u64::try_from(time.unix_us()).unwrap_or(0)))
}
