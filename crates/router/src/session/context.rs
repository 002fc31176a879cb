//! The handles that all parts of a session share.

use std::rc::Rc;
use std::sync::Arc;

use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_core::database::DatabaseId;

use super::worker::Worker;
use crate::config::Endpoint;
use crate::route::cluster::Cluster;
use crate::servers::account::Account;
use crate::servers::baseline::{Baseline, REPLICATION};
use crate::servers::session_entry::{Route, SessionEntry};

/// A session's worker, role and database, startup parameters, and entry in the worker's session list.
pub(crate) struct SessionContext {
    pub(super) worker: Rc<Worker>,
    pub(super) account: Rc<Account>,
    pub(super) baseline: Rc<Baseline>,
    pub(super) entry: Rc<SessionEntry>,
}

impl SessionContext {
    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.worker.routes.cluster
    }

    /// The route of the current transaction.
    pub(super) fn route(&self) -> Route {
        self.entry.route.get()
    }

    pub(super) fn is_replication(&self) -> bool {
        self.baseline.dedicated == Some(REPLICATION)
    }

    /// Whether the transactions on the current server connection are endpoint transactions.
    pub(super) fn marks_endpoint(&self) -> bool {
        self.route().to == Endpoint::Write
            && !self.is_replication()
            && self.worker.markers.may_mark(&self.account.database)
    }

    /// Whether a move of shards is in progress that does not wait for the transaction.
    pub(super) fn is_held_by_move(&self) -> bool {
        !self.entry.uses_shard_map.get() && self.cluster().shard_pause.is_on()
    }

    /// Makes moves of shards wait for the transaction. Returns false if the transaction must wait for a move instead.
    pub(super) fn try_use_shard_map(&self) -> bool {
        self.entry.uses_shard_map.set(!self.is_held_by_move());
        self.entry.uses_shard_map.get()
    }

    /// The two-phase commit coordinator of the session's database, if the database is replicated.
    pub(super) async fn transactions(&self) -> Option<Arc<dyn TransactionService>> {
        let (cluster, database) = (self.cluster(), &self.account.database);
        match cluster.additional(database) {
            Some(additional) => additional.transactions().await,
            None => cluster.transactions.clone().filter(|_| cluster.is_main(database)),
        }
    }

    /// The identifier of the session's database, if the database is replicated.
    pub(super) fn database_id(&self) -> Option<DatabaseId> {
        self.cluster().database_id(&self.account.database)
    }

    /// Whether reads may go to a node other than the one on which the session writes.
    pub(super) fn may_read_elsewhere(&self) -> bool {
        let Route { to, guarded } = self.route();
        self.policy() != Endpoint::Write
            && !guarded
            && !(to == Endpoint::Write && self.has_own_backend())
    }

    /// Whether the transaction is on its node only to write, so that the node does not become the session's home.
    pub(super) fn roams(&self) -> bool {
        let writes = self.route().to == Endpoint::Write;
        writes && self.policy() == Endpoint::Split && !self.has_own_backend()
    }

    /// Pins the connection to the client from now on.
    pub(super) fn pin(&self, why: &'static str) {
        self.entry.pin.set(Some(why));
    }

    /// Whether the session has state that would be lost with its server connection.
    pub(super) fn is_pinned(&self) -> bool {
        self.entry.pin.get().is_some()
    }

    /// Whether the session's transactions are routed to a backend that serves no other client.
    pub(super) fn has_own_backend(&self) -> bool {
        self.baseline.dedicated.is_some_and(|why| why != REPLICATION)
    }

    /// Whether the session keeps its server connection between transactions.
    pub(super) fn keeps_server(&self) -> bool {
        self.is_pinned() || self.has_own_backend()
    }

    /// The endpoint whose rules route the session.
    pub(super) fn policy(&self) -> Endpoint {
        self.entry.policy.get()
    }
}
