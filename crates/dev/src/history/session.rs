//! A client's connection, which sends requests in either protocol and records their responses.

use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_pg::Config;
use synapsedb_pg::conn::{CancelToken, Connection};
use synapsedb_pg::wire::backend::{self, Row, ServerError};
use synapsedb_pg::wire::frontend;

use super::plan::{Method, Protocol, Statement};
use super::record::{Append, Time};
use crate::client::Server;

/// A client disconnects if it receives nothing for this long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
const DESCRIBE_UNNAMED_PORTAL: &[u8] = b"D\0\0\0\x06P\0";

pub(super) struct Session {
    connection: Connection,
    /// The texts of the prepared statements, which are named by their index.
    prepared: Vec<String>,
    /// The latest transaction status, or `None` once the connection is lost.
    pub(super) status: Option<u8>,
}

/// The messages up to one ReadyForQuery.
#[derive(Debug, Default)]
pub(super) struct Response {
    pub(super) sent_at: Time,
    /// The tag of each completed statement, and the columns of its last row.
    pub(super) results: Vec<(String, Vec<String>)>,
    /// The first error.
    pub(super) error: Option<ServerError>,
    /// `None` if the connection was lost first.
    pub(super) status: Option<u8>,
}

/// The login at an endpoint with these session settings.
pub(super) fn login(endpoint: &Server, settings: &[(&str, &str)]) -> Result<Config> {
    let mut config = Config::from_url(&format!(
        "postgresql://{}@127.0.0.1:{}/{}?sslmode=disable",
        endpoint.user, endpoint.port, endpoint.database
    ))?;
    config.password = Some(endpoint.password.clone());
    let settings = settings.iter().chain(&[("search_path", "history")]);
    config.options = settings.map(|(name, value)| (name.to_string(), value.to_string())).collect();
    Ok(config.named("synapsedb-dev history"))
}

impl Session {
    /// Logs in, and prepares all statements that have a parameter.
    pub(super) async fn connect(config: &Config) -> Result<Self> {
        let mut connection = Connection::connect(config, false).await?;
        let append = Append { key: 0, number: 0, is_undone: false };
        let appends = Method::ALL.into_iter().map(|method| Statement::Append(method, append));
        let texts = appends.chain([Statement::Read(0)]).map(Statement::sql);
        let prepared: Vec<_> = texts.filter_map(|(text, value)| value.map(|_| text)).collect();
        for (index, text) in prepared.iter().enumerate() {
            frontend::parse(connection.writer().buffer(), &format!("s{index}"), text, &[])?;
        }
        let preparing = tokio::time::timeout(RESPONSE_TIMEOUT, connection.sync());
        preparing.await.context("could not prepare the statements in time")??;
        Ok(Self { connection, prepared, status: Some(b'I') })
    }

    pub(super) fn cancel_token(&self) -> CancelToken {
        self.connection.cancel_token()
    }

    /// Sends the requests together, and returns one response for each.
    pub(super) async fn send(
        &mut self,
        protocol: Protocol,
        requests: &[&[Statement]],
    ) -> Vec<Response> {
        let sent_at = Time::now();
        for request in requests {
            self.encode(protocol, request).expect("the statements are short and have no NUL");
        }
        // After a failure, the responses that have arrived are still read.
        let _ = self.connection.writer().flush().await;
        let mut responses = Vec::new();
        for _ in requests {
            let mut response = Response { sent_at, ..Response::default() };
            if self.status.is_some() {
                self.status = self.receive(&mut response).await;
                response.status = self.status;
            }
            responses.push(response);
        }
        responses
    }

    fn encode(&mut self, protocol: Protocol, request: &[Statement]) -> synapsedb_pg::Result<()> {
        let buffer = self.connection.writer().buffer();
        let statements = request.iter().map(|statement| statement.sql());
        let statements = statements.map(|(text, value)| (text, value.map(|it| it.to_string())));
        if protocol == Protocol::Simple {
            let texts =
                statements.map(|(text, value)| text.replace("$1", &value.unwrap_or_default()));
            return frontend::query(buffer, &texts.collect::<Vec<_>>().join("; "));
        }
        for (text, value) in statements {
            let index = self.prepared.iter().position(|prepared| *prepared == text);
            let index = index.filter(|_| protocol == Protocol::Prepared);
            let name = index.map(|index| format!("s{index}")).unwrap_or_default();
            if name.is_empty() {
                frontend::parse(buffer, "", &text, &[])?;
            }
            frontend::bind(buffer, &name, value.iter().map(|value| Some(value.as_bytes())))?;
            buffer.extend_from_slice(DESCRIBE_UNNAMED_PORTAL);
            frontend::execute(buffer);
        }
        frontend::sync(buffer);
        Ok(())
    }

    /// Reads one response, and returns its transaction status unless the connection is lost.
    async fn receive(&mut self, response: &mut Response) -> Option<u8> {
        let mut columns = Vec::new();
        loop {
            let next = tokio::time::timeout(RESPONSE_TIMEOUT, self.connection.reader().next());
            let (tag, body) = next.await.ok()?.ok()?;
            match tag {
                backend::DATA_ROW => {
                    let row = Row::parse(&body).ok()?;
                    let text = |column| row.text(column).unwrap_or_default().to_owned();
                    columns = (0..row.values().len()).map(text).collect();
                }
                backend::COMMAND_COMPLETE => {
                    let tag = String::from_utf8_lossy(&body).trim_end_matches('\0').to_owned();
                    response.results.push((tag, std::mem::take(&mut columns)));
                }
                backend::ERROR_RESPONSE => {
                    response.error.get_or_insert_with(|| ServerError::parse(&body));
                }
                backend::READY_FOR_QUERY => return body.first().copied(),
                _ => {}
            }
        }
    }
}

impl Response {
    pub(super) fn is_success(&self) -> bool {
        self.error.is_none() && self.status.is_some()
    }
}

/// The elements of an array in text format whose elements need no quotes. NULL has none.
pub(super) fn array_elements(text: &str) -> impl Iterator<Item = &str> {
    text.trim_matches(['{', '}']).split(',').filter(|element| !element.is_empty())
}

/// The node ID at the end of a server's `cluster_name`.
pub(super) fn node_id(cluster_name: &str) -> Option<u16> {
    cluster_name.rsplit('-').next()?.parse().ok()
}
