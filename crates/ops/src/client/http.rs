//! The blocking HTTP client with which commands send requests to agents.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use reqwest::blocking::Client;
use reqwest::{Certificate, Method, Url};
use serde_json::Value;
use synapsedb_cluster::tls;

use crate::config::AgentConfig;
use crate::layout::Node;

/// The maximum size of a response. A part of an exported orphan can contain a row of 1 GiB, escaped as JSON.
const BODY_BYTES_MAX: u64 = 4 << 30;
/// How long a process uses the CA certificates before it reads them again.
const TRUST_AGE_MAX: Duration = Duration::from_secs(5);

/// How long an agent may take to resume the replication of a database.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// The routes that exist for each database.
const DATABASE_ROUTES: [&str; 5] =
    ["/shards", "/replication", "/schema", "/transactions", "/deadlock"];

/// A request to one HTTP port of an agent.
pub struct Request<'a> {
    node: &'a Node,
    method: Method,
    /// The URL without its scheme.
    target: String,
    query: &'a [(&'a str, String)],
    body: Option<&'a Value>,
}

/// The reason why a request got no complete response. An error status is a response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The timeout expired.
    #[error("timed out")]
    TimedOut,
    /// No connection was established.
    #[error("could not connect: {0}")]
    Connect(String),
    /// The agent does not support TLS, or its certificate is not valid.
    #[error("the TLS handshake failed: {0}")]
    Handshake(String),
    /// The response exceeds the size limit.
    #[error("the response is larger than {BODY_BYTES_MAX} bytes")]
    TooLarge,
    /// Any other failure.
    #[error("the request failed: {0}")]
    Failed(String),
}

/// The TLS requirements for requests to the agents of a cluster.
#[derive(Clone)]
pub struct Trust {
    /// Whether a local node sets `tls.required`. The API token is then never sent over plain HTTP.
    pub tls_required: bool,
    /// The contents of the CA files.
    roots: BTreeSet<Vec<u8>>,
}

#[derive(Clone)]
struct ClusterClient {
    client: Client,
    trust: Trust,
    read_at: Instant,
}

impl<'a> Request<'a> {
    /// A request without a query or a body.
    pub fn new(method: Method, node: &'a Node, port: u16, path: &str) -> Self {
        let target = format!("{}{path}", node.at(port));
        Self { node, method, target, query: &[], body: None }
    }

    /// Adds query parameters.
    pub fn query(self, query: &'a [(&'a str, String)]) -> Self {
        Self { query, ..self }
    }

    /// Adds a JSON body.
    pub fn json(self, body: &'a Value) -> Self {
        Self { body: Some(body), ..self }
    }

    /// Sends the request with the node's API token, and returns the status code and the body. `timeout` covers the
    /// whole exchange, from name resolution to the end of the body.
    pub fn send(self, timeout: Duration) -> Result<(u16, String), RequestError> {
        // Some callers run inside a Tokio runtime, where the blocking client panics.
        std::thread::scope(|scope| scope.spawn(|| self.execute(timeout)).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn execute(self, timeout: Duration) -> Result<(u16, String), RequestError> {
        let ClusterClient { client, trust, .. } = client(&self.node.cluster_dir)?;
        let started = Instant::now();
        match self.exchange(&client, "https", timeout) {
            // Agents of earlier releases serve only plain HTTP. The request has not been sent yet.
            Err(error @ RequestError::Handshake(_)) if !trust.tls_required => {
                match self.exchange(&client, "http", timeout.saturating_sub(started.elapsed()))? {
                    (403, body) if body.contains("\"tls_required\"") => Err(error),
                    response => Ok(response),
                }
            }
            result => result,
        }
    }

    fn exchange(
        &self,
        client: &Client,
        scheme: &str,
        mut timeout: Duration,
    ) -> Result<(u16, String), RequestError> {
        let mut url = Url::parse(&format!("{scheme}://{}", self.target))
            .map_err(|error| RequestError::Failed(error.to_string()))?;
        if !self.query.is_empty() {
            url.query_pairs_mut().extend_pairs(self.query);
        }
        if let Some(database) = self
            .node
            .database
            .as_ref()
            .filter(|_| DATABASE_ROUTES.iter().any(|route| url.path().starts_with(route)))
        {
            url.query_pairs_mut().append_pair("database", database);
            timeout += RESUME_TIMEOUT;
        }
        let token = self.node.http_token.as_deref().unwrap_or_default();
        let mut request =
            client.request(self.method.clone(), url).bearer_auth(token).timeout(timeout);
        if let Some(body) = self.body {
            request = request.json(body);
        }
        let response = request.send()?;
        let (status, mut body) = (response.status().as_u16(), Vec::new());
        response.take(BODY_BYTES_MAX + 1).read_to_end(&mut body).map_err(|error| {
            match error.downcast::<reqwest::Error>() {
                Ok(error) => RequestError::from(error),
                Err(error) => RequestError::Failed(error.to_string()),
            }
        })?;
        if body.len() as u64 > BODY_BYTES_MAX {
            return Err(RequestError::TooLarge);
        }
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }
}

impl From<reqwest::Error> for RequestError {
    fn from(error: reqwest::Error) -> Self {
        // Only the innermost error names the cause, such as "Connection refused".
        let cause =
            || anyhow::Chain::new(&error).last().map(ToString::to_string).unwrap_or_default();
        if error.is_timeout() {
            Self::TimedOut
        } else if error.is_connect() && anyhow::Chain::new(&error).any(is_handshake_failure) {
            Self::Handshake(cause())
        } else if error.is_connect() {
            Self::Connect(cause())
        } else {
            Self::Failed(cause())
        }
    }
}

impl Trust {
    /// Reads the configurations of the nodes in a cluster directory.
    pub fn read(cluster_dir: &Path) -> Self {
        let (mut files, mut tls_required) = (vec![cluster_dir.join("ca/ca.crt")], false);
        for entry in std::fs::read_dir(cluster_dir).into_iter().flatten().flatten() {
            let section = match AgentConfig::load(&entry.path().join("agent.toml")) {
                Ok(config) => config.tls,
                Err(_) => tls::Config::in_directory(&entry.path().join("tls")),
            };
            tls_required |= section.required;
            files.push(section.ca);
        }
        let usable = files.iter().filter(|file| tls::authorities(file).is_ok());
        let roots = usable.filter_map(|file| tls::authority::read_text(file).ok());
        Self { tls_required, roots: roots.map(String::into_bytes).collect() }
    }
}

/// The errors of rustls arrive as invalid data, nested in further I/O errors.
fn is_handshake_failure(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| {
        error.kind() == io::ErrorKind::InvalidData
            || error.get_ref().is_some_and(|inner| is_handshake_failure(inner))
    })
}

/// Returns the client for a cluster. It is kept until the CA changes, because dropping it would wait for a stalled DNS
/// lookup.
fn client(cluster_dir: &Path) -> reqwest::Result<ClusterClient> {
    static CLIENTS: Mutex<BTreeMap<PathBuf, ClusterClient>> = Mutex::new(BTreeMap::new());
    let mut clients = CLIENTS.lock().unwrap_or_else(PoisonError::into_inner);
    let known = clients.get(cluster_dir);
    if let Some(known) = known.filter(|known| known.read_at.elapsed() < TRUST_AGE_MAX) {
        return Ok(known.clone());
    }
    let trust = Trust::read(cluster_dir);
    let client = match known {
        Some(known) if known.trust.roots == trust.roots => known.client.clone(),
        _ => build_client(&trust)?,
    };
    let current = ClusterClient { client, trust, read_at: Instant::now() };
    clients.insert(cluster_dir.to_owned(), current.clone());
    Ok(current)
}

fn build_client(trust: &Trust) -> reqwest::Result<Client> {
    tls::install_default_provider();
    Client::builder()
        .tls_certs_only(
            trust.roots.iter().flat_map(|pem| Certificate::from_pem_bundle(pem)).flatten(),
        )
        .no_proxy()
        // Agents restart during commands, so a pooled connection might be dead.
        .pool_max_idle_per_host(0)
        // Only the timeout of each request applies.
        .timeout(None)
        .tcp_keepalive(None)
        .tcp_user_timeout(None)
        .build()
}
