//! `GET /deadlock/graph` and `GET /deadlock/stats`. Every agent reports on the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::{ErrorBody, rfc3339};
use synapsedb_core::deadlock::{Vertex, Wait, WaitKind};
use synapsedb_core::ids::NodeId;
use utoipa::{IntoParams, OpenApi, ToSchema};

use crate::agent::Agent;
use crate::collect::{self, Collection};
use crate::dot::Dot;

const STATISTICS: &str = "deadlock.statistics";

/// How long a request waits for the other agents.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The wait-for graph of the cluster.
#[derive(Serialize, ToSchema)]
struct WaitGraphBody {
    /// Everything that waits or is waited for.
    vertices: Vec<WaitVertexBody>,
    /// The edges.
    waits: Vec<WaitBody>,
    /// The nodes whose waits are missing.
    unreachable: Vec<u16>,
}

/// Something that waits or is waited for.
#[derive(Serialize, ToSchema)]
struct WaitVertexBody {
    /// The position in `vertices`.
    id: usize,
    /// `session`, `global_transaction`, `vote`, `prepared_transaction` or `apply_worker`.
    kind: &'static str,
    /// A description for people.
    name: String,
    /// The node; for a global transaction, its origin.
    node: u16,
    /// The process ID of a session.
    pid: Option<u32>,
    /// The GID of a transaction or a vote.
    gid: Option<String>,
    /// The node whose transactions an apply worker applies.
    origin: Option<u16>,
    /// The role of a session. Null for a remote client without the API token.
    role: Option<String>,
    /// The current or last statement of a session. Null for a remote client without the API token.
    statement: Option<String>,
    /// Whether the vertex is part of a deadlock or waits for one, according to this single collection.
    deadlocked: bool,
}

/// A wait that ends when `needed` of the `blockers` have finished.
#[derive(Serialize, ToSchema)]
struct WaitBody {
    /// The vertex that waits.
    waiter: usize,
    /// `lock`, `votes`, `catch_up`, `stream`, `copy` or `peers`.
    kind: &'static str,
    /// What the vertex waits for, for people.
    description: String,
    /// The vertices that can end the wait.
    blockers: Vec<usize>,
    /// How many of them must finish.
    needed: usize,
    /// When a lock wait started.
    since: Option<String>,
    /// Whether another mechanism ends the wait, so that the detector ignores it.
    transient: bool,
}

/// The detector's activity, summed over the reachable agents since each of them started.
#[derive(Serialize, ToSchema)]
struct DeadlockStatsBody {
    /// The node that chooses victims, which is the Raft leader. Null without a majority.
    detector: Option<u16>,
    #[serde(flatten)]
    totals: DeadlockCounters,
    /// The nodes that are not included.
    unreachable: Vec<u16>,
}

/// The counters of the detector.
#[derive(Default, Serialize, Deserialize, ToSchema)]
struct DeadlockCounters {
    /// How often the wait-for graph was collected to search for deadlocks.
    collections: u64,
    /// How many transactions were aborted.
    victims: u64,
    /// When the last one was aborted.
    last_victim_at: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct GraphQuery {
    /// `json`, the default, or `dot` for Graphviz.
    #[param(value_type = Option<String>)]
    format: Option<Format>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    Json,
    Dot,
}

#[derive(OpenApi)]
#[openapi(paths(graph, stats))]
pub(crate) struct Document;

pub(crate) fn routes(agent: Arc<Agent>) -> Router {
    Router::new()
        .route("/deadlock/graph", get(graph))
        .route("/deadlock/stats", get(stats))
        .with_state(agent)
}

pub(crate) fn serve(agent: &Arc<Agent>) {
    let peers = &agent.cluster().peers;
    peers.serve_json(STATISTICS, agent, async |agent, _, (): ()| Ok(counters(&agent)));
}

/// The wait-for graph of all nodes, collected for this request.
#[utoipa::path(get, path = "/deadlock/graph", tag = "deadlock", params(GraphQuery), responses(
    (status = 200, content((WaitGraphBody = "application/json"), (String = "text/vnd.graphviz"))),
    (status = 400, description = "Unknown format", body = ErrorBody)
))]
async fn graph(
    State(agent): State<Arc<Agent>>,
    privileged: Privileged,
    Query(query): Query<GraphQuery>,
) -> Response {
    let body = graph_body(&collect::collect(&agent, TIMEOUT).await, privileged);
    match query.format {
        None | Some(Format::Json) => Json(body).into_response(),
        Some(Format::Dot) => {
            ([(header::CONTENT_TYPE, "text/vnd.graphviz; charset=utf-8")], dot(&body))
                .into_response()
        }
    }
}

/// How many global deadlocks were resolved.
#[utoipa::path(get, path = "/deadlock/stats", tag = "deadlock", responses((status = 200, body = DeadlockStatsBody)))]
async fn stats(State(agent): State<Arc<Agent>>) -> Json<DeadlockStatsBody> {
    let own = std::future::ready(Ok(counters(&agent)));
    let (nodes, unreachable) = agent.call_all(STATISTICS, &(), TIMEOUT, own).await;
    let mut totals = DeadlockCounters::default();
    for node in nodes.into_values() {
        totals.collections += node.collections;
        totals.victims += node.victims;
        // The times are in UTC and of equal length.
        totals.last_victim_at = totals.last_victim_at.max(node.last_victim_at);
    }
    let detector = agent.cluster().raft.leader().map(NodeId::get);
    Json(DeadlockStatsBody { detector, totals, unreachable: numbers(&unreachable) })
}

fn counters(agent: &Agent) -> DeadlockCounters {
    let statistics = &agent.statistics;
    DeadlockCounters {
        collections: statistics.collections.get(),
        victims: statistics.victims.get(),
        last_victim_at: statistics.last_victim.lock().map(rfc3339),
    }
}

fn graph_body(collection: &Collection, Privileged(is_privileged): Privileged) -> WaitGraphBody {
    let graph = &collection.graph;
    let ids: BTreeMap<_, _> = graph.vertices().into_iter().zip(0..).collect();
    let stuck = graph.stuck();
    let vertices = ids.iter().map(|(&vertex, &id)| {
        let (kind, pid, gid, origin) = match vertex {
            Vertex::Session { pid, .. } => ("session", Some(*pid), None, None),
            Vertex::Global(gid) => ("global_transaction", None, Some(gid.to_string()), None),
            Vertex::Vote { gid, .. } => ("vote", None, Some(gid.to_string()), None),
            Vertex::Prepared { gid, .. } => ("prepared_transaction", None, Some(gid.clone()), None),
            Vertex::Apply { origin, .. } => ("apply_worker", None, None, Some(origin.get())),
        };
        let backend = graph.sessions.get(vertex).filter(|_| is_privileged);
        WaitVertexBody {
            id,
            kind,
            name: vertex.to_string(),
            node: vertex.node().get(),
            pid,
            gid,
            origin,
            role: backend.map(|backend| backend.role.clone()),
            statement: backend.map(|backend| backend.statement.clone()),
            deadlocked: stuck.contains(vertex),
        }
    });
    WaitGraphBody {
        vertices: vertices.collect(),
        waits: graph.waits.iter().map(|wait| wait_body(wait, &ids)).collect(),
        unreachable: numbers(&collection.unreachable),
    }
}

fn wait_body(wait: &Wait, ids: &BTreeMap<&Vertex, usize>) -> WaitBody {
    let (kind, since) = match &wait.kind {
        WaitKind::Lock { since, .. } => ("lock", u64::try_from(since.unix_us()).ok()),
        WaitKind::Votes => ("votes", None),
        WaitKind::CatchUp => ("catch_up", None),
        WaitKind::Stream(_) => ("stream", None),
        WaitKind::Copy => ("copy", None),
        WaitKind::Peers(_) => ("peers", None),
    };
    WaitBody {
        waiter: ids[&wait.waiter],
        kind,
        description: wait.kind.to_string(),
        blockers: wait.blockers.iter().map(|blocker| ids[blocker]).collect(),
        needed: wait.needed,
        since: since.map(|us| rfc3339(std::time::UNIX_EPOCH + Duration::from_micros(us))),
        transient: wait.is_transient,
    }
}

fn dot(body: &WaitGraphBody) -> String {
    let mut dot = Dot::default();
    for vertex in &body.vertices {
        let label = match &vertex.statement {
            Some(statement) => format!("{}\n{statement}", vertex.name),
            None => vertex.name.clone(),
        };
        dot.vertex(vertex.id, &label, vertex.deadlocked);
    }
    for wait in &body.waits {
        for blocker in &wait.blockers {
            dot.edge(wait.waiter, *blocker, &wait.description, wait.needed < wait.blockers.len());
        }
    }
    dot.finish()
}

fn numbers(nodes: &[NodeId]) -> Vec<u16> {
    nodes.iter().map(|node| node.get()).collect()
}
