//! Combines the clients of all routers with the backends of all servers, and delivers signals.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use serde::Serialize;
use serde::de::DeserializeOwned;
use synapsedb_cluster::http::api::rfc3339;
use synapsedb_core::ids::NodeId;
use synapsedb_router::ClientSession;

use super::agent::{Agent, BACKENDS, ROUTER, SIGNAL};
use super::session::{ClusterActivity, SessionActivity, SignalRequest};

/// How long each call waits for a node.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the sessions. The routers report before and after the servers, because connections move between clients.
pub(super) async fn list(agent: &Agent) -> ClusterActivity {
    let members = members(agent);
    let before = call(agent, &members, ROUTER, &(), agent.router_report().map(Ok)).await;
    let (running, started) = (before.keys().copied().collect(), Instant::now());
    let servers = call(agent, &running, BACKENDS, &(), agent.backends()).await;
    let elapsed = started.elapsed();
    let after = call(agent, &running, ROUTER, &(), agent.router_report().map(Ok)).await;

    let missing =
        members.iter().filter(|node| !servers.contains_key(node) || !after.contains_key(node));
    let unreachable = missing.map(|node| node.get()).collect();
    let mut backends = BTreeMap::new();
    for (node, sessions) in servers {
        for session in sessions {
            let key = (node, session.pid.unwrap_or(0));
            backends.insert(key, SessionActivity { node: Some(node.get()), ..session });
        }
    }
    let earlier: BTreeMap<_, _> = before
        .values()
        .flat_map(|report| &report.clients)
        .map(|client| (client.id, client))
        .collect();
    let mut sessions = Vec::new();
    for (router, report) in &after {
        for client in &report.clients {
            let has_held = earlier.get(&client.id).is_some_and(|earlier| {
                earlier.backend == client.backend
                    && earlier.checkout_age.map(|age| age + elapsed) <= client.checkout_age
            });
            let backend = client.backend.and_then(|key| backends.remove(&key));
            sessions.push(describe(*router, client, backend.filter(|_| has_held)));
        }
    }
    for pooled in before.values().chain(after.values()).flat_map(|report| &report.backends) {
        backends.remove(pooled);
    }
    sessions.extend(backends.into_values());
    sessions.sort_by_key(|session| session.id);
    ClusterActivity { sessions, unreachable }
}

/// Delivers a signal to a session. Returns whether the session existed.
pub(super) async fn signal(agent: &Agent, request: &SignalRequest) -> Result<bool> {
    let members = members(agent);
    let responses = call(agent, &members, SIGNAL, request, agent.signal(request)).await;
    if responses.values().any(|existed| *existed) {
        return Ok(true);
    }
    if let Some(node) = members.iter().find(|node| !responses.contains_key(node)) {
        bail!("node {node} does not respond, and no other node has session {}", request.id);
    }
    Ok(false)
}

fn members(agent: &Agent) -> BTreeSet<NodeId> {
    let state = agent.cluster.raft.state();
    state.present().map(|(node, _)| node).collect()
}

/// The responses of those `nodes` that respond in time. `local` produces the response of this node.
async fn call<A: DeserializeOwned>(
    agent: &Agent,
    nodes: &BTreeSet<NodeId>,
    service: &'static str,
    request: &impl Serialize,
    local: impl Future<Output = Result<A>>,
) -> BTreeMap<NodeId, A> {
    let here = agent.cluster.identity.node;
    let mut calls = Vec::new();
    for &node in nodes.iter().filter(|node| **node != here) {
        let call = agent.cluster.peers.call_json::<A>(node, service, request, TIMEOUT);
        calls.push(async move { Some((node, call.await.ok()?)) });
    }
    let (own, others) = join(tokio::time::timeout(TIMEOUT, local), join_all(calls)).await;
    let own = own.ok().and_then(Result::ok).map(|response| (here, response));
    others.into_iter().flatten().chain(own).collect()
}

fn describe(
    router: NodeId,
    client: &ClientSession,
    backend: Option<SessionActivity>,
) -> SessionActivity {
    let state = match client.backend {
        _ if client.is_waiting => "waiting",
        Some(_) => "active",
        None => "idle",
    };
    let backend = backend.unwrap_or_else(|| SessionActivity {
        node: client.backend.map(|(node, _)| node.get()),
        pid: client.backend.map(|(_, pid)| pid),
        application_name: client.application.clone(),
        state: Some(state.to_owned()),
        ..SessionActivity::default()
    });
    SessionActivity {
        id: client.id.into(),
        router: Some(router.get()),
        endpoint: client.endpoint.name().to_owned(),
        datname: client.database.clone(),
        usename: client.role.clone(),
        client_addr: client.address.map(|address| address.ip().to_canonical().to_string()),
        client_port: client.address.map(|address| address.port()),
        session_start: Some(rfc3339(client.connected_at)),
        ..backend
    }
}
