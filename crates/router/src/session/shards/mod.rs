//! Session-level sharding: moves a transaction to the owner of its first key, and waits for that node to catch up.
//!
//! Routing is only an optimization. The server's triggers report a write that needs votes, and the commit is then
//! intercepted as for a global commit scope.

pub(super) mod bind;
pub(super) mod cache;
mod demand;
mod local;
mod module;
mod permit;
mod placement;
mod plans;
mod prepared;
mod primary_locks;
pub(super) mod remote;
mod remote_shards;
pub(super) mod request;
mod rewriting;
mod rounds;
mod row_locks;
mod row_versions;
mod statement;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::Shard;
use synapsedb_core::state::Level;
use synapsedb_cross_shard::Permit;
use synapsedb_pg::quote;
use synapsedb_pg::sql::traits::{Flags, contains};
use synapsedb_pg::sql::{commits, targets};

use super::commit::violation::Repetitions;
use super::context::SessionContext;
use local::Visit;
pub(super) use module::Sharding;
use remote::Wait;

/// The SQLSTATE of the message with which the server reports that a transaction needs votes, or, if the message
/// names a column, row locks on other nodes.
const NEEDS_VOTES: &str = "SY004";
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
    pub(super) row_locks: row_locks::RowLocks,
    pub(super) violations: Repetitions,
    prepared: prepared::PreparedTexts,
    channels: BTreeSet<Arc<str>>,
    /// The session may have created a temporary object, which can hide or read a partially stored table.
    has_temporary: bool,
    /// The session's default isolation level was last seen to be other than `READ COMMITTED`.
    keeps_snapshots: bool,
}

/// The known state of the current transaction.
#[derive(Default)]
struct Transaction {
    /// The transaction's node has caught up for the current request, or for its snapshot if it keeps that.
    has_caught_up: bool,
    /// The transaction's node has caught up at least once.
    has_round: bool,
    /// When the transaction started, if it did not wait for the other owners. Its commit must follow the commits before
    /// that time.
    deferred: Option<Instant>,
    /// The transaction has written before its node had caught up.
    owes_wait: bool,
    /// The transaction may have chosen an isolation level other than `READ COMMITTED`.
    may_keep_snapshot: bool,
    /// Whether the transaction is certain to keep its first snapshot, once that is known.
    keeps_snapshot: Option<bool>,
    /// The transaction has run a statement that takes a snapshot.
    has_snapshot: bool,
    visit: Visit,
    /// The transaction stays on its node.
    is_bound: bool,
    imports_snapshot: bool,
    /// The digest of the statement that chose the transaction's node.
    routed_by: Option<u64>,
    /// The value that the transaction has assigned to `synapsedb.shard_key`.
    key: Option<Vec<u8>>,
    /// The rows that the transaction locks while a member runs an earlier release. They are written before the commit.
    claimed_rows: BTreeSet<String>,
    /// The transaction's computed SQL may have locked a distributed table.
    may_lock_tables: bool,
    /// The transaction may have locked any table against writes.
    records_table_locks: bool,
    /// One of the transaction's statements names `setval`.
    sets_sequence: bool,
    /// Deferred triggers may be pending.
    has_deferred_triggers: bool,
    remote: remote::Remote,
}

/// The processing state of the client's current message, which may be processed several times.
#[derive(Default)]
struct Message {
    stage: Stage,
    has_noted_execute: bool,
    lock: primary_locks::Attempt,
    /// If the message is a CALL or DO, it must run in a transaction block, whose commit can be intercepted.
    wraps_routine: bool,
    /// The statement that raises the error with which the message fails.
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

/// The condition that a message waits for.
pub(crate) enum ShardWait {
    /// A move to the owner of this shard, or else to the primary, after which the message is examined again.
    Move(Option<Shard>),
    /// The transaction's node catching up with all owners.
    Owners,
    /// The end of a move of shards, after which the message is examined again.
    ShardMove,
    Remote(Wait),
    /// The result of the message's advisory lock request on the primary.
    Lock,
}

impl Transaction {
    /// The next statement must see the commits that have been acknowledged by then.
    fn expire_catch_up(&mut self) {
        (self.has_caught_up, self.has_round, self.deferred) = (false, false, None);
    }

    /// Deferred triggers take new snapshots, so they wait like a statement. Those of shard-local writes need not.
    fn precede_deferred_triggers(&mut self) {
        if self.has_round && !self.has_caught_up {
            (self.owes_wait, self.deferred) = (true, None);
        }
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
        let transaction = &self.transaction;
        transaction.has_deferred_triggers
            || transaction.records_table_locks
            || !transaction.claimed_rows.is_empty()
            || self.row_locks.needs_votes()
    }

    /// The statements that complete the transaction's writes, after which the server knows the required votes.
    pub(super) fn take_checks(&mut self) -> Vec<String> {
        let triggers = std::mem::take(&mut self.transaction.has_deferred_triggers)
            .then(|| "set constraints all immediate".to_owned());
        if triggers.is_some() && self.has_deferrable_triggers() {
            self.row_locks.note_deferred_triggers();
        }
        let locks = Vec::from_iter(std::mem::take(&mut self.transaction.claimed_rows)).join(",");
        let claim = || {
            format!("select synapsedb.claim_row_locks({})", quote::literal(&format!("[{locks}]")))
        };
        let has_routine = triggers.is_some()
            && self.transaction.remote.has_routine
            && self.has_deferrable_triggers();
        let permit = has_routine.then(|| Permit::ROUTINES_SQL.to_owned());
        let tables = std::mem::take(&mut self.transaction.may_lock_tables)
            .then(|| "select synapsedb.check_table_locks()".to_owned());
        let record = std::mem::take(&mut self.transaction.records_table_locks)
            .then(|| "select synapsedb.record_table_locks()".to_owned());
        let claims = (!locks.is_empty()).then(claim);
        [permit, triggers, tables, record, claims, self.row_locks.take_vote_check()]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether the database has distributed tables.
    pub(super) fn is_distributed(&self) -> bool {
        self.catalog.is_some()
    }

    pub(super) fn has_row_locks(&self) -> bool {
        let transaction = &self.transaction;
        self.row_locks.has_any()
            || transaction.records_table_locks
            || !transaction.claimed_rows.is_empty()
    }

    /// The server has listed a row that other nodes must lock.
    pub(super) fn note_lock_request(&mut self, context: &SessionContext) {
        if has_lock_sessions(context) {
            self.row_locks.note_request();
        }
    }

    /// Whether other nodes still hold locks of the transaction that has just ended.
    pub(super) fn is_releasing_locks(&self) -> bool {
        self.primary_locks.is_releasing() || self.row_locks.is_releasing()
    }

    /// The server has responded to all requests, and reports this status.
    pub(super) fn responded(&mut self, status: u8) {
        self.transaction.remote.responded();
        let Transaction { has_caught_up, keeps_snapshot, has_snapshot, .. } = &mut self.transaction;
        *has_caught_up &= *has_snapshot && *keeps_snapshot == Some(true);
        self.row_locks.responded(status);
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
        self.row_locks.note_move();
        self.transaction.has_snapshot = false;
        self.transaction.expire_catch_up();
    }

    /// Discards the state of a transaction that has ended.
    pub(super) fn end_transaction(&mut self, context: &SessionContext) {
        (self.transaction, self.message) = Default::default();
        context.entry.uses_shard_map.set(false);
        self.primary_locks.start_release(context);
        self.row_locks.end_transaction();
    }

    /// Requests that other nodes relay the notifications of the channels on which a query string listens.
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
}

/// Whether all agents can lock rows for the transactions of other nodes.
fn has_lock_sessions(context: &SessionContext) -> bool {
    context.cluster().state.borrow().level >= Level::CONTAINMENT
}
