//! `GET /replication/status` and its JSON.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_publisher::durability::api::DurabilityBody;
use synapsedb_replica::this_node::activity::UnreplicatedObjects;
use synapsedb_replica::this_node::background_ddl::PendingStatement;
use synapsedb_verification::{quarantine, verify};
use utoipa::{OpenApi, ToSchema};

use super::{Handle, conflicts, lag};

/// What replication is doing on the node that answers.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusBody {
    /// The node that answers.
    pub node: u16,
    /// The life of its data.
    pub incarnation: u32,
    /// Whether the internal schema, the event triggers and the origins are in place.
    pub prepared: bool,
    /// The reading of the own WAL.
    pub publisher: PublisherBody,
    /// One per other member: the receiving and applying of its transactions.
    pub lanes: Vec<LaneBody>,
    /// What commits here wait for.
    pub durability: DurabilityBody,
    /// What this node lacks of acknowledged transactions, a phrase for each table. Empty if the node is complete.
    pub gaps: Vec<String>,
    /// The state of background verification.
    pub verification: verify::api::BackgroundBody,
    /// What is on this node only.
    pub not_replicated: NotReplicatedBody,
    /// The concurrent index builds and drops of other nodes that have not completed here. The first is running.
    pub pending_ddl: Vec<PendingDdlBody>,
    /// Per origin, the commit LSN up to which its transactions are visible here.
    pub applied: BTreeMap<String, String>,
    /// Per origin, the bytes of its transactions kept on this node's disk.
    pub spool_bytes: BTreeMap<String, u64>,
}

/// A statement of another node that runs in the background.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PendingDdlBody {
    /// The node on which the statement was issued.
    pub origin: i32,
    /// The command and the name of its index.
    #[schema(example = "CREATE INDEX CONCURRENTLY public.orders_customer")]
    pub statement: String,
}

impl From<&PendingStatement> for PendingDdlBody {
    fn from(pending: &PendingStatement) -> Self {
        Self { origin: pending.origin, statement: pending.summary.clone() }
    }
}

/// What is on this node only, since PostgreSQL shows it to no stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct NotReplicatedBody {
    /// Large objects; at most 1000 are counted.
    pub large_objects: u64,
    /// Unlogged tables: they are on all nodes, their rows are not.
    pub unlogged_tables: u64,
    /// Databases of the users beside the replicated one.
    pub databases: Vec<String>,
}

impl From<UnreplicatedObjects> for NotReplicatedBody {
    fn from(found: UnreplicatedObjects) -> Self {
        let UnreplicatedObjects { large_objects, unlogged_tables, databases } = found;
        Self { large_objects, unlogged_tables, databases }
    }
}

/// The reading of the own WAL.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct PublisherBody {
    /// Whether the WAL is being read.
    pub running: bool,
    /// Up to where it has been read.
    pub read_lsn: String,
    /// Up to where it is durable in the spool of this node.
    pub confirmed_lsn: String,
    /// Why it is not running.
    pub error: Option<String>,
}

/// One origin's way to this node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct LaneBody {
    /// The node where the transactions were committed.
    pub origin: u16,
    /// The node from which they are received now.
    pub source: Option<u16>,
    /// Why they are not received.
    pub fetch_error: Option<String>,
    /// `starting`, `flowing`, `waiting` (for a cause from another node), `clock_skew` or `blocked`.
    pub state: &'static str,
    /// What is waited for, or why it is blocked.
    pub detail: Option<String>,
    /// Always 0; kept for compatibility.
    pub workers: usize,
    /// 0, as `workers`.
    pub worker_transactions: u64,
    /// The commit LSN received last.
    pub received_lsn: String,
    /// The commit LSN applied last.
    pub applied_lsn: String,
    /// How far this node is behind the origin, in milliseconds: what the transaction applied last took from its commit
    /// until it was applied; the age of the newest probe row when none has come for twice
    /// `replication.probe_interval_ms`.
    pub lag_ms: Option<u64>,
    /// The age of the origin's newest probe row that arrived here: how far this node may be behind, in milliseconds.
    pub probe_age_ms: Option<u64>,
    /// Bytes of the origin's WAL that may hold transactions which are not applied here; null while the origin does not
    /// say how far it is.
    pub lag_bytes: Option<u64>,
    /// When the origin's transaction that was applied last committed there, RFC 3339 in UTC.
    #[schema(example = "2025-05-17T08:00:00.000Z")]
    pub applied_commit_time: Option<String>,
    /// How long ago the origin said last how far it is: the age of `lag_bytes`.
    pub heartbeat_age_ms: Option<u64>,
}

/// `GET /replication/status`: this node, and how far every node is behind every other.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ReplicationBody {
    /// The node that answers.
    #[serde(flatten)]
    pub own: StatusBody,
    /// One row per node: its lanes as it says itself, asked for this answer.
    pub matrix: Vec<MatrixRowBody>,
}

/// How far one node is behind the others.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MatrixRowBody {
    /// The node that receives.
    pub node: u16,
    /// Why it did not answer; null when it did.
    pub unreachable: Option<String>,
    /// One per origin; null when it did not answer: what it said earlier is not shown.
    pub lanes: Option<Vec<MatrixLaneBody>>,
}

/// How far a node is behind one origin.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MatrixLaneBody {
    /// The node where the transactions were committed.
    pub origin: u16,
    /// As in `lanes`.
    pub state: String,
    /// As in `lanes`.
    pub detail: Option<String>,
    /// As in `lanes`; null from an agent that is older than this figure.
    #[serde(default)]
    pub lag_ms: Option<u64>,
    /// As in `lanes`.
    pub probe_age_ms: Option<u64>,
    /// As in `lanes`.
    pub lag_bytes: Option<u64>,
    /// As in `lanes`.
    pub applied_commit_time: Option<String>,
    /// As in `lanes`.
    pub heartbeat_age_ms: Option<u64>,
}

impl From<LaneBody> for MatrixLaneBody {
    fn from(lane: LaneBody) -> Self {
        Self {
            origin: lane.origin,
            state: lane.state.to_owned(),
            detail: lane.detail.or(lane.fetch_error),
            lag_ms: lane.lag_ms,
            probe_age_ms: lane.probe_age_ms,
            lag_bytes: lane.lag_bytes,
            applied_commit_time: lane.applied_commit_time,
            heartbeat_age_ms: lane.heartbeat_age_ms,
        }
    }
}

/// The routes of this component.
pub fn routes(handle: Handle) -> Router {
    let parts = handle.parts.clone();
    let routes = Router::new().route("/replication/status", get(status)).with_state(handle);
    routes
        .merge(conflicts::api::routes(parts.recent.node.clone()))
        .merge(quarantine::api::routes(parts.comparisons.clone()))
        .merge(verify::api::routes(parts.comparisons.clone()))
}

/// The status of replication on this node.
#[utoipa::path(get, path = "/replication/status", tag = "replication",
    responses((status = 200, description = "The replication status of this node, and the replication lag \
        between all nodes", body = ReplicationBody)))]
async fn status(State(handle): State<Handle>) -> Json<ReplicationBody> {
    let matrix = lag::matrix(&handle.parts).await;
    Json(ReplicationBody { own: handle.status(), matrix })
}

#[derive(OpenApi)]
#[openapi(paths(status))]
struct Document;

/// The description of the routes.
pub fn document() -> utoipa::openapi::OpenApi {
    let mut document = Document::openapi();
    document.merge(conflicts::api::document());
    document.merge(quarantine::api::document());
    document.merge(verify::api::document());
    document
}
