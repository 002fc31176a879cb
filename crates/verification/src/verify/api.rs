//! `POST /replication/verify`, `GET` and `DELETE /replication/verify/{id}`, and their JSON.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::{ErrorBody, rfc3339};
use synapsedb_core::ids::NodeId;
use synapsedb_core::verify::Fault;
use utoipa::{OpenApi, ToSchema};
use uuid::Uuid;

use super::Comparisons;

/// A request for a comparison.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyBody {
    /// A table, with or without its schema; all tables by default.
    #[serde(default)]
    pub table: Option<String>,
    /// The node from which differing rows are copied to the others; by default, nothing is repaired.
    #[serde(default)]
    pub repair_from: Option<u16>,
}

/// The state of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// It has not started.
    Waiting,
    /// It is running.
    Running,
    /// It has finished.
    Done,
    /// It has failed; see `error`.
    Failed,
    /// It was canceled.
    Cancelled,
}

impl JobState {
    /// Whether the state is final.
    pub fn is_over(self) -> bool {
        match self {
            Self::Waiting | Self::Running => false,
            Self::Done | Self::Failed | Self::Cancelled => true,
        }
    }
}

/// The verdict of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// All nodes hold the same rows.
    Equal,
    /// Rows differed and were repaired.
    Repaired,
    /// Rows differ.
    Different,
    /// Nothing differs, but not everything could be compared.
    Incomplete,
}

/// A comparison.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct JobBody {
    /// Its ID.
    pub id: String,
    /// The node that coordinates it.
    pub node: u16,
    /// The table, if one was named.
    pub table: Option<String>,
    /// The source node of the repair, if any.
    pub repair_from: Option<u16>,
    /// Its state.
    pub state: JobState,
    /// Its verdict; null until it has finished.
    pub verdict: Option<Verdict>,
    /// Why it could not be finished.
    pub error: Option<String>,
    /// When it was requested, RFC 3339 in UTC.
    pub started_at: String,
    /// When it ended.
    pub finished_at: Option<String>,
    /// Its progress.
    pub progress: ProgressBody,
    /// The nodes that were compared.
    pub nodes: Vec<u16>,
    /// The members that were not compared, or only in part.
    pub unreachable: Vec<UnreachableBody>,
    /// The tables that were compared so far.
    pub tables: Vec<TableBody>,
}

/// The progress of a comparison.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ProgressBody {
    /// How many tables there are to compare; 0 until that is known.
    pub tables: usize,
    /// How many of them are compared.
    pub tables_done: usize,
    /// The table that is being compared.
    pub table: Option<String>,
    /// The number of compared rows in all tables.
    pub rows: u64,
    /// The number of differing rows in all tables.
    pub different: u64,
}

/// A member that did not take part.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct UnreachableBody {
    /// Its ID.
    pub node: u16,
    /// The reason.
    pub reason: String,
}

/// The result for one table.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct TableBody {
    /// Its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// Whether it has no primary key: then it is compared as a whole.
    pub keyless: bool,
    /// Rows compared.
    pub rows: u64,
    /// Ranges whose hashes were compared.
    pub ranges: u64,
    /// Rows that differ (of a table without primary key: 1 if the table does).
    pub different: u64,
    /// Rows that still differ: all of `different`, unless they were repaired.
    pub left: u64,
    /// Rows that changed at every check. They are being written and do not count as differences.
    pub in_flight: u64,
    /// Rows that are undecided, because a node is not applying the other nodes' commits.
    pub undecided: u64,
    /// Why they are undecided.
    pub undecided_reason: Option<String>,
    /// The number of repaired rows, counted once for each node.
    pub repaired: u64,
    /// Per node, the numbers of rows that differ from those of most nodes.
    pub faults: BTreeMap<u16, FaultsBody>,
    /// The first of the rows that differ.
    pub differences: Vec<DifferenceBody>,
    /// How the table itself differs between the nodes; its rows are not compared then.
    pub schema_difference: Option<String>,
    /// Why it could not be compared.
    pub error: Option<String>,
}

/// How many rows are wrong on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct FaultsBody {
    /// Rows that are missing here, and that most nodes have.
    pub missing: u64,
    /// Rows that most nodes do not have.
    pub extra: u64,
    /// Rows that have other values on most nodes.
    pub different: u64,
}

/// A row that differs.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DifferenceBody {
    /// Its primary key; empty for a table without one.
    pub key: Vec<String>,
    /// How it differs on each node.
    #[schema(value_type = BTreeMap<u16, String>)]
    pub faults: BTreeMap<NodeId, Fault>,
    /// The hash of its values on each node; null where the row is missing.
    #[schema(value_type = BTreeMap<u16, Option<String>>)]
    pub hashes: BTreeMap<NodeId, Option<String>>,
    /// Why its repair failed, if it did.
    pub not_repaired: Option<String>,
}

/// The state of background verification.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct BackgroundBody {
    /// The seconds since the end of the last pass that included all members; null before the first.
    pub last_pass_age_s: Option<u64>,
    /// The tables that this pass could not compare.
    pub skipped_tables: Vec<String>,
    /// The table at which the current pass continues.
    pub table: Option<String>,
    /// The table and the time of the latest difference, even if it has been repaired.
    pub last_difference: Option<String>,
}

/// The comparisons of a node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct JobsBody {
    /// The responding node.
    pub node: u16,
    /// The newest last.
    pub jobs: Vec<JobBody>,
}

impl TableBody {
    /// Whether the table was compared, and no difference remains.
    pub(super) fn is_equal(&self) -> bool {
        self.left == 0
            && self.undecided == 0
            && self.error.is_none()
            && self.schema_difference.is_none()
    }
}

impl JobBody {
    /// A comparison that has not started.
    pub(super) fn waiting(
        id: Uuid,
        node: u16,
        table: Option<String>,
        repair_from: Option<u16>,
    ) -> Self {
        Self {
            id: id.to_string(),
            node,
            table,
            repair_from,
            state: JobState::Waiting,
            verdict: None,
            error: None,
            started_at: rfc3339(SystemTime::now()),
            finished_at: None,
            progress: ProgressBody::default(),
            nodes: Vec::new(),
            unreachable: Vec::new(),
            tables: Vec::new(),
        }
    }
}

/// The routes of comparisons.
pub fn routes(comparisons: Arc<Comparisons>) -> Router {
    Router::new()
        .route("/replication/verify", post(start).get(jobs))
        .route("/replication/verify/{id}", get(job).delete(cancel))
        .with_state(comparisons)
}

/// Starts a comparison of the nodes, which this node coordinates.
#[utoipa::path(post, path = "/replication/verify", tag = "replication", request_body = VerifyBody, responses(
    (status = 202, description = "The comparison has started; poll its `id` for progress", body = JobBody),
    (status = 400, description = "`repair_from` is not a member", body = ErrorBody),
    (status = 409, description = "Another comparison is in progress", body = ErrorBody)))]
async fn start(
    State(comparisons): State<Arc<Comparisons>>,
    Json(asked): Json<VerifyBody>,
) -> Response {
    let here = comparisons.node.identity.node.get();
    if let Some(from) = asked.repair_from {
        let members = comparisons.node.other_members();
        if from != here && !members.keys().any(|node| node.get() == from) {
            let message = format!("cannot repair from node {from}: the node is not a member");
            return ErrorBody::new("bad_request", message).with(StatusCode::BAD_REQUEST);
        }
    }
    let id = Uuid::new_v4();
    let body = JobBody::waiting(id, here, asked.table, asked.repair_from);
    match comparisons.start(body, id, comparisons.node.config.verify.jobs_max) {
        Ok(job) => (StatusCode::ACCEPTED, Json(job.body())).into_response(),
        Err(other) => {
            let message =
                format!("comparison {other} is still in progress; wait for it, or cancel it");
            ErrorBody::new("conflict", message).with(StatusCode::CONFLICT)
        }
    }
}

/// The last comparisons that this node coordinated.
#[utoipa::path(get, path = "/replication/verify", tag = "replication", responses(
    (status = 200, description = "The newest last; the list is lost when the agent stops", body = JobsBody)))]
async fn jobs(State(comparisons): State<Arc<Comparisons>>) -> Json<JobsBody> {
    let jobs = comparisons.jobs.lock().iter().map(|job| job.body()).collect();
    Json(JobsBody { node: comparisons.node.identity.node.get(), jobs })
}

/// The progress and the results of a comparison.
#[utoipa::path(get, path = "/replication/verify/{id}", tag = "replication",
    params(("id" = String, Path, description = "The comparison ID")), responses(
    (status = 200, description = "The progress and results so far", body = JobBody),
    (status = 404, description = "The comparison does not exist on this node", body = ErrorBody)))]
async fn job(State(comparisons): State<Arc<Comparisons>>, Path(id): Path<String>) -> Response {
    match find(&comparisons, &id) {
        Ok(job) => Json(job.body()).into_response(),
        Err(error) => error.with(StatusCode::NOT_FOUND),
    }
}

/// Cancels a comparison. Completed repairs remain.
#[utoipa::path(delete, path = "/replication/verify/{id}", tag = "replication",
    params(("id" = String, Path, description = "The comparison ID")), responses(
    (status = 200, description = "The progress and results so far", body = JobBody),
    (status = 404, description = "The comparison does not exist on this node", body = ErrorBody)))]
async fn cancel(State(comparisons): State<Arc<Comparisons>>, Path(id): Path<String>) -> Response {
    match find(&comparisons, &id) {
        Ok(job) => {
            job.cancelled.cancel();
            Json(job.body()).into_response()
        }
        Err(error) => error.with(StatusCode::NOT_FOUND),
    }
}

fn find(comparisons: &Comparisons, id: &str) -> Result<Arc<super::Job>, ErrorBody> {
    let job = id.parse().ok().and_then(|id| comparisons.find(id));
    job.ok_or_else(|| {
        let node = comparisons.node.identity.node;
        let message = format!(
            "comparison {id} does not exist on node {node}: another node coordinates it, or the agent was restarted"
        );
        ErrorBody::new("not_found", message)
    })
}

#[derive(OpenApi)]
#[openapi(paths(start, jobs, job, cancel))]
struct Document;

/// The description of the routes.
pub fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}
