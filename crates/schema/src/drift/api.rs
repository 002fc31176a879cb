//! `GET /schema/diff`. Every agent reports on the whole cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde::Serialize;
use synapsedb_cluster::http::Privileged;
use synapsedb_cluster::http::api::ErrorBody;
use synapsedb_core::drift::{self, Definition, Difference};
use synapsedb_core::ids::NodeId;
use tokio::time::{Instant, sleep, timeout};
use utoipa::{OpenApi, ToSchema};

use super::agent::Agent;
use super::compare::{self, Outcome, Purpose};

/// For this long, a comparison is repeated if it is inconclusive or has omitted a running node.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Abandons the comparisons of requests that have timed out long ago, so that they cannot pile up.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of objects that are listed.
const OBJECTS_MAX: usize = 1_000;

/// The result of a comparison of the schemas.
#[derive(Serialize, ToSchema)]
struct SchemaDiffBody {
    /// `equal`, `different`, or `incomplete` if no difference was confirmed but not everything could be compared.
    verdict: &'static str,
    /// The compared nodes.
    nodes: Vec<u16>,
    /// The other active members, with the reason why they were not compared.
    skipped: BTreeMap<u16, String>,
    /// The number of differing objects.
    count: usize,
    /// The first 1,000 of them.
    differences: Vec<SchemaDifferenceBody>,
}

/// An object that is not the same on all nodes.
#[derive(Serialize, ToSchema)]
struct SchemaDifferenceBody {
    /// Its type and qualified name.
    object: String,
    /// The nodes that agree with each other, if they are more than half of the compared nodes.
    majority: Vec<u16>,
    /// The other nodes.
    deviating: Vec<u16>,
    /// The nodes that do not have the object.
    missing: Vec<u16>,
    /// The differing properties, with the value on each node that has the object; all properties if those nodes agree.
    /// Null after the first 100 objects, and for a remote client without the API token.
    properties: Option<BTreeMap<String, BTreeMap<u16, Option<String>>>>,
}

#[derive(OpenApi)]
#[openapi(paths(diff))]
pub(super) struct Document;

pub(super) fn routes(agent: Arc<Agent>) -> Router {
    Router::new().route("/schema/diff", get(diff)).with_state(agent)
}

/// Compares the schemas of all nodes for this request, and updates the nodes' warnings.
#[utoipa::path(get, path = "/schema/diff", tag = "schema", responses(
    (status = 200, body = SchemaDiffBody),
    (status = 503, description = "The comparison took too long", body = ErrorBody)
))]
async fn diff(State(agent): State<Arc<Agent>>, Privileged(is_privileged): Privileged) -> Response {
    let runtime = agent.runtime.clone();
    let compared = runtime.spawn(async move { timeout(REQUEST_TIMEOUT, conclusive(&agent)).await });
    let Ok(Ok(mut outcome)) = compared.await else {
        return ErrorBody::new(
            "timeout",
            "the comparison of the schemas did not finish; try again",
        )
        .with(StatusCode::SERVICE_UNAVAILABLE);
    };
    if !is_privileged {
        outcome.definitions.clear();
    }
    Json(body(&outcome)).into_response()
}

async fn conclusive(agent: &Agent) -> Outcome {
    let deadline = Instant::now() + RETRY_PERIOD;
    loop {
        let outcome = compare::compare(agent, Purpose::Request).await;
        let lacks_node = outcome.skipped.values().any(|skip| skip.is_brief);
        let is_final =
            outcome.differences.as_ref().is_some_and(|found| !found.is_empty() || !lacks_node);
        if is_final || Instant::now() >= deadline {
            return outcome;
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn body(outcome: &Outcome) -> SchemaDiffBody {
    let differences = outcome.differences.as_deref().unwrap_or_default();
    let is_complete = outcome.differences.is_some() && outcome.skipped.is_empty();
    let listed = differences.iter().take(OBJECTS_MAX);
    let skipped = outcome.skipped.iter().map(|(node, skip)| (node.get(), skip.reason.clone()));
    SchemaDiffBody {
        verdict: match (differences.is_empty(), is_complete) {
            (false, _) => "different",
            (true, true) => "equal",
            (true, false) => "incomplete",
        },
        nodes: numbers(outcome.nodes.iter().copied()),
        skipped: skipped.collect(),
        count: differences.len(),
        differences: listed.map(|difference| difference_body(difference, outcome)).collect(),
    }
}

fn difference_body(difference: &Difference, outcome: &Outcome) -> SchemaDifferenceBody {
    let missing = difference.hashes.iter().filter(|(_, hash)| hash.is_none());
    SchemaDifferenceBody {
        object: difference.object.clone(),
        majority: numbers(difference.majority()),
        deviating: numbers(difference.deviating()),
        missing: numbers(missing.map(|(node, _)| *node)),
        properties: outcome.definitions.get(&difference.object).map(properties),
    }
}

fn properties(
    definitions: &BTreeMap<NodeId, Definition>,
) -> BTreeMap<String, BTreeMap<u16, Option<String>>> {
    let differing = drift::differing_properties(definitions);
    let mut properties = BTreeMap::<String, BTreeMap<u16, Option<String>>>::new();
    for (node, definition) in definitions {
        let names: Vec<_> = match differing.is_empty() {
            true => definition.keys().collect(),
            false => differing.iter().collect(),
        };
        for name in names {
            let values = properties.entry(name.clone()).or_default();
            values.insert(node.get(), definition.get(name).cloned());
        }
    }
    properties
}

fn numbers(nodes: impl IntoIterator<Item = NodeId>) -> Vec<u16> {
    nodes.into_iter().map(NodeId::get).collect()
}
