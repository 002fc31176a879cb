//! The routes under `/shards`. Every agent serves the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::Shard;
use utoipa::{OpenApi, ToSchema};

use crate::agent::Agent;
use crate::balancer::{Balancer, Request, Summary};
use crate::{catalog, report, suggest};

/// The distributed tables and the owners of the shards.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ShardsBody {
    /// The key of each distributed table.
    pub tables: BTreeMap<String, String>,
    /// The active members.
    pub nodes: Vec<ShardOwnerBody>,
}

/// The shards of one node.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ShardOwnerBody {
    /// The node.
    pub node: u16,
    /// Whether it is the primary, which also owns the undistributed tables.
    pub primary: bool,
    /// The shards that it owns.
    pub shards: Vec<u16>,
    /// The shards of which it stores all rows.
    pub stored: Vec<u16>,
    /// The estimated number of rows in the shards that it owns; null while a table is locked.
    pub rows: Option<i64>,
    /// Its recent commits per second, including those of its agent; null if it does not respond.
    pub writes_per_second: Option<f64>,
}

/// A request to move shards.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveShardsBody {
    /// The shards, from 0 to 63.
    pub shards: Vec<u16>,
    /// Their next owner.
    pub to: u16,
}

/// The result of moving shards.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct MovedShardsBody {
    /// How many shards have a new owner.
    pub moved: usize,
    /// The longest time for which new transactions waited.
    pub pause_ms: u64,
}

/// Keys for tables.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct ShardKeysBody {
    /// The key of each table.
    pub tables: BTreeMap<String, String>,
    /// What would need two-phase commit, and the routines that would be affected. Ignored in a request.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// A submitted job.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct DistributionJobBody {
    /// Its identifier under `/jobs`.
    pub id: String,
}

type Shared = State<(Arc<Balancer>, synapsedb_jobs::Handle)>;

#[derive(OpenApi)]
#[openapi(paths(list_shards, move_shards, rebalance_shards, suggest_keys, distribute_tables))]
pub(crate) struct Document;

pub(crate) fn routes(balancer: Arc<Balancer>, jobs: synapsedb_jobs::Handle) -> Router {
    Router::new()
        .route("/shards", get(list_shards))
        .route("/shards/move", post(move_shards))
        .route("/shards/rebalance", post(rebalance_shards))
        .route("/shards/suggest", get(suggest_keys))
        .route("/shards/distribute", post(distribute_tables))
        .with_state((balancer, jobs))
}

/// The distributed tables, and each node's shards, rows and write rate.
#[utoipa::path(get, path = "/shards", tag = "shards", responses((status = 200, body = ShardsBody)))]
async fn list_shards(State((balancer, _)): Shared) -> Response {
    respond(describe(&balancer.agent).await)
}

/// Moves shards to a node.
#[utoipa::path(post, path = "/shards/move", tag = "shards", request_body = MoveShardsBody, responses(
    (status = 200, body = MovedShardsBody),
    (status = 400, description = "Invalid shard or node", body = ErrorBody),
    (status = 503, description = "The shards cannot move now", body = ErrorBody)
))]
async fn move_shards(State((balancer, _)): Shared, Json(body): Json<MoveShardsBody>) -> Response {
    let shards = body.shards.iter().map(|number| Shard::new(u8::try_from(*number).ok()?)).collect();
    let to = NodeId::new(body.to).filter(|node| balancer.agent.state().active(*node).is_some());
    let message = match (shards, to) {
        (Some(shards), Some(to)) => return submit(&balancer, Request::Move(shards, to)).await,
        (None, _) => "shards are numbered from 0 to 63. Nothing was changed".to_owned(),
        (_, None) => format!("the cluster has no active node {}. Nothing was changed", body.to),
    };
    ErrorBody::new("bad_request", message).with(StatusCode::BAD_REQUEST)
}

/// Spreads the shards evenly over the nodes that are in service.
#[utoipa::path(post, path = "/shards/rebalance", tag = "shards", responses(
    (status = 200, body = MovedShardsBody),
    (status = 503, description = "The shards cannot move now", body = ErrorBody)
))]
async fn rebalance_shards(State((balancer, _)): Shared) -> Response {
    submit(&balancer, Request::Rebalance).await
}

/// Suggests a key for the tables that should be distributed.
#[utoipa::path(get, path = "/shards/suggest", tag = "shards", responses((status = 200, body = ShardKeysBody)))]
async fn suggest_keys(State((balancer, _)): Shared) -> Response {
    respond(
        suggest::keys(&balancer.agent).await.map(|(tables, notes)| ShardKeysBody { tables, notes }),
    )
}

/// Submits a job that distributes tables, which must be named with their schemas.
#[utoipa::path(post, path = "/shards/distribute", tag = "shards", request_body = ShardKeysBody, responses(
    (status = 202, body = DistributionJobBody),
    (status = 503, description = "No majority", body = ErrorBody)
))]
async fn distribute_tables(
    State((balancer, jobs)): Shared,
    Json(body): Json<ShardKeysBody>,
) -> Response {
    let id = synapsedb_jobs::new_id();
    match jobs.submit(&id, suggest::job(&balancer.agent, &body.tables)).await {
        Ok(()) => (StatusCode::ACCEPTED, Json(DistributionJobBody { id })).into_response(),
        Err(error) => error.into_response(),
    }
}

async fn describe(agent: &Agent) -> anyhow::Result<ShardsBody> {
    let (client, state) = (agent.replication.shared_sql().await?, agent.state());
    let tables = client
        .query("select relation::text, key::text from synapsedb.distributed_tables", &[])
        .await?;
    let (reports, rows) = tokio::join!(report::of_members(agent), report::rows(agent));
    let (placements, members) = (catalog::placements(agent).await?, agent.members());
    let describe = |(node, incarnation): (NodeId, _)| {
        let shards: Vec<u16> =
            state.shards_of(node).iter().map(|shard| shard.get().into()).collect();
        let rows = rows
            .as_ref()
            .ok()
            .map(|rows| shards.iter().map(|shard| rows[usize::from(*shard)]).sum());
        let rows = if placements.0.is_empty() {
            rows
        } else {
            reports.get(&node).and_then(|report| report.rows)
        };
        let writes_per_second = reports.get(&node).map(|report| report.writes_per_second);
        ShardOwnerBody {
            node: node.get(),
            primary: state.primary == Some(node),
            shards,
            stored: placements
                .stored(node, incarnation)
                .iter()
                .map(|shard| shard.get().into())
                .collect(),
            rows,
            writes_per_second,
        }
    };
    Ok(ShardsBody {
        tables: tables.iter().map(|row| (row.get(0), row.get(1))).collect(),
        nodes: members.into_iter().map(describe).collect(),
    })
}

async fn submit(balancer: &Balancer, request: Request) -> Response {
    let body = |Summary { moved, longest_pause }| MovedShardsBody {
        moved,
        pause_ms: longest_pause.as_millis() as u64,
    };
    respond(balancer.submit(request).await.map(body))
}

fn respond(result: anyhow::Result<impl Serialize>) -> Response {
    match result {
        Ok(body) => Json(body).into_response(),
        Err(error) => {
            ErrorBody::new("failed", format!("{error:#}. Check `synapsedb status`, and try again"))
                .with(StatusCode::SERVICE_UNAVAILABLE)
        }
    }
}
