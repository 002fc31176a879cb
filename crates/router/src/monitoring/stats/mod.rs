//! `GET /stats` and `/stats;csv`: the endpoints and their nodes in the format of HAProxy's statistics.
//!
//! The agents of one host share the port. The responding agent reports the sum over all reachable agents, so that
//! counters do not jump between requests.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use axum::routing::get;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::peers;
use synapsedb_core::ids::NodeId;
use utoipa::OpenApi;

use super::{Handle, Overview};
use crate::config::Endpoint;
use crate::route::choose::{self, ExclusionReason};
use crate::servers::session_entry::Activity;
use crate::servers::traffic::FlowCounts;
use line::Line;
use wire_report::WireReport;

mod line;
mod page;
mod wire_report;

/// The service through which an agent reports its counters to its peers.
const SERVICE: &str = "router.stats";
/// The timeout for another agent's response.
const PATIENCE: Duration = Duration::from_millis(500);

/// The counters of one agent, or the sum over several.
#[derive(Clone, Debug, Default)]
struct Report {
    /// The agents whose counters are in it.
    agents: Vec<u16>,
    /// The read endpoint, the write endpoint, and the split endpoint if there is one.
    endpoints: Vec<Counts>,
    /// For each endpoint, by node.
    flows: Vec<BTreeMap<u16, FlowCounts>>,
    /// Failed attempts to reach a node's server, by node.
    connect_failures: BTreeMap<u16, u64>,
}

/// The counters of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Counts {
    clients: u64,
    /// The peak number of concurrent clients, sampled once per second.
    clients_max: u64,
    /// The client limit for all endpoints together.
    limit: u64,
    opened: u64,
    waiting: u64,
    denied: u64,
    malformed: u64,
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.clients += other.clients;
        self.clients_max += other.clients_max;
        self.limit += other.limit;
        self.opened += other.opened;
        self.waiting += other.waiting;
        self.denied += other.denied;
        self.malformed += other.malformed;
    }
}

impl Report {
    async fn of(overview: &Overview) -> Self {
        let snapshots = overview.look().await;
        let mut report = Self { agents: vec![overview.cluster.own.get()], ..Self::default() };
        report.flows.resize_with(overview.config().endpoints().count(), BTreeMap::new);
        for endpoint in overview.config().endpoints() {
            let sessions = || {
                let all = snapshots.iter().flat_map(|snapshot| &snapshot.sessions);
                all.filter(|session| session.client.endpoint == endpoint)
            };
            let waiting = sessions().filter(|session| session.activity == Activity::Waiting);
            let waiting = waiting.count() as u64;
            let clients = sessions().count() as u64;
            let (opened, denied, malformed) = overview.metrics.arrivals(endpoint);
            report.endpoints.push(Counts {
                clients,
                clients_max: overview.note_most(endpoint, clients),
                limit: overview.clients_max() as u64,
                opened,
                waiting,
                denied,
                malformed,
            });
        }
        for flow in snapshots.iter().flat_map(|snapshot| &snapshot.flows) {
            let flows = &mut report.flows[flow.endpoint as usize];
            flows.entry(flow.node.get()).or_default().add(&flow.counts);
        }
        for node in overview.cluster.state.borrow().members.keys() {
            let failures = overview.metrics.connect_failures(node.get());
            report.connect_failures.insert(node.get(), failures);
        }
        report
    }

    /// The sum over this agent and all others that respond.
    async fn of_all(overview: &Overview) -> Self {
        let mut report = Self::of(overview).await;
        let Some(peers) = &overview.cluster.peers else { return report };
        let calls = peers.others().into_iter().map(|node| async move {
            let answer = peers.call_within(node, SERVICE, Bytes::new(), PATIENCE).await;
            let answer = answer.map_err(|error| error.to_string());
            answer.and_then(|body| {
                let told = serde_json::from_slice::<WireReport>(&body);
                told.map(Self::from).map_err(|error| error.to_string())
            })
        });
        for answer in futures_util::future::join_all(calls).await {
            match answer {
                Ok(other) => report.add(other),
                Err(error) => tracing::debug!("could not get the statistics of an agent: {error}"),
            }
        }
        report.agents.sort_unstable();
        report
    }

    fn add(&mut self, other: Self) {
        self.agents.extend(other.agents);
        // Endpoints that this agent does not have are omitted.
        for (counts, more) in self.endpoints.iter_mut().zip(&other.endpoints) {
            counts.add(more);
        }
        for (flows, more) in self.flows.iter_mut().zip(&other.flows) {
            for (node, counts) in more {
                flows.entry(*node).or_default().add(counts);
            }
        }
        for (node, failures) in other.connect_failures {
            *self.connect_failures.entry(node).or_default() += failures;
        }
    }
}

/// The status of a node at one endpoint, as the responding agent sees it.
struct NodeStatus {
    node: NodeId,
    address: String,
    unfit: Option<ExclusionReason>,
    /// The node is excluded from reads because of this replication lag, in milliseconds.
    behind_ms: Option<u64>,
    /// The node would serve only if the others could not: at the write endpoint, every node but the primary.
    backup: bool,
}

fn seen(overview: &Overview, endpoint: Endpoint) -> Vec<NodeStatus> {
    let state = Arc::clone(&overview.cluster.state.borrow());
    let view = Arc::clone(&overview.cluster.view.borrow());
    let readers = choose::choose(Endpoint::Read, &state, &view, overview.cluster.own);
    let behind = match (endpoint, readers) {
        (Endpoint::Read | Endpoint::Split, Ok(targets)) => {
            choose::behind(&targets, &view, overview.config().read_lag_max_ms)
        }
        (_, Err(_)) | (Endpoint::Write, _) => Vec::new(),
    };
    let of = |(&node, member): (&NodeId, &synapsedb_core::state::Member)| NodeStatus {
        node,
        address: member.addresses.postgres.clone(),
        unfit: choose::unfit(node, &state, &view, overview.cluster.own),
        behind_ms: behind.iter().find(|(one, _)| *one == node).map(|(_, ms)| *ms),
        backup: endpoint == Endpoint::Write && state.primary != Some(node),
    };
    state.members.iter().map(of).collect()
}

/// Serves this agent's counters to its peers.
pub(crate) fn serve(overview: &Arc<Overview>, peers: &peers::Handle) {
    let overview = Arc::downgrade(overview);
    peers.serve(SERVICE, move |_, _| {
        let overview = Weak::clone(&overview);
        Box::pin(async move {
            let overview = overview.upgrade().ok_or("the agent is stopping")?;
            let told = WireReport::from(Report::of(&overview).await);
            serde_json::to_vec(&told).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

/// The routes of the statistics port.
pub fn routes(handle: Handle) -> Router {
    let csv = get(csv);
    Router::new()
        .route("/", get(|| async { Redirect::temporary("/stats") }))
        .route("/stats", get(html))
        .route("/stats;csv", csv.clone())
        .route("/stats;csv;norefresh", csv.clone())
        // The form that Telegraf and Datadog request.
        .route("/stats/;csv", csv.clone())
        .route("/stats/;csv;norefresh", csv.clone())
        .route("/;csv", csv.clone())
        .route("/;csv;norefresh", csv)
        .with_state(handle)
}

#[derive(OpenApi)]
#[openapi(paths(html, csv))]
struct Document;

/// The OpenAPI description of this file's routes.
pub fn document() -> utoipa::openapi::OpenApi {
    Document::openapi()
}

/// The endpoints and nodes as a page, for people.
#[utoipa::path(get, path = "/stats", tag = "router", responses(
    (status = 200, description = "The endpoints and the nodes behind them", body = String, content_type = "text/html")
))]
async fn html(State(handle): State<Handle>) -> Html<String> {
    let overview = &handle.overview;
    let report = Report::of_all(overview).await;
    Html(page::page(overview, &report, &lines(overview, &report)))
}

/// The endpoints and nodes in HAProxy's columns, for programs.
#[utoipa::path(get, path = "/stats;csv", tag = "router", responses(
    (status = 200, description = "A line for each endpoint and node", body = String, content_type = "text/plain")
))]
async fn csv(State(handle): State<Handle>) -> Response {
    let overview = &handle.overview;
    let report = Report::of_all(overview).await;
    let mut text = format!("# {},\n", line::COLUMNS.join(","));
    for line in lines(overview, &report) {
        let _ = writeln!(text, "{}", line.csv());
    }
    let kind = [(header::CONTENT_TYPE, "text/plain; charset=utf-8")];
    (kind, [(header::CACHE_CONTROL, "no-cache")], text).into_response()
}

/// FRONTEND, the nodes and BACKEND of each endpoint, in the order in which HAProxy shows them.
fn lines(overview: &Overview, report: &Report) -> Vec<Line> {
    let mut lines = Vec::new();
    for endpoint in overview.config().endpoints() {
        let place = endpoint as usize;
        let counts = &report.endpoints[place];
        let mut sum = FlowCounts::default();
        report.flows[place].values().for_each(|flow| sum.add(flow));
        lines.push(Line::frontend(endpoint, counts, &sum));
        let seen = seen(overview, endpoint);
        let mut failures = 0;
        for one in &seen {
            let flow = report.flows[place].get(&one.node.get()).copied().unwrap_or_default();
            let failed = report.connect_failures.get(&one.node.get()).copied().unwrap_or(0);
            failures += failed;
            lines.push(Line::server(endpoint, one, &flow, failed));
        }
        let pool = overview.config().pool_size;
        lines.push(Line::backend(endpoint, &seen, counts, &sum, failures, pool));
    }
    lines
}
