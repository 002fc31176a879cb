//! The blocking HTTP client with which commands send requests to agents.

use std::io::Read as _;
use std::sync::OnceLock;
use std::time::Duration;

use reqwest::blocking::Client;
use reqwest::{Method, Url};
use serde_json::Value;
use synapsedb_ops::layout::Node;

/// The maximum size of a response. A part of an exported orphan can contain a row of 1 GiB, escaped as JSON.
const BODY_BYTES_MAX: u64 = 4 << 30;

/// A request to one HTTP port of an agent.
pub(super) struct Request<'a> {
    node: &'a Node,
    method: Method,
    url: String,
    query: &'a [(&'a str, String)],
    body: Option<&'a Value>,
}

/// The reason why a request got no complete response. An error status is a response.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("timed out")]
    TimedOut,
    #[error("could not connect: {0}")]
    Connect(String),
    #[error("the response is larger than {BODY_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the request failed: {0}")]
    Failed(String),
}

impl<'a> Request<'a> {
    pub(super) fn new(method: Method, node: &'a Node, port: u16, path: &str) -> Self {
        let url = format!("http://{}{path}", node.at(port));
        Self { node, method, url, query: &[], body: None }
    }

    pub(super) fn query(self, query: &'a [(&'a str, String)]) -> Self {
        Self { query, ..self }
    }

    pub(super) fn json(self, body: &'a Value) -> Self {
        Self { body: Some(body), ..self }
    }

    /// Sends the request with the node's API token, and returns the status code and the body. `timeout` covers the
    /// whole exchange, from name resolution to the end of the body.
    pub(super) fn send(self, timeout: Duration) -> Result<(u16, String), RequestError> {
        // Some callers run inside a Tokio runtime, where the blocking client panics.
        std::thread::scope(|scope| scope.spawn(|| self.execute(timeout)).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn execute(self, timeout: Duration) -> Result<(u16, String), RequestError> {
        let mut url =
            Url::parse(&self.url).map_err(|error| RequestError::Failed(error.to_string()))?;
        if !self.query.is_empty() {
            url.query_pairs_mut().extend_pairs(self.query);
        }
        let token = self.node.http_token.as_deref().unwrap_or_default();
        let mut request = client()?.request(self.method, url).bearer_auth(token).timeout(timeout);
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
        } else if error.is_connect() {
            Self::Connect(cause())
        } else {
            Self::Failed(cause())
        }
    }
}

/// Returns the client of this process. It is never dropped, because dropping it would wait for a stalled DNS lookup.
fn client() -> reqwest::Result<&'static Client> {
    static CLIENT: OnceLock<Client> = OnceLock::new();
    if let Some(client) = CLIENT.get() {
        return Ok(client);
    }
    synapsedb_cluster::tls::install_default_provider();
    let client = Client::builder()
        // Agents serve plain HTTP, and a minimal container has no root certificates to load.
        .tls_certs_only([])
        .no_proxy()
        // Agents restart during commands, so a pooled connection might be dead.
        .pool_max_idle_per_host(0)
        // Only the timeout of each request applies.
        .timeout(None)
        .tcp_keepalive(None)
        .tcp_user_timeout(None)
        .build()?;
    Ok(CLIENT.get_or_init(|| client))
}
