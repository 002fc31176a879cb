//! Waits for a lock session. The wait is interrupted for the same reasons as a lock wait on the
//! transaction's own server.

use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use synapsedb_cluster::lock_service::{LockError, LockRequest, RemoteLocks};
use synapsedb_cluster::postgres::as_owner;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::servers::connection::Connection;
use crate::servers::hidden_statements::{Ending, Responses};
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;

/// The first and the longest interval between two checks of a wait.
const CHECK_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(100)];
/// Keeps the wait from counting toward `idle_in_transaction_session_timeout`, and takes no snapshot.
const KEEP_ACTIVE: &str = "show lock_timeout";
const RETRY: &str = "The transaction might succeed if retried in the same session.";

/// Why a transaction does not have its locks.
pub(super) enum Failure {
    Lock(NodeId, LockError),
    StatementTimeout,
    /// The body of the ErrorResponse of a hidden statement.
    Server(Bytes),
    Lost(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

/// The context of a wait for a lock session.
pub(super) struct Waiter<'a> {
    pub(super) context: &'a SessionContext,
    pub(super) server: &'a mut Connection,
    pub(super) ending: Ending,
    pub(super) deadline: Option<Instant>,
}

impl Waiter<'_> {
    /// Has a node catch up and lock rows. `places` are the local row versions that their owners have not locked yet.
    pub(super) async fn lock(
        &mut self,
        remote: &dyn RemoteLocks,
        node: NodeId,
        mut request: LockRequest,
        places: &[String],
    ) -> Result<Vec<usize>, Failure> {
        let (context, cancel, started) = (self.context, CancellationToken::new(), Instant::now());
        let mut result = pin!(async {
            if request.roll_back_to.is_none() {
                let caught_up = cancel.run_until_cancelled(catch_up(context, node)).await;
                let caught_up = caught_up.ok_or(LockError::Canceled)?;
                caught_up.map_err(|error| LockError::Unavailable(format!("{error:#}")))?;
            }
            request
                .view
                .iter_mut()
                .for_each(|it| it.age_ms += started.elapsed().as_millis() as u64);
            remote.lock(node, request, cancel.clone()).await
        });
        context.entry.commit.replace(Some(cancel.clone()));
        let (mut interval, mut reason) = (CHECK_INTERVALS[0], None);
        let result = loop {
            tokio::select! {
                result = &mut result => break result,
                () = sleep(interval), if reason.is_none() => {
                    interval = (2 * interval).min(CHECK_INTERVALS[1]);
                    reason = self.check(node, places, interval == CHECK_INTERVALS[1]).await.err();
                    reason.iter().for_each(|_| cancel.cancel());
                }
            }
        };
        context.entry.commit.take();
        match (result, reason) {
            (_, Some(reason @ (Failure::Server(_) | Failure::Lost(_))))
            | (Err(_), Some(reason)) => Err(reason),
            (result, _) => result.map_err(|error| Failure::Lock(node, error)),
        }
    }

    /// Fails if the wait must end. A request to end the session first gets some of its grace period.
    async fn check(
        &mut self,
        node: NodeId,
        places: &[String],
        is_long: bool,
    ) -> Result<(), Failure> {
        let must_end = std::future::poll_fn(|cx| Poll::Ready(self.context.entry.told(cx))).await;
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(Failure::StatementTimeout);
        } else if is_long && must_end.is_some() {
            let reason = "the session is ending or moving".to_owned();
            return Err(Failure::Lock(node, LockError::Unavailable(reason)));
        } else if places.is_empty() {
            let (server, mut responses) = (&mut *self.server, Responses::default());
            let error = server.run_hidden(&[KEEP_ACTIVE], self.ending, &mut responses).await?;
            return error.map_or(Ok(()), |error| Err(Failure::Server(error)));
        } else if blocks_agent(self.server, self.ending, places).await?.map_err(Failure::Server)? {
            let detail =
                "Another transaction has locked a row first, and is committing.".to_owned();
            return Err(Failure::Lock(node, LockError::Conflict(detail)));
        }
        Ok(())
    }
}

/// Calls `synapsedb.blocks_agent()`. The inner error is the body of an ErrorResponse.
pub(crate) async fn blocks_agent(
    server: &mut Connection,
    ending: Ending,
    places: &[String],
) -> io::Result<Result<bool, Bytes>> {
    let places = quote::literal(&as_owner::array(places.iter().map(Some)));
    let (sql, mut responses) =
        (format!("select synapsedb.blocks_agent({places})"), Responses::default());
    let error = server.run_hidden(&[&sql], ending, &mut responses).await?;
    Ok(error.map_or(Ok(responses.row == [Some("t".to_owned())]), Err))
}

/// The statement that raises the error for a lock. A deadlock is a serialization failure, because it can arise from
/// copies that one server does not have.
pub(super) fn error_sql(node: NodeId, error: &LockError, is_nowait: bool, waits: bool) -> String {
    let conflict = |message: &str, detail: &str| {
        raise("40001", message, &format!("Node {node}: {detail}"), RETRY)
    };
    let concurrent = "could not serialize access due to a concurrent transaction on another node";
    match error {
        LockError::Conflict(detail) => conflict(concurrent, detail),
        LockError::Locked(_) if waits => {
            raise("55P03", "canceling statement due to lock timeout", "", "")
        }
        LockError::Locked(table) if is_nowait => {
            let name = table.rsplit_once('.').map_or(&**table, |(_, name)| name).trim_matches('"');
            raise("55P03", &format!("could not obtain lock on row in relation \"{name}\""), "", "")
        }
        LockError::Locked(table) => conflict(concurrent, &format!("A row of {table} is locked.")),
        LockError::Deadlock(detail) => {
            conflict("could not serialize access due to a deadlock between nodes", detail)
        }
        LockError::Canceled => raise("57014", "canceling statement due to user request", "", ""),
        LockError::Unavailable(reason) => {
            conflict("could not lock rows on another node", &format!("{reason}."))
        }
    }
}

/// Waits until a node has caught up. A lock on an outdated row version or table would block the node's apply workers.
async fn catch_up(context: &SessionContext, node: NodeId) -> anyhow::Result<()> {
    let known = context.cluster().shards.as_ref().zip(context.database_id());
    let (service, database) = known.context("the database has been dropped")?;
    service.catch_up(database, node).await.map(drop)
}
