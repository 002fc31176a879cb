//! Connects to a node that can serve a transaction, retrying until the endpoint's timeout expires.

use std::rc::Rc;
use std::time::Duration;

use synapsedb_core::ids::NodeId;
use tokio::time::Instant;

use super::Routes;
use super::catch_up::{self, Placement};
use super::choose::RouteError;
use super::token::ReadState;
use crate::config::Endpoint;
use crate::servers::connect_error::ConnectError;
use crate::servers::dial::Address;
use crate::servers::pool::CheckoutError;
use crate::wire::messages::Failure;

/// Why no server connection was obtained.
#[derive(Debug)]
pub(crate) enum ConnectFailure {
    /// No node is available.
    Nobody(RouteError),
    /// The error from the last node that was tried.
    Connect(NodeId, ConnectError),
    /// The pool's connections were all in use.
    Busy { waited: Duration, size: usize },
    /// The pool's connections were in use for the client's `statement_timeout`.
    StatementTimeout,
}

/// The kind of requester that needs a server connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A new client, which is refused while the agent stops.
    Newcomer,
    /// An existing session, whose already received requests are still served.
    Session,
}

/// Tries nodes with `attempt` until one succeeds, or the endpoint's timeout expires.
///
/// # Errors
/// [`ConnectFailure`], of the last attempt.
pub(crate) async fn reach<T>(
    routes: &Rc<Routes>,
    endpoint: Endpoint,
    reading: &ReadState,
    (requester, timeout): (Requester, Duration),
    attempt: impl AsyncFn(Rc<Address>) -> Result<T, CheckoutError>,
) -> Result<T, ConnectFailure> {
    let mut deadline = Instant::now() + timeout;
    let (mut state, mut permit) = (routes.cluster.state.clone(), routes.cluster.permit.watch());
    let draining = &routes.cluster.draining;
    let mut drains = false;
    loop {
        state.borrow_and_update();
        let mut over = std::pin::pin!(routes.cluster.write_pause.over());
        over.as_mut().enable();
        if draining.is_cancelled() && !drains {
            (drains, deadline) = (true, deadline.min(last_moment(routes, requester)?));
        }
        let picked = match routes.pick(endpoint, reading) {
            Ok(address) if reading.must_settle(address.node) => {
                let place = match endpoint {
                    Endpoint::Read if reading.only.is_none() => Placement::Preferred(address),
                    Endpoint::Read | Endpoint::Write | Endpoint::Split => Placement::Only(address),
                };
                catch_up::find(routes, reading, place, deadline).await
            }
            picked => picked,
        };
        let unreached = match picked {
            Err(why) => ConnectFailure::Nobody(why),
            Ok(address) => {
                let node = address.node;
                match attempt(address).await {
                    // The primary may have changed during the wait, in which case this node must not accept the write.
                    Ok(reached) if routes.may_serve(endpoint, node, reading) => return Ok(reached),
                    Ok(_) => continue,
                    Err(CheckoutError::Timeout { waited, size }) => {
                        return Err(ConnectFailure::Busy { waited, size });
                    }
                    Err(CheckoutError::StatementTimeout) => {
                        return Err(ConnectFailure::StatementTimeout);
                    }
                    Err(CheckoutError::Connect(error)) => ConnectFailure::Connect(node, error),
                }
            }
        };
        if Instant::now() >= deadline || !unreached.is_transient(routes) {
            if let ConnectFailure::Nobody(RouteError::Stale(..) | RouteError::PositionsUnknown(_)) =
                &unreached
            {
                routes.servers.metrics.not_shown();
            }
            return Err(unreached);
        }
        let changed = async {
            if state.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = over => {}
            _ = permit.changed() => {}
            () = draining.cancelled(), if !drains => {}
            () = tokio::time::sleep(Duration::from_millis(routes.servers.config().retry_ms)) => {}
        }
    }
}

/// Until when a requester is still served while the agent stops.
fn last_moment(routes: &Routes, requester: Requester) -> Result<Instant, ConnectFailure> {
    match requester {
        Requester::Newcomer => Err(ConnectFailure::Nobody(RouteError::Draining)),
        Requester::Session => {
            Ok(Instant::now() + Duration::from_millis(routes.servers.config().drain_ms))
        }
    }
}

impl ConnectFailure {
    fn is_transient(&self, routes: &Routes) -> bool {
        match self {
            Self::Connect(_, error) => error.is_passing(),
            // With a lease, the takeover has found no complete node.
            Self::Nobody(RouteError::Incomplete { node, .. }) => {
                !routes.cluster.permit.allows(*node)
            }
            Self::Nobody(_) | Self::Busy { .. } | Self::StatementTimeout => true,
        }
    }

    /// The error for the client.
    pub(crate) fn failure(&self, endpoint: Endpoint) -> Failure {
        if let Self::Connect(node, ConnectError::Refused { sqlstate, .. }) = self
            && sqlstate == "28P01"
        {
            return other_verifier(*node);
        }
        if let Self::Connect(_, ConnectError::Settings { why, .. }) = self {
            return Failure::new(
                "08006",
                why.clone(),
                "The request was not executed. Connect again.",
            );
        }
        let message = match self {
            Self::Nobody(why) => why.to_string(),
            Self::Connect(node, error) => match endpoint {
                Endpoint::Read => format!("could not connect to any node; node {node}: {error}"),
                Endpoint::Write | Endpoint::Split => {
                    format!("could not connect to the primary, node {node}: {error}")
                }
            },
            Self::StatementTimeout => "canceling statement due to statement timeout".to_owned(),
            Self::Busy { waited, size } => format!(
                "query_wait_timeout: all {size} server connections for this role and database were in use for {} ms",
                waited.as_millis()
            ),
        };
        if let Self::Nobody(RouteError::Incomplete { node, database, .. }) = self {
            let hint = format!(
                "Start a node that has all transactions, or repair this one (see `synapsedb status`). To accept the \
                 loss, run `synapsedb repl skip --all --node {node} --database {database}`."
            );
            return Failure { sqlstate: "57P03", message, hint };
        }
        let sqlstate = match (self, endpoint) {
            (Self::Nobody(RouteError::Stale(..) | RouteError::PositionsUnknown(_)), _) => "SY002",
            (Self::Connect(..), Endpoint::Read) => "08006",
            (Self::Nobody(_), _) | (Self::Connect(..), Endpoint::Write | Endpoint::Split) => {
                "57P03"
            }
            (Self::Busy { .. }, _) => "53300",
            (Self::StatementTimeout, _) => "57014",
        };
        Failure { sqlstate, message, hint: self.hint(endpoint).to_owned() }
    }

    fn hint(&self, endpoint: Endpoint) -> &'static str {
        match (self, endpoint) {
            (Self::StatementTimeout, _) => {
                "The statement did not run, because all server connections for this role and database were in use. \
                 Increase router.pool_size, or end long transactions."
            }
            (Self::Busy { .. }, _) => {
                "Increase router.pool_size or router.query_wait_timeout_ms, or end long transactions. `SHOW CLIENTS` \
                 in database synapsedb_admin lists the clients that hold a connection."
            }
            (Self::Nobody(RouteError::PositionsUnknown(_)), _) => {
                "Retry when the node responds (see `synapsedb status`), or read without its latest writes: `set \
                 synapsedb.consistency = session`. Remove a permanently lost node with `synapsedb node part`."
            }
            (Self::Nobody(RouteError::Stale(..)), _) => {
                "Retry shortly. If the node that accepted the writes does not return, the writes may be lost; `set \
                 synapsedb.consistency = eventual` reads without them."
            }
            (_, Endpoint::Read) => {
                "Retry shortly. `synapsedb status` shows the state of the nodes."
            }
            (_, Endpoint::Write | Endpoint::Split) => {
                "Retry shortly. If the primary has failed, the cluster chooses a new one. `synapsedb status` shows \
                 the state of the nodes."
            }
        }
    }
}

/// The client authenticated against the local server's verifier, but the other server has a different one.
pub(crate) fn other_verifier(node: NodeId) -> Failure {
    Failure {
        sqlstate: "28P01",
        message: format!(
            "password authentication failed on node {node}: the role has a different password or salt there"
        ),
        hint: "If the password was changed, connect again with the new password. Otherwise check with \
               `synapsedb status` that the node receives changes of roles."
            .to_owned(),
    }
}
