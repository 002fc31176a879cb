//! Queries whether an agent runs and whether its node is ready.

use std::time::Duration;

use anyhow::{Result, bail};
use reqwest::Method;
use serde_json::Value;
use synapsedb_cluster::component::LAG_WARNING;

use super::http::{Request, RequestError};
use crate::layout::Node;

/// The readiness check that names the obstacle to an automatic reseed. It explains why the earlier checks keep failing.
pub(crate) const RESEED_CHECK: &str = "reseed";
/// The timeout of a query.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a change, which needs a majority.
const POST_TIMEOUT: Duration = Duration::from_secs(12);

/// Whether a node's agent responds, regardless of its readiness.
pub fn runs(node: &Node) -> bool {
    matches!(get(node, node.ports.raft, "/health"), Ok((200, _)))
}

/// Whether a node is ready for clients, even if it lags.
pub fn serves(node: &Node) -> bool {
    matches!(get(node, node.ports.raft, "/ready"), Ok((200, _)))
}

/// Checks that a node is ready and has caught up with every running member; the error is what it waits for.
pub fn ready(node: &Node) -> Result<()> {
    match get(node, node.ports.raft, "/ready") {
        Ok((200, body)) => lag_warning(&body).map_or(Ok(()), |warning| bail!(warning)),
        Ok((_, body)) => bail!(reason(&body)),
        Err(_) => bail!("its agent is not responding yet"),
    }
}

/// The reason that an unready node reports: its first failed check, on which the later checks depend.
pub fn reason(body: &str) -> String {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let failed = json.get("checks").and_then(Value::as_array).and_then(|checks| {
        let failed = checks.iter().filter(|check| check.get("ready") == Some(&Value::Bool(false)));
        let check = failed.min_by_key(|check| check["name"] != RESEED_CHECK)?;
        let name = check.get("name")?.as_str()?;
        Some(format!("{name}: {}", check.get("reason")?.as_str()?))
    });
    let told = || json.get("message")?.as_str().map(str::to_owned);
    failed.or_else(told).unwrap_or_else(|| "it is not ready".to_owned())
}

/// The first warning about replication lag in a response from `/ready`.
pub fn lag_warning(body: &str) -> Option<String> {
    warnings(body).into_iter().find(|(name, _)| name == LAG_WARNING).map(|(_, text)| text)
}

/// The name and text of each warning in a response from `/ready`.
pub fn warnings(body: &str) -> Vec<(String, String)> {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let warnings = json.get("warnings").and_then(Value::as_array).into_iter().flatten();
    let field = |warning: &Value, name| warning[name].as_str().unwrap_or_default().to_owned();
    warnings.map(|warning| (field(warning, "name"), field(warning, "text"))).collect()
}

/// The warning for a node's `/status` if the failure of one node can lose acknowledged commits or stop all commits.
pub fn durability_warning(status: &Value) -> Option<String> {
    let replication = &status["components"]["replication"]["status"];
    let (node, durability) = (&replication["node"], &replication["durability"]);
    let peers = durability["members"].as_array()?.len();
    if durability["endpoint_class"] == "local" {
        (peers > 0).then(|| {
            "the write endpoint uses durability class local, so acknowledged commits can be missing after a \
             failover; run `synapsedb config set replication.durability.class quorum` and `synapsedb update run`"
                .to_owned()
        })
    } else if durability["state"] == "degraded" {
        Some(format!(
            "durability is degraded: node {node} acknowledges commits that too few other nodes have, and they are \
             lost if its disk fails; start the missing nodes"
        ))
    } else {
        let needs_both = peers == 1 && durability["members_needed"] == 2;
        (needs_both && durability["on_lost_quorum"] == "block").then(|| {
            "only two members acknowledge commits, so commits wait while either is down; add a node, or set \
             replication.durability.on_lost_quorum to degrade"
                .to_owned()
        })
    }
}

/// Posts JSON to a port of a node, and returns the status code and the body.
pub fn post(
    node: &Node,
    port: u16,
    path: &str,
    body: &Value,
) -> Result<(u16, String), RequestError> {
    Request::new(Method::POST, node, port, path).json(body).send(POST_TIMEOUT)
}

/// Gets a route from a port of a node, and returns the status code and the body.
pub fn get(node: &Node, port: u16, path: &str) -> Result<(u16, String), RequestError> {
    Request::new(Method::GET, node, port, path).send(TIMEOUT)
}
