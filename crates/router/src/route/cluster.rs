//! This agent's view of the cluster, and its local server.

use std::path::PathBuf;
use std::sync::Arc;

use synapsedb_cluster::database_service::{AdditionalDatabase, DatabaseService};
use synapsedb_cluster::maintenance_service::MaintenanceService;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_cluster::shard_service::ShardService;
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_cluster::{gossip, peers, postgres};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::choose::RouteError;
use super::effect_catalogs::EffectCatalogs;
use super::permit::Permit;
use super::schema_version::SchemaVersion;
use super::write_pause::WritePause;
use crate::wire::handover::Handover;

/// The PostgreSQL server of this agent's node.
#[derive(Clone, Debug)]
pub struct LocalServer {
    /// The connection parameters of the agent's superuser.
    pub control: synapsedb_pg::Config,
    /// The path of its Unix socket, through which client sessions connect.
    pub socket: Option<PathBuf>,
    /// The role that may not connect through the router.
    pub reserved: Option<String>,
    /// The role with full console privileges although it is not a superuser: the owner of the cluster's database.
    pub admin: Option<String>,
}

impl LocalServer {
    /// Takes the component that runs or monitors the server. A managed server is reached through its Unix socket, so
    /// the router must reject the agent's superuser, which pg_hba.conf rejects on every other path.
    pub fn new(postgres: &postgres::Handle) -> Self {
        let (control, admin) = (postgres.local(), Some(postgres.role().to_owned()));
        match postgres.mode() {
            postgres::Mode::Managed => Self {
                socket: control.unix_socket(),
                reserved: Some(control.user.clone()),
                admin,
                control,
            },
            postgres::Mode::Attached => Self { socket: None, reserved: None, admin, control },
        }
    }
}

/// The known state of the cluster, and the connections to the other agents.
pub(crate) struct Cluster {
    /// This agent's node.
    pub(crate) own: NodeId,
    /// The cluster state.
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    /// The gossip view.
    pub(crate) view: watch::Receiver<Arc<gossip::View>>,
    pub(crate) local: Option<LocalServer>,
    pub(crate) raft: Option<synapsedb_cluster::raft::Handle>,
    pub(crate) peers: Option<peers::Handle>,
    pub(crate) replication: Option<Arc<dyn ReplicationService>>,
    pub(crate) transactions: Option<Arc<dyn TransactionService>>,
    pub(crate) maintenance: Option<Arc<dyn MaintenanceService>>,
    pub(crate) databases: Option<Arc<dyn DatabaseService>>,
    pub(crate) shards: Option<Arc<dyn ShardService>>,
    /// Triggered when this agent is stopping and accepts no new sessions.
    pub(crate) draining: CancellationToken,
    /// Active during a switchover.
    pub(crate) write_pause: WritePause,
    /// Active during a shard move. Holds back transactions that are about to depend on the shard map.
    pub(crate) shard_pause: WritePause,
    pub(crate) permit: Permit,
    pub(crate) postgres: Option<postgres::Handle>,
    pub(crate) schema: Arc<SchemaVersion>,
    pub(crate) effects: EffectCatalogs,
    pub(crate) handover: Handover,
}

impl Cluster {
    pub(crate) fn is_main(&self, database: &str) -> bool {
        self.local.as_ref().is_some_and(|local| local.control.database == database)
    }

    /// The replicated database with this name, unless it is the main database.
    pub(crate) fn additional(&self, database: &str) -> Option<Arc<dyn AdditionalDatabase>> {
        self.databases.as_ref().filter(|_| !self.is_main(database))?.find(database)
    }

    /// Whether the replication of an additional database is suspended.
    pub(crate) fn is_suspended(&self, database: &str) -> bool {
        let state = self.state.borrow();
        state.databases.existing.values().any(|one| one.suspended.is_some() && one.name == database)
    }

    /// Whether a database has distributed tables.
    pub(crate) fn is_distributed(&self, database: &str) -> bool {
        let Some((shards, id)) = self.shards.as_ref().zip(self.database_id(database)) else {
            return false;
        };
        shards.catalog(id).is_some()
            || self.state.borrow().shards_in(id).is_some_and(|map| map.has_owners())
    }

    /// The identifier of a database, if it is replicated.
    pub(crate) fn database_id(&self, database: &str) -> Option<DatabaseId> {
        if self.is_main(database) {
            Some(DatabaseId::MAIN)
        } else {
            self.state.borrow().databases.find(database)
        }
    }

    /// Like [`Self::database_id`], for a caller that has borrowed the state.
    pub(crate) fn database_id_in(
        &self,
        state: &ClusterState,
        database: &str,
    ) -> Option<DatabaseId> {
        if self.is_main(database) { Some(DatabaseId::MAIN) } else { state.databases.find(database) }
    }

    /// The error for a client of a database that a node must not serve, because the node is incomplete or suspect.
    pub(crate) fn check_sound(&self, database: &str, node: NodeId) -> Result<(), RouteError> {
        let state = self.state.borrow();
        let Some(id) = self.database_id_in(&state, database) else { return Ok(()) };
        if let Some(gap) = state.gaps.blocking(node, id) {
            let (database, cause) = (database.to_owned(), gap.cause.clone());
            return Err(RouteError::Incomplete { node, database, cause });
        }
        let suspicion = state.blocking_suspicion(node, id);
        suspicion
            .map_or(Ok(()), |suspicion| Err(RouteError::Suspect(node, suspicion.cause.clone())))
    }

    /// The replication whose positions apply to a database.
    pub(crate) fn replication_of(&self, database: &str) -> Option<Arc<dyn ReplicationService>> {
        match self.additional(database) {
            Some(additional) => Some(additional),
            None => self.replication.clone(),
        }
    }

    /// Whether another node could become the primary.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.state.borrow().present().count() > 1
    }

    /// Whether a node is the primary, or owns shards of a database.
    pub(crate) fn is_writer(&self, state: &ClusterState, database: &str, node: NodeId) -> bool {
        state.primary == Some(node) || self.is_owner(state, database, node)
    }

    /// Whether a node other than the primary owns shards of a database.
    pub(crate) fn is_owner(&self, state: &ClusterState, database: &str, node: NodeId) -> bool {
        self.database_id_in(state, database)
            .and_then(|id| state.shards_in(id))
            .is_some_and(|map| map.is_owner(node))
    }

    /// Whether the lease permits forwarding the writes of a database to a node.
    pub(crate) fn may_write_at(&self, database: &str, node: NodeId) -> bool {
        self.permit.allows(node)
            || self.permit.covers_owners() && self.is_owner(&self.state.borrow(), database, node)
    }

    /// Whether a node's agent reports that its server has stopped or is unresponsive.
    pub(crate) fn server_has_failed(&self, node: NodeId) -> bool {
        let fault =
            self.view.borrow().members.get(&node).and_then(|member| member.facts.as_ref()?.fault);
        fault == Some(gossip::Fault::Server)
    }

    /// Whether an operator has taken this agent's node out of service.
    pub(crate) fn is_in_maintenance(&self) -> bool {
        self.state.borrow().maintenance.contains_key(&self.own)
    }
}
