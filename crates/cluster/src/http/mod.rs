//! The agent's HTTP API: five ports, one for each component that has routes, and the common routes on each of them.
//!
//! **Runs on:** every node. **Invariant:** every answer that is not a success is one JSON object `{code, message}`,
//! whoever refused the request; no request can take more than its limits or stop the agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use crate::component::{Component, Need, Port, Shown, StatusSource, Warnings};
use crate::identity::Identity;

mod access;
pub mod api;
mod guard;
mod listen;
mod openapi;
mod task;
#[cfg(test)]
mod tests;

use access::Access;
pub use access::Reads;
pub use api::ReadyCheck;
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
    /// The tokens, one a line, by which somebody on another machine may change something.
    pub token_file: PathBuf,
    /// Who may read: everybody, or only who has a token.
    pub reads: Reads,
    /// Connections at once on each port; more wait in the kernel.
    pub connections_max: usize,
    /// From a complete request head to the answer.
    pub request_timeout_ms: u64,
    /// How long a connection may take from one answer to the next, idle or sending its request.
    pub idle_timeout_ms: u64,
    /// The largest request body.
    pub body_bytes_max: usize,
    /// The largest request head: address and headers.
    pub header_bytes_max: usize,
    /// How long requests may go on when the agent stops.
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
            reads: Reads::Open,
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

/// Where the API is.
#[derive(Clone, Debug)]
pub struct Handle {
    addresses: BTreeMap<Port, SocketAddr>,
}

impl Handle {
    /// Where a port really is (another than configured if that was port 0).
    pub fn address(&self, port: Port) -> SocketAddr {
        // Every port is bound in `new`, so the fallback is never taken; it spares a panic.
        self.addresses.get(&port).copied().unwrap_or_else(|| Config::default().address(port))
    }
}

/// What the handlers share.
struct Served {
    identity: Identity,
    started: SystemTime,
    metrics: Vec<Registry>,
    needs: Vec<(&'static str, Need)>,
    warnings: Vec<(&'static str, Warnings)>,
    status: Vec<(&'static str, StatusSource)>,
    openapi: String,
    addresses: BTreeMap<Port, SocketAddr>,
}

/// Binds the five ports and shows there what the components show, and the process itself. In `development` whoever
/// reaches the ports may do everything.
///
/// # Errors
/// A port cannot be bound, mostly because another program has it; names the port's component, its address and what
/// to do. Must be called within a tokio runtime.
pub fn new(
    config: Config,
    identity: Identity,
    development: bool,
    shown: Shown,
) -> Result<Component<Handle>> {
    let mut listeners = Vec::new();
    let mut addresses = BTreeMap::new();
    for port in Port::ALL {
        let listener = listen::bind(port, config.address(port))?;
        let address =
            listener.local_addr().with_context(|| format!("http: port {port:?} has no address"))?;
        addresses.insert(port, address);
        listeners.push((port, listener));
    }
    let Shown { routes, mut metrics, needs, warnings, status } = shown;
    metrics.insert(0, crate::metrics::registry());
    let mut documents = Vec::new();
    let mut by_port: BTreeMap<Port, axum::Router> = BTreeMap::new();
    for (port, routes, document) in routes {
        documents.push((port, document));
        let others = by_port.remove(&port).unwrap_or_default();
        by_port.insert(port, others.merge(routes));
    }
    let served = Arc::new(Served {
        identity,
        started: SystemTime::now(),
        metrics,
        needs,
        warnings,
        status,
        openapi: openapi::document(documents, &addresses)
            .to_json()
            .context("http: the OpenAPI document cannot be written")?,
        addresses: addresses.clone(),
    });
    let access = Access { token_file: config.token_file.clone(), reads: config.reads, development };
    let serve = |(port, listener)| {
        let own = by_port.remove(&port).unwrap_or_default();
        let routes = api::common_routes(port, &served).merge(own);
        (listener, guard::around(access::around(routes, access.clone()), &config))
    };
    let servers = listeners.into_iter().map(serve).collect();
    let task = Task::new(config, servers);
    Ok(Component::new(Handle { addresses }).runs("http", |stop| task.run(stop)))
}
