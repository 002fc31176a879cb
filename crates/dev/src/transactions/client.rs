//! A client that writes on a chosen node in a chosen commit scope, and classifies the result of its transactions.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::timeout;
use tokio_postgres::error::Severity;

use crate::client::{Server, Session, words};
use crate::cluster::Cluster;

/// The time after which a client stops waiting for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The outcome of a transaction as known to its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction has committed.
    Acknowledged,
    /// The transaction was rolled back.
    Rejected {
        /// The error code, or an empty string if the connection was lost before `COMMIT`.
        sqlstate: String,
        /// The error message.
        message: String,
    },
    /// The transaction may or may not have committed, for this reason.
    Unknown(String),
}

impl Outcome {
    /// The error code of a rejected transaction.
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Self::Rejected { sqlstate, .. } => Some(sqlstate),
            Self::Acknowledged | Self::Unknown(_) => None,
        }
    }

    fn rejected(error: &tokio_postgres::Error) -> Self {
        let sqlstate = error.code().map_or("", |code| code.code()).to_owned();
        Self::Rejected { sqlstate, message: words(error) }
    }
}

/// Gives each agent its own read endpoint, so that a client can choose its router. Call this before the cluster starts.
pub fn separate_endpoints(cluster: &Cluster) {
    for node in cluster.nodes() {
        let port = endpoint(cluster, node.number()).port;
        node.configure("router.read_listen", format!("127.0.0.1:{port}"));
    }
}

/// The read endpoint of one agent, after [`separate_endpoints`]. It uses the port of a server that does not exist.
pub fn endpoint(cluster: &Cluster, router: u16) -> Server {
    Server::new(
        format!("the read endpoint of node {router}"),
        cluster.ports().postgres(router + 10),
    )
}

/// A session at an endpoint.
pub struct Client(Session);

impl Client {
    /// Connects to `endpoint`, and sets the commit scope and, if `node` is given, the route.
    ///
    /// # Errors
    /// The router is unreachable or rejects a setting.
    pub async fn connect(endpoint: &Server, node: Option<u16>, scope: &str) -> Result<Self> {
        let session = endpoint.try_session().await?;
        let route = node.map(|node| format!("set synapsedb.route = 'node {node}'"));
        for setting in route.into_iter().chain([format!("set synapsedb.commit_scope = '{scope}'")])
        {
            let response = timeout(RESPONSE_TIMEOUT, session.batch_execute(&setting)).await;
            response.context("no response").and_then(|result| Ok(result?)).context(setting)?;
        }
        Ok(Self(session))
    }

    /// The underlying session.
    pub fn session(&self) -> &Session {
        &self.0
    }

    /// Starts a transaction, runs `sql`, and leaves the transaction open.
    ///
    /// # Errors
    /// [`Outcome::Rejected`], because the transaction will not be committed.
    pub async fn begin(&self, sql: &str) -> Result<(), Outcome> {
        let statements = format!("begin; {sql}");
        match timeout(RESPONSE_TIMEOUT, self.0.batch_execute(&statements)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                self.roll_back().await;
                Err(Outcome::rejected(&error))
            }
            Err(_) => Err(Outcome::Rejected {
                sqlstate: String::new(),
                message: format!("no response within {RESPONSE_TIMEOUT:?}"),
            }),
        }
    }

    /// Commits the open transaction.
    pub async fn commit(&self) -> Outcome {
        let error = match timeout(RESPONSE_TIMEOUT, self.0.batch_execute("commit")).await {
            Ok(Ok(())) => return Outcome::Acknowledged,
            Ok(Err(error)) => error,
            Err(_) => return Outcome::Unknown(format!("no response within {RESPONSE_TIMEOUT:?}")),
        };
        let is_certain = error.as_db_error().is_some_and(|error| {
            error.parsed_severity() == Some(Severity::Error) && error.code().code() != "08007"
        });
        self.roll_back().await;
        if is_certain { Outcome::rejected(&error) } else { Outcome::Unknown(words(&error)) }
    }

    /// Runs `sql` in a transaction and commits it.
    pub async fn run(&self, sql: &str) -> Outcome {
        match self.begin(sql).await {
            Ok(()) => self.commit().await,
            Err(outcome) => outcome,
        }
    }

    async fn roll_back(&self) {
        // If the connection is lost, the next statement reports it.
        let _ = timeout(RESPONSE_TIMEOUT, self.0.batch_execute("rollback")).await;
    }
}
