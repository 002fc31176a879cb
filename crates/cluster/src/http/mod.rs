//! The agent's HTTP API: five ports, one per component with routes, each of which also serves the common routes.
//!
//! **Runs on:** every node. **Invariant:** every error response is one JSON object `{code, message}`, whichever layer
//! rejected the request. No request can exceed its limits or stop the agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use crate::component::{ApiSurface, Component, Port, ReadinessCheck, StatusSource, WarningSource};
use crate::identity::Identity;
use crate::tls;

mod access;
pub mod api;
mod auditing;
mod database;
mod encryption;
mod limits;
mod listen;
mod openapi;
mod redaction;
mod task;
#[cfg(test)]
mod tests;

use access::AccessPolicy;
pub use access::{Privileged, ReadAccess};
pub use api::ReadyCheck;
pub use auditing::Requester;
use task::Task;

/// The addresses and limits of the HTTP API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Where `/raft/*` is served.
    pub raft: SocketAddr,
    /// Where `/gossip/*` is served.
    pub gossip: SocketAddr,
    /// Where `/deadlock/*` is served.
    pub deadlock: SocketAddr,
    /// Where `/backup/*` is served.
    pub backup: SocketAddr,
    /// Where `/stats` is served, the router's statistics. The agents of one machine share the port.
    pub stats: SocketAddr,
    /// The file of tokens, one per line, that authorize changes from other hosts.
    pub token_file: PathBuf,
    /// Whether reading requires a token.
    pub reads: ReadAccess,
    /// The maximum number of concurrent connections per port. Further connections wait in the kernel's backlog.
    pub connections_max: usize,
    /// The time limit from a complete request head to the response.
    pub request_timeout_ms: u64,
    /// The time limit between two responses on a connection, whether it is idle or sending a request.
    pub idle_timeout_ms: u64,
    /// The largest request body.
    pub body_bytes_max: usize,
    /// The maximum size of a request head: the URI and headers.
    pub header_bytes_max: usize,
    /// How long running requests may continue at shutdown.
    pub drain_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            raft: loopback(8080),
            gossip: loopback(8081),
            deadlock: loopback(8082),
            backup: loopback(8083),
            stats: loopback(8404),
            token_file: PathBuf::new(),
            reads: ReadAccess::Open,
            connections_max: 128,
            request_timeout_ms: 10_000,
            idle_timeout_ms: 60_000,
            body_bytes_max: 1024 * 1024,
            header_bytes_max: 16 * 1024,
            drain_ms: 1_000,
        }
    }
}

impl Config {
    /// The address of a port.
    pub fn address(&self, port: Port) -> SocketAddr {
        match port {
            Port::Raft => self.raft,
            Port::Gossip => self.gossip,
            Port::Deadlock => self.deadlock,
            Port::Backup => self.backup,
            Port::Stats => self.stats,
        }
    }
}

/// The addresses of the API.
#[derive(Clone, Debug)]
pub struct Handle {
    addresses: BTreeMap<Port, SocketAddr>,
}

impl Handle {
    /// The bound address of a port, which differs from the configured address if that had port 0.
    pub fn address(&self, port: Port) -> SocketAddr {
        // Every port is bound in `new`, so the fallback is never used; it only avoids a panic.
        self.addresses.get(&port).copied().unwrap_or_else(|| Config::default().address(port))
    }
}

/// The state that the handlers of all ports share.
struct ApiState {
    identity: Identity,
    started: SystemTime,
    metrics: Vec<Registry>,
    readiness_checks: Vec<(&'static str, ReadinessCheck)>,
    warnings: Vec<(&'static str, WarningSource)>,
    status: Vec<(&'static str, StatusSource)>,
    openapi: String,
    addresses: BTreeMap<Port, SocketAddr>,
}

/// Binds the five ports, which serve the components' API surface and the process's own information. In `development`,
/// any client has full access. With `tls`, the ports also serve HTTPS.
///
/// # Errors
/// A port cannot be bound, usually because it is in use. The error contains the port's component, its address and a
/// hint. Must be called within a tokio runtime.
pub fn new(
    config: Config,
    identity: Identity,
    development: bool,
    tls: Option<tls::Handle>,
    surface: ApiSurface,
) -> Result<Component<Handle>> {
    let (listeners, addresses) = bind_all(&config)?;
    let ApiSurface {
        routes,
        mut metrics,
        readiness_checks,
        warnings,
        status,
        database_routes,
        gateway,
    } = surface;
    metrics.insert(0, crate::metrics::registry());
    let mut documents = Vec::new();
    let mut by_port: BTreeMap<Port, axum::Router> = BTreeMap::new();
    for (port, routes, document) in routes {
        documents.push((port, document));
        let others = by_port.remove(&port).unwrap_or_default();
        by_port.insert(port, others.merge(routes));
    }
    let tls_required = tls.as_ref().is_some_and(tls::Handle::is_required);
    let state = Arc::new(ApiState {
        identity,
        started: SystemTime::now(),
        metrics,
        readiness_checks,
        warnings,
        status,
        openapi: openapi::document(documents, tls::http_scheme(tls_required), &addresses)
            .to_json()
            .context("http: could not serialize the OpenAPI document")?,
        addresses: addresses.clone(),
    });
    let access = |port| AccessPolicy {
        has_console: port != Port::Stats,
        token_file: config.token_file.clone(),
        reads: config.reads,
        development,
        tls_required,
    };
    let complete = |port, own| {
        redaction::around(database::around(
            api::common_routes(port, &state).merge(own),
            database_routes.clone(),
        ))
    };
    let limiters = auditing::Limiters::default();
    let gateway = gateway.map(|gateway| {
        let all = by_port.values().cloned().fold(axum::Router::new(), axum::Router::merge);
        gateway(auditing::actions(limits::around(complete(Port::Raft, all), &config), &limiters))
    });
    let serve = |(port, listener)| {
        let mut routes = complete(port, by_port.remove(&port).unwrap_or_default());
        if let Some(gateway) = gateway.clone().filter(|_| port != Port::Stats) {
            routes = gateway.fallback_service(routes);
        }
        let routes = limits::around(access::around(routes, access(port)), &config);
        (listener, auditing::around(routes, access(port), &limiters))
    };
    let servers = listeners.into_iter().map(serve).collect();
    let task = Task { config, tls, servers };
    Ok(Component::new(Handle { addresses }).with_task("http", |stop| task.run(stop)))
}

type Listeners = Vec<(Port, tokio::net::TcpListener)>;

fn bind_all(config: &Config) -> Result<(Listeners, BTreeMap<Port, SocketAddr>)> {
    let mut listeners = Vec::new();
    let mut addresses = BTreeMap::new();
    for port in Port::ALL {
        let listener = listen::bind(port, config.address(port))?;
        let address = listener
            .local_addr()
            .with_context(|| format!("http: could not get the address of port {port:?}"))?;
        addresses.insert(port, address);
        listeners.push((port, listener));
    }
    Ok((listeners, addresses))
}
