//! Requests to the JSON API of a cluster's agents.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use reqwest::Method;
use serde_json::Value;
use synapsedb_cluster::component::Port;

use super::http::{Request, RequestError};
use crate::layout::{Cluster, Node};

/// The default request timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a request that another agent can serve instead.
const BRIEF: Duration = Duration::from_secs(2);

/// The timeout of a request that waits for transactions.
pub const LONG: Duration = Duration::from_secs(60);

/// The error of a command that reached none of the agents.
pub const NO_AGENT_RESPONDS: &str =
    "no agent responds. Check with `synapsedb status` that the cluster is running";

/// Gets a route of a node.
pub fn get(node: &Node, path: &str, query: &[(&str, String)]) -> Result<Value> {
    parse(node, request(Method::GET, node, path).query(query).send(TIMEOUT))
}

/// Gets a route of a node, with the given timeout.
pub fn get_within(node: &Node, path: &str, timeout: Duration) -> Result<Value> {
    parse(node, request(Method::GET, node, path).send(timeout))
}

/// Posts JSON to a route of a node.
pub fn post(node: &Node, path: &str, body: &Value) -> Result<Value> {
    post_within(node, path, body, TIMEOUT)
}

/// [`post`] with the given timeout.
pub fn post_within(node: &Node, path: &str, body: &Value, timeout: Duration) -> Result<Value> {
    parse(node, request(Method::POST, node, path).json(body).send(timeout))
}

/// Posts to a route whose work continues after the agent's request timeout, and repeats that until the work ends.
pub fn post_until_done(node: &Node, path: &str, body: &Value) -> Result<Value> {
    let is_timeout = |text: &str| {
        serde_json::from_str::<Value>(text).is_ok_and(|body| body["code"] == "timeout")
    };
    loop {
        match request(Method::POST, node, path).json(body).send(LONG) {
            Ok((503, text)) if is_timeout(&text) => {}
            response => return parse(node, response),
        }
    }
}

/// Posts to the first node that has a Raft leader. A node without one might be the reason for the command.
pub fn post_to_any<'c>(cluster: &'c Cluster, path: &str, body: &Value) -> Result<Value> {
    let probe = |node: &'c Node| {
        let status = parse(node, request(Method::GET, node, "/raft/status").send(BRIEF));
        Some((node, status.ok()?["leader"].is_u64()))
    };
    let best = cluster.nodes.iter().filter_map(probe).min_by_key(|(_, has_leader)| !has_leader);
    let (node, _) = best.context(NO_AGENT_RESPONDS)?;
    post_within(node, path, body, LONG)
}

/// Deletes a route of a node.
pub fn delete(node: &Node, path: &str) -> Result<Value> {
    parse(node, request(Method::DELETE, node, path).send(TIMEOUT))
}

/// Gets a route of the first node that responds, starting with a ready node: an agent whose server is down responds,
/// but cannot take a backup or compare tables.
pub fn get_first<'c>(cluster: &'c Cluster, path: &str) -> Result<(&'c Node, Value)> {
    let mut failed = anyhow!("the cluster has no nodes");
    let is_ready =
        |node: &Node| matches!(request(Method::GET, node, "/ready").send(BRIEF), Ok((200, _)));
    let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
    nodes.rotate_left(cluster.nodes.iter().position(is_ready).unwrap_or(0));
    let mut has_response = false;
    for node in nodes {
        let response = request(Method::GET, node, path).send(TIMEOUT);
        has_response |= response.is_ok();
        match parse(node, response) {
            Ok(body) => return Ok((node, body)),
            Err(error) => failed = error,
        }
    }
    Err(if has_response { failed } else { failed.context(NO_AGENT_RESPONDS) })
}

/// Gets a route of all nodes, or of one, concurrently.
pub fn get_all<'c>(
    cluster: &'c Cluster,
    node: Option<u16>,
    path: &str,
    query: &[(&str, String)],
) -> Result<Vec<(&'c Node, Result<Value>)>> {
    let nodes: Vec<_> = match node {
        Some(number) => vec![cluster.node(number)?],
        None => cluster.nodes.iter().collect(),
    };
    Ok(std::thread::scope(|scope| {
        let asked: Vec<_> = nodes
            .into_iter()
            .map(|node| (node, scope.spawn(move || get(node, path, query))))
            .collect();
        let panicked = || Err(anyhow!("the request thread panicked"));
        asked
            .into_iter()
            .map(|(node, thread)| (node, thread.join().unwrap_or_else(|_| panicked())))
            .collect()
    }))
}

fn request<'a>(method: Method, node: &'a Node, path: &str) -> Request<'a> {
    let port = match Port::of_path(path) {
        Some(Port::Backup) => node.ports.backup,
        Some(Port::Deadlock) => node.ports.deadlock,
        _ => node.ports.raft,
    };
    Request::new(method, node, port, path)
}

/// Parses a JSON response. An error status becomes an error with the agent's message.
fn parse(node: &Node, response: Result<(u16, String), RequestError>) -> Result<Value> {
    let id = node.id;
    let (status, text) =
        response.map_err(|error| anyhow!("the agent of node {id} does not respond: {error}"))?;
    let body: Value = serde_json::from_str(&text)
        .with_context(|| format!("the agent of node {id} returned invalid JSON: {text}"))?;
    if !(200..300).contains(&status) {
        let message = body.get("message").and_then(Value::as_str).unwrap_or(&text);
        bail!("node {id}: {message}");
    }
    Ok(body)
}
