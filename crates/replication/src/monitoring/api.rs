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

/// The replication status of the responding node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusBody {
    /// The responding node.
    pub node: u16,
    /// Its incarnation.
    pub incarnation: u32,
    /// Whether the internal schema, the event triggers and the origins are in place.
    pub prepared: bool,
    /// The status of the publisher, which decodes the local WAL.
    pub publisher: PublisherBody,
    /// The incoming replication stream of each other member.
    pub lanes: Vec<LaneBody>,
    /// The durability class and the state of the quorum.
    pub durability: DurabilityBody,
    /// What this node lacks of acknowledged transactions, a phrase for each table. Empty if the node is complete.
    pub gaps: Vec<String>,
    /// The state of background verification.
    pub verification: verify::api::BackgroundBody,
    /// The objects that exist only on this node.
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

/// The objects that exist only on this node, because logical decoding does not include them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct NotReplicatedBody {
    /// Large objects; at most 1000 are counted.
    pub large_objects: u64,
    /// Unlogged tables, whose definitions are replicated but whose rows are not.
    pub unlogged_tables: u64,
    /// User databases that are not replicated.
    pub databases: Vec<String>,
}

impl From<UnreplicatedObjects> for NotReplicatedBody {
    fn from(found: UnreplicatedObjects) -> Self {
        let UnreplicatedObjects { large_objects, unlogged_tables, databases } = found;
        Self { large_objects, unlogged_tables, databases }
    }
}

/// The status of the publisher, which decodes the local WAL.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct PublisherBody {
    /// Whether the WAL is being read.
    pub running: bool,
    /// The position up to which it has been read.
    pub read_lsn: String,
    /// The position up to which it is durable in the local spool.
    pub confirmed_lsn: String,
    /// Why it is not running.
    pub error: Option<String>,
}

/// The replication stream from one origin to this node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct LaneBody {
    /// The node where the transactions were committed.
    pub origin: u16,
    /// The node from which they are received now.
    pub source: Option<u16>,
    /// Why they are not received.
    pub fetch_error: Option<String>,
    /// `starting`, `flowing`, `waiting` (for a transaction of another node), `clock_skew` or `blocked`.
    pub state: &'static str,
    /// Why the stream is waiting or blocked.
    pub detail: Option<String>,
    /// Always 0; kept for compatibility.
    pub workers: usize,
    /// 0, as `workers`.
    pub worker_transactions: u64,
    /// The commit LSN received last.
    pub received_lsn: String,
    /// The commit LSN applied last.
    pub applied_lsn: String,
    /// The replication lag in milliseconds: the time from commit to apply of the last applied transaction, or the age
    /// of the newest probe row if none has arrived for twice `replication.probe_interval_ms`.
    pub lag_ms: Option<u64>,
    /// The age of the origin's newest probe row in milliseconds, which is an upper bound for the lag.
    pub probe_age_ms: Option<u64>,
    /// The bytes of the origin's WAL that may contain unapplied transactions; null while the origin's position is
    /// unknown.
    pub lag_bytes: Option<u64>,
    /// The commit time of the last applied transaction at its origin, RFC 3339 in UTC.
    #[schema(example = "2025-05-17T08:00:00.000Z")]
    pub applied_commit_time: Option<String>,
    /// The time since the origin last reported its position, which is the age of `lag_bytes`.
    pub heartbeat_age_ms: Option<u64>,
}

/// `GET /replication/status`: the status of this node, and the lag between every pair of nodes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ReplicationBody {
    /// The responding node.
    #[serde(flatten)]
    pub own: StatusBody,
    /// One row per node, queried for this response.
    pub matrix: Vec<MatrixRowBody>,
}

/// The replication lag of one node.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MatrixRowBody {
    /// The receiving node.
    pub node: u16,
    /// Why it did not respond; null if it did.
    pub unreachable: Option<String>,
    /// One per origin; null if the node did not respond, because earlier reports are not shown.
    pub lanes: Option<Vec<MatrixLaneBody>>,
}

/// The replication lag of a node for one origin.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MatrixLaneBody {
    /// The node where the transactions were committed.
    pub origin: u16,
    /// As in `lanes`.
    pub state: String,
    /// As in `lanes`.
    pub detail: Option<String>,
    /// As in `lanes`; null from an agent that predates this field.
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
