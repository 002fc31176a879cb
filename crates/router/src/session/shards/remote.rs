//! The session's access to shards that its node does not store.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use synapsedb_cluster::shard_service::{Catalog, Ticket, TicketRequest};
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use synapsedb_cross_shard::{Refusal, Unguarded};

use super::permit::Preamble;
use super::plans::Plans;
use super::{NOT_EXECUTED, RETRY, ShardState};
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;

/// How many cursors of one transaction can read other nodes.
const CURSORS_MAX: usize = 8;

/// The state of the current transaction on one backend.
#[derive(Default)]
pub(crate) struct Remote {
    backend: Option<(NodeId, u32)>,
    /// The catalog of the transaction's node, unless the session has it from the wait for all owners.
    pub(super) catalog: Option<Arc<Catalog>>,
    /// The ticket for the whole transaction.
    pub(super) ticket: Option<Box<dyn Ticket>>,
    /// Whether that ticket has the snapshots of a transaction in `REPEATABLE READ`.
    pub(super) is_repeatable: bool,
    holds_commits: bool,
    /// The tickets of statements, and whether each must outlast its request.
    pub(super) statements: Vec<(Box<dyn Ticket>, bool)>,
    pub(super) has_snapshot: bool,
    /// The transaction may have written or truncated shards that its node lacks.
    pub(super) has_borrowed: bool,
    /// See [`synapsedb_cross_shard::Needs::upserts`].
    pub(super) upserts: std::collections::BTreeSet<String>,
    /// The transaction may have defined an object that the catalog lacks.
    pub(super) has_new_object: bool,
    /// The transaction has used a shard-local routine.
    pub(super) has_routine: bool,
    pub(super) unguarded: Unguarded,
}

/// The processing state of the current message.
#[derive(Default)]
pub(crate) struct RemoteMessage {
    pub(super) has_tried_move: bool,
    pub(super) is_done: bool,
    pub(super) snapshots: Option<Box<dyn Ticket>>,
    /// The statement that raises the error of a failed wait.
    pub(super) failure: Option<String>,
    /// The text that replaces the client's.
    pub(super) rewritten: Option<Vec<u8>>,
    pub(super) plans: Plans,
    pub(super) preamble: Option<Preamble>,
}

/// The reason why a message waits.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    Move(NodeId),
    Catalog,
    /// [`Remote::ticket`], with snapshots of these shards if any.
    TransactionTicket(Option<ShardSet>),
    /// [`RemoteMessage::snapshots`].
    Snapshots(ShardSet),
}

/// Why a message does not continue now.
pub(super) enum Stop {
    Wait(Wait),
    /// The server is resolving one of its statements.
    Plan,
    Refuse(Refusal),
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refuse(refusal)
    }
}

impl Remote {
    /// Resets the state if the transaction has moved to another backend.
    pub(crate) fn follow(&mut self, server: &Connection) {
        let backend = Some((server.node(), server.cancel.pid()));
        if self.backend != backend {
            *self = Self { backend, ..Self::default() };
        }
    }

    /// A statement that ends the transaction is being sent, and another transaction may follow in the same request.
    pub(crate) fn ends(&mut self) {
        self.statements.extend(self.ticket.take().map(|ticket| (ticket, false)));
        (self.has_snapshot, self.is_repeatable, self.catalog) = (false, false, None);
    }

    /// The server has responded to all requests.
    pub(crate) fn responded(&mut self) {
        self.statements.retain(|(_, is_cursor)| *is_cursor);
        self.statements.drain(..self.statements.len().saturating_sub(CURSORS_MAX));
        self.release_commits();
    }

    fn release_commits(&mut self) {
        if std::mem::take(&mut self.holds_commits) {
            self.statements
                .iter()
                .map(|(ticket, _)| ticket)
                .chain(&self.ticket)
                .for_each(|ticket| ticket.release_commits());
        }
    }
}

impl ShardState {
    /// Whether the transaction may have run an upsert on this table, or on any if the table is unknown.
    pub(crate) fn has_upsert(&self, table: Option<&str>) -> bool {
        let mut upserts = self.transaction.remote.upserts.iter();
        upserts.any(|name| name.is_empty() || table.is_none_or(|table| table == name))
    }

    /// Whether the commit must distinguish upsert keys from other keys. A server of release 0.3.0 cannot report them.
    pub(crate) fn needs_keys(&self) -> bool {
        let schema = self.catalog.as_ref().and_then(|catalog| catalog.partial.as_ref());
        self.has_upsert(None) && schema.is_some_and(|schema| schema.is_guarded)
    }

    pub(crate) fn rewritten(&self) -> Option<Vec<u8>> {
        self.message.remote.rewritten.clone()
    }

    /// The backend has taken its snapshots, and the transaction may wait for one that must commit first.
    pub(crate) fn release_commits(&mut self) {
        self.transaction.remote.release_commits();
    }

    pub(crate) fn note_move_attempt(&mut self) {
        self.message.remote.has_tried_move = true;
    }

    /// Provides what the current message waits for.
    pub(crate) async fn await_remote(
        &mut self,
        context: &SessionContext,
        wait: Wait,
        server: &Connection,
        has_written: bool,
    ) {
        let started = Instant::now();
        while let Err(error) = self.obtain(context, wait, server).await {
            // An open transaction may hold locks for which the awaited commits wait.
            let is_final = has_written && server.status != b'I';
            if is_final || started.elapsed() >= context.worker.config().node_wait(Endpoint::Read) {
                let failure = raise("40001", &format!("{error:#}"), NOT_EXECUTED, RETRY);
                self.message.remote.failure = Some(failure);
                break;
            }
            tokio::time::sleep(Duration::from_millis(context.worker.config().retry_ms)).await;
        }
    }

    async fn obtain(
        &mut self,
        context: &SessionContext,
        wait: Wait,
        server: &Connection,
    ) -> anyhow::Result<()> {
        let known = context.cluster().shards.clone().zip(context.database_id());
        let (service, database) = known.context("the database has been dropped")?;
        let remote = &mut self.transaction.remote;
        let ticket = |snapshot, is_repeatable| {
            let request = TicketRequest {
                pid: server.cancel.pid(),
                role: context.account.user.clone(),
                snapshot,
                is_repeatable,
            };
            service.ticket(database, server.node(), request)
        };
        match wait {
            Wait::Move(_) | Wait::Catalog => {
                remote.catalog = Some(service.catch_up(database, server.node()).await?.catalog)
            }
            Wait::TransactionTicket(shards) => {
                remote.ticket = Some(ticket(shards, shards.is_some()).await?);
                remote.is_repeatable = shards.is_some();
                remote.holds_commits |= shards.is_some();
            }
            Wait::Snapshots(shards) => {
                self.message.remote.snapshots = Some(ticket(Some(shards), false).await?);
                remote.holds_commits = true;
            }
        }
        Ok(())
    }
}
