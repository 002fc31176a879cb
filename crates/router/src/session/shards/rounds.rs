//! Makes a request wait until its node has applied the commits that all shard owners have acknowledged.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use synapsedb_cluster::shard_service::Round;
use tokio::time::sleep;

use super::row_locks::blocks_agent;
use super::{NOT_EXECUTED, RETRY, ShardState, Stage};
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::servers::hidden_statements::{Ending, Responses};
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;

/// How often a waiting transaction checks whether its own locks keep the node from catching up.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const HAS_DDL: &str =
    "select pg_catalog.current_setting('synapsedb.ddl_epoch', true) not in ('', 'none')";

impl ShardState {
    /// Places the current message on the server's node, once that node has caught up.
    ///
    /// # Errors
    /// The connection was lost, or the node has not caught up and the transaction must therefore not commit its writes.
    pub(crate) async fn place_on(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> io::Result<()> {
        self.message.refusal = self.row_locks.lock_in_advance(context, server).await;
        let is_placed = self.await_owners(context, server).await?;
        self.message.stage = if is_placed { Stage::Placed } else { Stage::Unplaced };
        match self.transaction.owes_wait {
            true => {
                Err(io::Error::other("the node has not applied the commits of all shard owners"))
            }
            false => Ok(()),
        }
    }

    /// Returns false if the node no longer takes writes.
    async fn await_owners(
        &mut self,
        context: &SessionContext,
        server: &mut Connection,
    ) -> io::Result<bool> {
        let (cluster, node, started) = (context.cluster(), server.node(), Instant::now());
        let (Some(service), Some(database)) = (&cluster.shards, context.database_id()) else {
            return Ok(true);
        };
        let mut state = cluster.state.clone();
        // The check would take the snapshot of a transaction that has none yet.
        let may_block = server.status == b'T' && self.transaction.has_snapshot;
        loop {
            let since = self.transaction.deferred.take().unwrap_or_else(Instant::now);
            let mut round = pin!(service.catch_up_to(database, node, since));
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut round => break result,
                    _ = state.wait_for(|state| !state.is_writer(database, node)) => {
                        break Err(anyhow!("it no longer takes writes"));
                    }
                    () = sleep(CHECK_INTERVAL), if may_block => {}
                }
                if self.stops_own_round(server).await? {
                    return Ok(true);
                }
            };
            match result {
                Ok(round) => self.note_round(round),
                Err(error)
                    if started.elapsed() >= context.worker.config().node_wait(Endpoint::Write) =>
                {
                    let message = format!(
                        "node {node} has not applied the commits of all shard owners: {error:#}"
                    );
                    self.message.refusal = Some(raise("40001", &message, NOT_EXECUTED, RETRY));
                }
                Err(_) => {
                    sleep(Duration::from_millis(context.worker.config().retry_ms)).await;
                    if cluster.state.borrow().is_writer(database, node) {
                        continue;
                    }
                    return Ok(false);
                }
            }
            return Ok(true);
        }
    }

    /// Whether the transaction's locks block an apply worker. A migration then continues without further rounds,
    /// because it could never succeed otherwise, and drains the tables that it writes. Any other transaction fails.
    async fn stops_own_round(&mut self, server: &mut Connection) -> io::Result<bool> {
        let failed = |_| io::Error::other("the transaction has failed on its server");
        if !blocks_agent(server, Ending::Sync, &[]).await?.map_err(failed)? {
            return Ok(false);
        }
        let mut responses = Responses::default();
        server
            .run_hidden(&[HAS_DDL], Ending::Sync, &mut responses)
            .await?
            .map_or(Ok(()), Err)
            .map_err(failed)?;
        if responses.row == [Some("t".to_owned())] {
            (self.transaction.has_caught_up, self.transaction.keeps_snapshot) = (true, Some(true));
            self.transaction.owes_wait &= !self.transaction.has_round;
        } else {
            let message = "could not serialize access due to a concurrent change on another node";
            let detail =
                "The change waits for a lock of this transaction. The statement was not executed.";
            self.message.refusal = Some(raise("40001", message, detail, "Retry the transaction."));
        }
        Ok(true)
    }

    fn note_round(&mut self, round: Round) {
        let transaction = &mut self.transaction;
        (transaction.has_caught_up, transaction.has_round, transaction.owes_wait) =
            (true, true, false);
        self.catalog = Some(Arc::clone(&round.catalog));
        self.row_locks.note_round(round);
    }
}
