//! The session's part in sharding: moves a transaction to the owner of its first key, and has that node catch up.
//!
//! Routing is only an optimization. The server's triggers report a write that needs votes, and the commit is then
//! intercepted as for a global commit scope.

pub(super) mod bind;
pub(super) mod cache;
mod demand;
mod local;
mod permit;
mod placement;
mod plans;
mod primary_locks;
pub(super) mod remote;
mod remote_shards;
pub(super) mod request;
mod row_versions;
mod statement;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::Shard;
use synapsedb_cross_shard::Permit;
use synapsedb_pg::quote;
use synapsedb_pg::sql::traits::{Flags, contains};
use synapsedb_pg::sql::{commits, targets};

use super::context::SessionContext;
use super::routing::router_settings::raise;
use crate::config::Endpoint;
use local::{DeferredWait, Visit};
use remote::Wait;

/// The SQLSTATE of the message with which the server reports that a transaction needs votes.
pub(super) const NEEDS_VOTES: &str = "SY004";
/// The hint for a transaction that needs votes and cannot be prepared.
pub(super) const HINT: &str = "The transaction needs two-phase commit for its shards. Run this statement in a \
    separate transaction, or start with SET LOCAL synapsedb.shard_key and write only rows with that key.";
const NOT_EXECUTED: &str = "The statement was not executed.";
const RETRY: &str = "Retry the transaction. `synapsedb status` shows the state of the nodes.";

/// The state of a session in a database with distributed tables.
#[derive(Default)]
pub(crate) struct ShardState {
    /// Absent while no table is distributed.
    catalog: Option<Arc<Catalog>>,
    transaction: Transaction,
    message: Message,
    pub(super) primary_locks: primary_locks::PrimaryLocks,
    /// The rows that the statements of SQL's PREPARE lock.
    prepared_locks: BTreeSet<String>,
    channels: BTreeSet<Arc<str>>,
    /// It may have created a temporary object, which can hide or read a partially stored table.
    has_temporary: bool,
    /// Its default isolation level was last seen to be other than `READ COMMITTED`.
    keeps_snapshots: bool,
}

/// What is known about the current transaction.
#[derive(Default)]
struct Transaction {
    /// Its node has caught up since it began or last requested a lock.
    has_caught_up: bool,
    deferred: Option<DeferredWait>,
    /// It has written before its node had caught up.
    owes_wait: bool,
    /// It may have chosen another isolation level than `READ COMMITTED`.
    may_keep_snapshot: bool,
    visit: Visit,
    /// It stays on its node.
    is_bound: bool,
    imports_snapshot: bool,
    /// The digest of the statement that chose its node.
    routed_by: Option<u64>,
    /// The value that it has given to `synapsedb.shard_key`.
    key: Option<Vec<u8>>,
    row_locks: BTreeSet<String>,
    /// Deferred triggers may be pending.
    has_deferred_triggers: bool,
    remote: remote::Remote,
}

/// What has been done for the client's current message, which may be processed several times.
#[derive(Default)]
struct Message {
    stage: Stage,
    lock: primary_locks::Attempt,
    /// If it is a CALL or DO, it must run in a transaction block, whose commit can be intercepted.
    wraps_routine: bool,
    /// The statement that raises the error with which it fails.
    refusal: Option<String>,
    remote: remote::RemoteMessage,
}

#[derive(Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Unplaced,
    /// The transaction is on the node on which the message runs.
    Placed,
    /// The message's effects have been recorded too.
    Recorded,
}

/// What a message waits for.
pub(crate) enum ShardWait {
    /// A move to the owner of this shard, or else to the primary, after which the message is examined again.
    Move(Option<Shard>),
    /// Its node to catch up with all owners.
    Owners,
    /// The end of a move of shards, after which the message is examined again.
    ShardMove,
    Remote(Wait),
    /// The result of its advisory lock on the primary.
    Lock,
}

impl Transaction {
    /// The next statement must see the commits that have been acknowledged by then.
    fn expire_catch_up(&mut self) {
        (self.has_caught_up, self.deferred) = (false, None);
    }

    /// Records the settings that restrict shard-local statements.
    fn note_settings(&mut self, text: &[u8], traits: Flags) {
        if traits.has(Flags::UTILITY.with(Flags::MAY_SET).with(Flags::SETS_LOCALLY)) {
            self.may_keep_snapshot |=
                contains(text, b"repeatable") || contains(text, b"serializable");
        }
    }
}

impl ShardState {
    /// Whether [`Self::take_checks`] returns anything.
    pub(super) fn has_checks(&self) -> bool {
        self.transaction.has_deferred_triggers || !self.transaction.row_locks.is_empty()
    }

    /// The statements that complete the transaction's writes, after which the server knows the required votes.
    pub(super) fn take_checks(&mut self) -> Vec<String> {
        let triggers = std::mem::take(&mut self.transaction.has_deferred_triggers)
            .then(|| "set constraints all immediate".to_owned());
        let locks = Vec::from_iter(std::mem::take(&mut self.transaction.row_locks)).join(",");
        let claim = || {
            format!("select synapsedb.claim_row_locks({})", quote::literal(&format!("[{locks}]")))
        };
        let has_routine = triggers.is_some()
            && self.transaction.remote.has_routine
            && self.has_deferrable_triggers();
        let permit = has_routine.then(|| Permit::ROUTINES_SQL.to_owned());
        permit.into_iter().chain(triggers).chain((!locks.is_empty()).then(claim)).collect()
    }

    /// Whether the database has distributed tables.
    pub(super) fn is_distributed(&self) -> bool {
        self.catalog.is_some()
    }

    pub(super) fn has_row_locks(&self) -> bool {
        !self.transaction.row_locks.is_empty()
    }

    pub(super) fn wraps_routine(&self) -> bool {
        self.message.wraps_routine
    }

    pub(super) fn note_snapshot_import(&mut self) {
        self.transaction.imports_snapshot = true;
    }

    pub(super) fn bind_to_node(&mut self) {
        self.transaction.is_bound = true;
    }

    pub(super) fn reset_message(&mut self) {
        self.message = Message::default();
    }

    pub(super) async fn await_shard_move(&mut self, context: &SessionContext) {
        context.cluster().shard_pause.ended().await;
        self.transaction.expire_catch_up();
    }

    /// The transaction has started again on another node.
    pub(super) fn note_move(&mut self) {
        self.transaction.expire_catch_up();
    }

    /// Places the current message on `node`, once that node has caught up. Returns false if it has not, and the
    /// transaction therefore must not commit its writes.
    pub(super) async fn place_on(&mut self, context: &SessionContext, node: NodeId) -> bool {
        let is_placed = self.await_owners(context, node).await;
        self.message.stage = if is_placed { Stage::Placed } else { Stage::Unplaced };
        !self.transaction.owes_wait
    }

    /// Discards the state of a transaction that has ended.
    pub(super) fn end_transaction(&mut self, context: &SessionContext) {
        (self.transaction, self.message) = Default::default();
        context.entry.uses_shard_map.set(false);
        self.primary_locks.start_release(context);
    }

    /// Has the notifications of the channels that a query string listens to relayed from the other nodes.
    pub(super) fn note_channels(&mut self, context: &SessionContext, text: &[u8]) {
        if !contains(text, b"listen") {
            return;
        }
        let (Some(service), Some(database)) = (&context.cluster().shards, context.database_id())
        else {
            return;
        };
        for statement in commits::texts(text) {
            if let Some(channel) = targets::channel(statement, "listen") {
                if self.channels.insert(service.relay(database, &channel)) {
                    self.transaction.expire_catch_up();
                }
            } else if let Some(channel) = targets::channel(statement, "unlisten") {
                self.channels.remove(channel.as_str());
            }
        }
    }

    fn has_deferrable_triggers(&self) -> bool {
        self.catalog.as_ref().is_some_and(|catalog| catalog.has_deferred_triggers)
    }

    /// Returns false if the node no longer takes writes.
    async fn await_owners(&mut self, context: &SessionContext, node: NodeId) -> bool {
        let (cluster, started) = (Arc::clone(context.cluster()), Instant::now());
        let (Some(service), Some(database)) = (&cluster.shards, context.database_id()) else {
            return true;
        };
        let mut state = cluster.state.clone();
        loop {
            let since = self
                .transaction
                .deferred
                .take()
                .map_or_else(Instant::now, |deferred| deferred.since);
            let result = tokio::select! {
                biased;
                result = service.catch_up_to(database, node, since) => result,
                _ = state.wait_for(|state| !state.is_writer(database, node)) => {
                    Err(anyhow::anyhow!("it no longer takes writes"))
                }
            };
            match result {
                Ok(catalog) => {
                    (self.catalog, self.transaction.has_caught_up) = (Some(catalog), true);
                    self.transaction.owes_wait = false;
                }
                Err(error)
                    if started.elapsed() >= context.worker.config().node_wait(Endpoint::Write) =>
                {
                    let message = format!(
                        "node {node} has not applied the commits of all shard owners: {error:#}"
                    );
                    self.message.refusal = Some(raise("40001", &message, NOT_EXECUTED, RETRY));
                }
                Err(_) => {
                    tokio::time::sleep(Duration::from_millis(context.worker.config().retry_ms))
                        .await;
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
