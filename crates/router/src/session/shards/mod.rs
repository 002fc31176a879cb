//! The session's part in sharding: moves a transaction to the owner of its first key, and has that node catch up.
//!
//! Routing is only an optimization. The server's triggers report a write that needs votes, and the commit is then
//! intercepted as for a global commit scope.

pub(super) mod bind;
pub(super) mod demand;
pub(super) mod remote;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::Shard;
use synapsedb_pg::quote;
use synapsedb_pg::sql::{commits, targets};

use super::router_settings::raise;
use super::{Checkout, Session};
use crate::config::Endpoint;
use crate::servers::session_entry::Termination;

/// The SQLSTATE of the message with which the server reports that a transaction needs votes.
pub(super) const NEEDS_VOTES: &str = "SY004";
/// The hint for a transaction that needs votes and cannot be prepared.
pub(super) const HINT: &str = "The transaction needs two-phase commit for its shards. Run this statement in a \
    separate transaction, or start with SET LOCAL synapsedb.shard_key and write only rows with that key.";

/// The state of a session in a database with distributed tables.
#[derive(Default)]
pub(super) struct ShardState {
    /// Absent while no table is distributed.
    pub(super) catalog: Option<Arc<Catalog>>,
    pub(super) transaction: Transaction,
    pub(super) message: Message,
    /// The client has chosen `synapsedb.consistency`, which replaces the wait for all owners.
    pub(super) has_own_consistency: bool,
    /// The rows that the statements of SQL's PREPARE lock.
    pub(super) prepared_locks: BTreeSet<String>,
    channels: BTreeSet<Arc<str>>,
    pub(super) analyses: remote::Analyses,
}

/// What is known about the current transaction.
#[derive(Default)]
pub(super) struct Transaction {
    /// Its node has caught up since it began or last requested a lock.
    pub(super) has_caught_up: bool,
    /// It stays on its node.
    pub(super) is_bound: bool,
    pub(super) imports_snapshot: bool,
    /// The digest of the statement that chose its node.
    pub(super) routed_by: Option<u64>,
    /// The value that it has given to `synapsedb.shard_key`.
    pub(super) key: Option<Vec<u8>>,
    pub(super) row_locks: BTreeSet<String>,
    /// Deferred triggers may be pending.
    pub(super) has_deferred_triggers: bool,
    pub(super) remote: remote::Remote,
}

/// What has been done for the client's current message, which may be processed several times.
#[derive(Default)]
pub(super) struct Message {
    pub(super) is_placed: bool,
    pub(super) is_noted: bool,
    /// If it is a CALL or DO, it must run in a transaction block, whose commit can be intercepted.
    pub(super) wraps_routine: bool,
    /// It waits for [`Session::place`] with this shard.
    pub(super) due: Option<Option<Shard>>,
    /// It waits for the end of a move of shards, and is then examined again.
    pub(super) awaits_move: bool,
    /// The statement that raises the error with which it fails.
    pub(super) refusal: Option<String>,
    pub(super) remote: remote::RemoteMessage,
}

impl Transaction {
    /// Whether [`Self::take_checks`] returns anything.
    pub(super) fn has_checks(&self) -> bool {
        self.has_deferred_triggers || !self.row_locks.is_empty()
    }

    /// The statements that complete the transaction's writes, after which the server knows the required votes.
    pub(super) fn take_checks(&mut self) -> Vec<String> {
        let triggers = std::mem::take(&mut self.has_deferred_triggers)
            .then(|| "set constraints all immediate".to_owned());
        let locks = Vec::from_iter(std::mem::take(&mut self.row_locks)).join(",");
        let claim = || {
            format!("select synapsedb.claim_row_locks({})", quote::literal(&format!("[{locks}]")))
        };
        triggers.into_iter().chain((!locks.is_empty()).then(claim)).collect()
    }
}

impl Session {
    /// Moves the transaction to the owner of `shard` if possible, and waits until its node has caught up.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn place(
        &mut self,
        shard: Option<Shard>,
        mut checkout: Checkout,
    ) -> Result<Option<Checkout>, Termination> {
        self.retry.forbid();
        if let Some(wait) = self.shards.message.remote.wait.take() {
            return self.await_remote(wait, checkout).await;
        }
        if std::mem::take(&mut self.shards.message.awaits_move) {
            self.worker.routes.cluster.shard_pause.ended().await;
            self.shards.transaction.has_caught_up = false;
            self.inbox.set_fresh(true);
            return Ok(Some(checkout));
        }
        if let Some(shard) = shard {
            let Some(moved) = self.move_to_owner(shard, checkout).await? else {
                self.reset_shard_state();
                return Ok(None);
            };
            checkout = moved;
        }
        self.shards.message.is_placed =
            self.shards.has_own_consistency || self.await_owners(checkout.server.node()).await;
        self.inbox.set_fresh(true);
        Ok(Some(checkout))
    }

    /// Whether a move of shards is in progress that does not wait for the transaction.
    pub(super) fn is_held_by_move(&self) -> bool {
        !self.entry.uses_shard_map.get() && self.worker.routes.cluster.shard_pause.is_on()
    }

    /// Makes moves of shards wait for the transaction. Returns false if the transaction must wait for a move instead.
    pub(super) fn try_use_shard_map(&self) -> bool {
        self.entry.uses_shard_map.set(!self.is_held_by_move());
        self.entry.uses_shard_map.get()
    }

    /// Discards the state of a transaction that has ended.
    pub(super) fn reset_shard_state(&mut self) {
        (self.shards.transaction, self.shards.message) = Default::default();
        self.entry.uses_shard_map.set(false);
    }

    /// Forgets the session's last node if the next transaction will wait for all owners anyway.
    pub(super) fn leave_home(&mut self) {
        if self.shards.catalog.is_some()
            && !self.shards.has_own_consistency
            && self.entry.client.endpoint == Endpoint::Write
        {
            self.reading.home = None;
        }
    }

    /// Has the notifications of the channels that a query string listens to relayed from the other nodes.
    pub(super) fn note_channels(&mut self, text: &[u8]) {
        let (Some(service), Some(database)) =
            (&self.worker.routes.cluster.shards, self.database_id())
        else {
            return;
        };
        for statement in commits::texts(text) {
            if let Some(channel) = targets::channel(statement, "listen") {
                self.shards.transaction.has_caught_up &=
                    !self.shards.channels.insert(service.relay(database, &channel));
            } else if let Some(channel) = targets::channel(statement, "unlisten") {
                self.shards.channels.remove(channel.as_str());
            }
        }
    }

    /// Returns false if the node no longer takes writes.
    async fn await_owners(&mut self, node: NodeId) -> bool {
        let (cluster, started) = (Arc::clone(&self.worker.routes.cluster), Instant::now());
        let (Some(service), Some(database)) = (&cluster.shards, self.database_id()) else {
            return true;
        };
        let mut state = cluster.state.clone();
        loop {
            let result = tokio::select! {
                result = service.catch_up(database, node) => result,
                _ = state.wait_for(|state| !state.is_writer(database, node)) => {
                    Err(anyhow::anyhow!("it no longer takes writes"))
                }
            };
            match result {
                Ok(catalog) => {
                    (self.shards.catalog, self.shards.transaction.has_caught_up) =
                        (Some(catalog), true)
                }
                Err(error)
                    if started.elapsed() >= self.worker.config().node_wait(Endpoint::Write) =>
                {
                    let message = format!(
                        "node {node} has not applied the commits of all shard owners: {error:#}"
                    );
                    let hint =
                        "Retry the transaction. `synapsedb status` shows the state of the nodes.";
                    self.shards.message.refusal =
                        Some(raise("40001", &message, "The statement was not executed.", hint));
                }
                Err(_) => {
                    tokio::time::sleep(Duration::from_millis(self.worker.config().retry_ms)).await;
                    if cluster.state.borrow().is_writer(database, node) {
                        continue;
                    }
                    return false;
                }
            }
            return true;
        }
    }
}
