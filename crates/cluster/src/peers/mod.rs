//! The transport between agents: mutually authenticated TLS connections for calls and streams.
//!
//! **Runs on:** every node. **Invariant:** no other component reads any data from a peer before the peer has proved its
//! node identity with a certificate signed by the cluster CA.
//!
//! Calls to one peer share one connection and are distinguished by number, so a slow call does not delay others
//! ([`link`] connects and calls, [`serve`] responds). Each stream has a dedicated connection. Both begin with a
//! greeting ([`hello`]) that validates cluster, node and service.
//!
//! Calls from one data runtime to another share a second connection, which those runtimes drive. That saves four
//! wakeups of another thread per call.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{SocketAddr, TcpListener};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::Level;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::identity::Identity;
use crate::tls;

mod dial;
mod frame;
mod hello;
mod link;
pub mod messages;
mod metrics;
mod round_trip;
mod serve;
#[cfg(test)]
pub(crate) mod tests;

use serve::Task;

/// The addresses and limits of the connections between agents.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The listen address (`host:port`): TCP for connections, and UDP on the same port for gossip.
    pub listen: String,
    /// The timeout for a call, including connection setup.
    pub call_timeout_ms: u64,
    /// The timeout for establishing the TCP connection.
    pub connect_timeout_ms: u64,
    /// How long the TLS handshake and the greeting may take, together, on either side.
    pub handshake_timeout_ms: u64,
    /// The maximum size of a request or response.
    pub frame_bytes_max: usize,
    /// The maximum number of open incoming connections.
    pub connections_max: usize,
    /// The maximum number of concurrent handshakes of incoming connections.
    pub handshakes_max: usize,
    /// The maximum number of concurrent calls from one peer. Further calls are rejected with an error.
    pub calls_in_flight_max: usize,
    /// The reconnection delay after the first failure.
    pub backoff_min_ms: u64,
    /// The maximum delay between connection attempts.
    pub backoff_max_ms: u64,
    /// A connection on which calls time out is closed if it has received nothing for this long.
    pub silence_max_ms: u64,
    /// The idle time after which the kernel sends TCP keepalive probes.
    pub keepalive_ms: u64,
    /// How long sent bytes may stay unacknowledged before the kernel closes the connection.
    pub unacknowledged_max_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:7401".to_owned(),
            call_timeout_ms: 5_000,
            connect_timeout_ms: 1_000,
            handshake_timeout_ms: 3_000,
            frame_bytes_max: 16 * 1024 * 1024,
            connections_max: 256,
            handshakes_max: 32,
            calls_in_flight_max: 256,
            backoff_min_ms: 20,
            backoff_max_ms: 500,
            silence_max_ms: 2_000,
            keepalive_ms: 2_000,
            unacknowledged_max_ms: 10_000,
        }
    }
}

impl Config {
    fn connect_timeout(&self) -> Duration {
        Duration::from_millis(self.connect_timeout_ms)
    }

    fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.handshake_timeout_ms)
    }
}

/// The address of a member's agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The member.
    pub node: NodeId,
    /// `host:port`, TCP for calls and streams, UDP for gossip.
    pub address: String,
}

/// A dedicated connection to or from a peer.
pub struct PeerStream {
    /// The peer, as authenticated by its certificate.
    pub peer: NodeId,
    /// The incarnation that the peer reported.
    pub peer_incarnation: Incarnation,
    /// The byte stream.
    pub io: tokio_rustls::TlsStream<tokio::net::TcpStream>,
}

/// Why a call or stream to a peer failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node is not in the list of members, or is this node.
    #[error("node {node} is not another member of this cluster")]
    UnknownPeer {
        /// The requested node.
        node: NodeId,
    },
    /// No connection could be established.
    #[error("could not connect to node {node} at {address}: {reason}")]
    Unreachable {
        /// The requested node.
        node: NodeId,
        /// The node's address.
        address: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The connection was lost after the call was sent. The call may or may not have been executed.
    #[error(
        "lost the connection to node {node} during a call of {service}; the call may have been processed"
    )]
    Disconnected {
        /// The node that was called.
        node: NodeId,
        /// The service that was called.
        service: &'static str,
    },
    /// No response arrived in time. The call may or may not have been executed.
    #[error("node {node} did not respond to a call of {service} within {timeout_ms} ms")]
    Timeout {
        /// The node that was called.
        node: NodeId,
        /// The service that was called.
        service: &'static str,
        /// The limit that applied.
        timeout_ms: u64,
    },
    /// The peer responded with an error.
    #[error("node {node} returned an error for a call of {service}: {message}")]
    Remote {
        /// The node that was called.
        node: NodeId,
        /// The service that was called.
        service: &'static str,
        /// The peer's error message.
        message: String,
    },
    /// The call is longer than the limit; nothing was sent.
    #[error("a call of {bytes} bytes exceeds peers.frame_bytes_max = {max}; it was not sent")]
    TooLong {
        /// The length of the call.
        bytes: usize,
        /// The limit.
        max: usize,
    },
}

/// A boxed future.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + 'static>>;

/// A handler and the runtime on which it was registered. The handler runs on that runtime.
type Service<H> = (Arc<H>, tokio::runtime::Handle);
type CallHandler = Service<dyn Fn(NodeId, Bytes) -> BoxFuture<Result<Bytes, String>> + Send + Sync>;
type StreamHandler = Service<dyn Fn(PeerStream) -> BoxFuture<()> + Send + Sync>;

/// The protocol levels of the agents.
#[derive(Default)]
struct Levels {
    /// The level that the cluster has agreed on.
    agreed: Level,
    /// The level that each peer reported in its last greeting.
    greeted: BTreeMap<NodeId, Level>,
}

/// The state shared by the handle, the listener and the connections.
struct Shared {
    config: Config,
    identity: Identity,
    tls: tls::Handle,
    links: RwLock<BTreeMap<NodeId, Arc<link::Link>>>,
    calls: RwLock<BTreeMap<String, CallHandler>>,
    streams: RwLock<BTreeMap<String, StreamHandler>>,
    metrics: metrics::Metrics,
    levels: Mutex<Levels>,
    local_address: SocketAddr,
    /// Runs the main connections, whichever runtime makes the first call.
    main_runtime: tokio::runtime::Handle,
    data_runtime: OnceLock<tokio::runtime::Handle>,
    /// Ends every connection.
    closed: CancellationToken,
}

impl Shared {
    /// Breaks the reference cycle with the services' owners, whose files and sockets would otherwise stay open in an
    /// agent that continues as a relay.
    fn forget_services(&self) {
        self.closed.cancel();
        self.calls.write().clear();
        self.streams.write().clear();
    }

    fn call_handler(&self, service: &str) -> Option<CallHandler> {
        self.calls.read().get(service).cloned()
    }

    /// Whether both the caller and the handler of this service run on the data runtime.
    fn is_data_call(&self, service: &str) -> bool {
        self.data_runtime.get().is_some_and(|data| {
            tokio::runtime::Handle::current().id() == data.id()
                && self.calls.read().get(service).is_some_and(|(_, it)| it.id() == data.id())
        })
    }

    fn link(&self, node: NodeId) -> Option<Arc<link::Link>> {
        self.links.read().get(&node).cloned()
    }

    fn stream_handler(&self, service: &str) -> Option<StreamHandler> {
        self.streams.read().get(service).cloned()
    }
}

/// The interface for communicating with peers.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    database: DatabaseId,
    /// Ends the streams that this handle serves.
    withdrawn: CancellationToken,
}

/// Binds the listener and prepares a link to every other member of `addresses`. Links connect on first use, and no
/// connection is accepted before the task runs.
///
/// # Errors
/// The listen address cannot be bound, or this node is not among the members.
pub fn new(
    config: Config,
    identity: Identity,
    addresses: Vec<PeerAddress>,
    tls: &tls::Handle,
) -> Result<Component<Handle>> {
    ensure!(
        addresses.iter().any(|member| member.node == identity.node),
        "node {} is not in the list of members; add a [[member]] table for it",
        identity.node
    );
    let listener = TcpListener::bind(&config.listen).with_context(|| {
        format!(
            "could not listen for peers on {} (peers.listen); check whether the address is in use",
            config.listen
        )
    })?;
    listener.set_nonblocking(true)?;
    let local_address = listener.local_addr()?;
    let links = addresses
        .into_iter()
        .filter(|member| member.node != identity.node)
        .map(|member| (member.node, Arc::new(link::Link::new(member.node, member.address))))
        .collect();
    let links = RwLock::new(links);
    let mut registry = Registry::default();
    let shared = Arc::new(Shared {
        config,
        identity,
        tls: tls.clone(),
        links,
        calls: RwLock::default(),
        streams: RwLock::default(),
        levels: Mutex::default(),
        metrics: metrics::Metrics::new(&mut registry),
        local_address,
        main_runtime: tokio::runtime::Handle::try_current()?,
        data_runtime: OnceLock::new(),
        closed: CancellationToken::new(),
    });
    let task = Task::new(listener, Arc::clone(&shared));
    Ok(Component::new(Handle {
        shared,
        database: DatabaseId::MAIN,
        withdrawn: CancellationToken::new(),
    })
    .with_task("peers", |stop| task.run(stop))
    .with_metrics(registry))
}

impl Handle {
    /// A handle that serves and calls the services of an additional database.
    pub fn of_database(&self, database: DatabaseId) -> Self {
        Self { shared: self.shared.clone(), database, withdrawn: CancellationToken::new() }
    }

    /// Declares the current runtime to be the data runtime.
    pub fn set_data_runtime(&self) {
        self.shared.data_runtime.get_or_init(tokio::runtime::Handle::current);
    }

    /// Whether [`Handle::withdraw`] has been called.
    pub fn is_withdrawn(&self) -> bool {
        self.withdrawn.is_cancelled()
    }

    /// Removes the services of this handle's database, and ends their streams.
    pub fn withdraw(&self) {
        self.shared.calls.write().retain(|name, _| DatabaseId::split(name).1 != self.database);
        self.shared.streams.write().retain(|name, _| DatabaseId::split(name).1 != self.database);
        self.withdrawn.cancel();
    }

    /// As [`Handle::serve`], with request and response in JSON; the handler gets `owner`.
    pub fn serve_json<T, Q, A, F>(
        &self,
        service: &'static str,
        owner: &Arc<T>,
        handler: impl Fn(Arc<T>, NodeId, Q) -> F + Send + Sync + 'static,
    ) where
        T: Send + Sync + 'static,
        Q: serde::de::DeserializeOwned,
        A: serde::Serialize,
        F: Future<Output = Result<A, String>> + Send + 'static,
    {
        let owner = Arc::clone(owner);
        self.serve(service, move |from, body| {
            let asked =
                serde_json::from_slice(&body).map(|asked| handler(owner.clone(), from, asked));
            Box::pin(async move {
                let answer = asked.map_err(|error| error.to_string())?.await?;
                serde_json::to_vec(&answer).map(Bytes::from).map_err(|error| error.to_string())
            })
        });
    }

    /// As [`Handle::call_within`], with request and response in JSON.
    ///
    /// # Errors
    /// The call fails with a [`CallError`], or the response is invalid.
    pub async fn call_json<A: serde::de::DeserializeOwned>(
        &self,
        node: NodeId,
        service: &'static str,
        question: &(impl serde::Serialize + ?Sized),
        timeout: Duration,
    ) -> Result<A> {
        let body = serde_json::to_vec(question)?;
        let response = self.call_within(node, service, body.into(), timeout).await?;
        serde_json::from_slice(&response)
            .map_err(|error| anyhow!("invalid response from node {node}: {error}"))
    }

    /// A peer's protocol level, which is unknown until its greeting has been received.
    pub fn level_of(&self, node: NodeId) -> Option<Level> {
        self.shared.levels.lock().greeted.get(&node).copied()
    }

    /// Refuses agents with a lower protocol level from now on.
    pub fn require(&self, level: Level) {
        self.shared.levels.lock().agreed = level;
    }

    /// Serves calls of `service` with `handler`, replacing any earlier handler. The handler receives the calling node,
    /// and its error message is returned to the caller.
    pub fn serve(
        &self,
        service: &'static str,
        handler: impl Fn(NodeId, Bytes) -> BoxFuture<Result<Bytes, String>> + Send + Sync + 'static,
    ) {
        let mut calls = self.shared.calls.write();
        calls.insert(
            self.database.qualify(service),
            (Arc::new(handler), tokio::runtime::Handle::current()),
        );
    }

    /// Passes incoming streams for `service` to `handler`, whose future is dropped when the agent stops.
    pub fn serve_stream(
        &self,
        service: &'static str,
        handler: impl Fn(PeerStream) -> BoxFuture<()> + Send + Sync + 'static,
    ) {
        let withdrawn = self.withdrawn.clone();
        let handler = move |stream| -> BoxFuture<()> {
            let served = withdrawn.clone().run_until_cancelled_owned(handler(stream));
            Box::pin(async { served.await.unwrap_or(()) })
        };
        let mut streams = self.shared.streams.write();
        streams.insert(
            self.database.qualify(service),
            (Arc::new(handler), tokio::runtime::Handle::current()),
        );
    }

    /// Calls `service` on `node` and waits up to `peers.call_timeout_ms` for the response.
    ///
    /// # Errors
    /// [`CallError`]: all but `Disconnected`, `Timeout` and `Remote` mean that the call was not executed.
    pub async fn call(
        &self,
        node: NodeId,
        service: &'static str,
        body: Bytes,
    ) -> Result<Bytes, CallError> {
        let timeout = Duration::from_millis(self.shared.config.call_timeout_ms);
        self.call_within(node, service, body, timeout).await
    }

    /// [`Handle::call`] with another timeout. Every timeout is extended by twice the network delay to the peer.
    ///
    /// # Errors
    /// As [`Handle::call`].
    pub async fn call_within(
        &self,
        node: NodeId,
        service: &'static str,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let answer = match self.link(node) {
            Ok(link) => link.call(&self.shared, service, self.database, body, timeout).await,
            Err(error) => Err(error),
        };
        self.shared.metrics.called(service, answer.as_ref().err());
        answer
    }

    /// Opens a dedicated connection to `service` on `node`, subject to the connection timeouts.
    ///
    /// # Errors
    /// [`CallError::UnknownPeer`] and [`CallError::Unreachable`].
    pub async fn open(&self, node: NodeId, service: &'static str) -> Result<PeerStream, CallError> {
        let link = self.link(node)?;
        let hello = self.shared.hello(&self.database.qualify(service));
        dial::dial(&self.shared, node, link.address(), &hello).await.map_err(|error| {
            let reason = format!("{error:#}");
            CallError::Unreachable { node, address: link.address().to_owned(), reason }
        })
    }

    /// Replaces the set of peers, ignoring this node. Closes links to former members, and reconnects to changed
    /// addresses.
    pub fn set_members(&self, members: &BTreeMap<NodeId, String>) {
        let mut links = self.shared.links.write();
        links.retain(|node, link| {
            let kept = members.get(node).is_some_and(|address| address == link.address());
            if !kept {
                link.close();
            }
            kept
        });
        for (&node, address) in
            members.iter().filter(|(node, _)| **node != self.shared.identity.node)
        {
            links.entry(node).or_insert_with(|| Arc::new(link::Link::new(node, address.clone())));
        }
    }

    /// The part of the longest round trip to a member that the configured timeouts do not allow for. It is zero within
    /// a data center.
    pub fn network_delay(&self) -> Duration {
        self.shared
            .links
            .read()
            .values()
            .map(|link| link.round_trip.delay())
            .max()
            .unwrap_or_default()
    }

    /// Whether the round trip to `node` is longer than within a data center.
    pub fn is_distant(&self, node: NodeId) -> bool {
        self.link(node).is_ok_and(|link| !link.round_trip.delay().is_zero())
    }

    /// Whether `node` responds at its current address.
    pub async fn responds(&self, node: NodeId) -> bool {
        let timeout = self.shared.config.connect_timeout();
        let response = self.call_within(node, round_trip::SERVICE, Bytes::new(), timeout).await;
        matches!(response, Ok(_) | Err(CallError::Remote { .. }))
    }

    /// Whether an agent at `address` proves to be `node`.
    pub(crate) async fn responds_at(&self, node: NodeId, address: &str) -> bool {
        dial::dial(&self.shared, node, address, &self.shared.hello(hello::CALLS)).await.is_ok()
    }

    /// The other members, in order.
    pub fn others(&self) -> Vec<NodeId> {
        let links = self.shared.links.read();
        links.keys().copied().collect()
    }

    /// The address of a peer, if it is a member.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.link(node).ok().map(|link| link.address().to_owned())
    }

    /// The listen address, with the actual port if port 0 was configured.
    pub fn local_address(&self) -> SocketAddr {
        self.shared.local_address
    }

    /// Whether nothing, not even a late response, has been received from a peer since the time `called`. Calls may
    /// still reach the peer.
    pub fn is_silent_since(&self, node: NodeId, called: std::time::Instant) -> bool {
        self.link(node).is_ok_and(|link| link.is_silent_since(&self.shared, called.into()))
    }

    fn link(&self, node: NodeId) -> Result<Arc<link::Link>, CallError> {
        self.shared.link(node).ok_or(CallError::UnknownPeer { node })
    }
}
