//! Reports on replication (status, lag and conflicts), and the [`Handle`] through which other components query it.

pub mod api;
pub(crate) mod conflicts;
pub(crate) mod flow_control;
pub(crate) mod lag;
mod last_commit;
pub(crate) mod late_transactions;
mod lock_holders;
pub(crate) mod orphan_periods;
pub(crate) mod polled_changes;
pub(crate) mod position;
pub(crate) mod probe;
pub(crate) mod server_start;
mod shards;
pub(crate) mod status;
mod takeover;
mod unlogged;
mod waits;
pub(crate) mod write_detector;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::replication_service::{
    OutcomeQuery, PolledChanges, Position, PositionError, ReplicationService,
};
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_core::durability::Class;
use synapsedb_core::ids::{Epoch, Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::report::Report;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_publisher::durability::Durability;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::outcome;
use synapsedb_replica::terms::{TermTracker, Verdict};
use synapsedb_replica::this_node::progress::AppliedPositions;
use synapsedb_spool::{Frame, Spool};
use synapsedb_transactions::two_phase::{self, TwoPhase};
use synapsedb_verification::obsolete::{self, SchemaComparison};
use synapsedb_verification::verify::Comparisons;
use tokio::sync::watch;

use api::StatusBody;
use orphan_periods::OrphanPeriod;

/// The subsystems of replication that the [`Handle`] queries.
pub(crate) struct Subsystems {
    pub(crate) recent: Arc<RecentWrites>,
    pub(crate) durability: Arc<Durability>,
    pub(crate) sequences: Arc<synapsedb_sequences::Sequences>,
    pub(crate) comparisons: Arc<Comparisons>,
    pub(crate) two_phase: Arc<TwoPhase>,
    pub(crate) positions: position::PositionSession,
    pub(crate) publication: polled_changes::Publication,
    pub(crate) server_start: server_start::ServerStart,
    pub(crate) flow: Arc<flow_control::FlowControl>,
}

/// Queries the state of replication.
#[derive(Clone)]
pub struct Handle {
    pub(crate) parts: Arc<Subsystems>,
}

impl Handle {
    pub(crate) fn new(parts: Arc<Subsystems>) -> Self {
        Self { parts }
    }

    /// The current status of all parts of replication.
    pub fn status(&self) -> StatusBody {
        status::collect(&self.parts)
    }

    /// Why this node is not ready, if it is not.
    /// Replication must be running, and must not lag behind an up-to-date majority.
    pub fn not_ready(&self) -> Option<String> {
        let terms = &self.parts.recent.terms;
        // Read first: the check may find orphans between the two reads.
        let unchecked =
            (!terms.is_checked()).then_some("the node has not been checked for orphans yet");
        terms
            .own_orphans()
            .or_else(|| status::not_ready(&self.parts))
            .or(unchecked.map(str::to_owned))
    }

    /// Checks that all databases have reached the target of the last restore.
    ///
    /// # Errors
    /// Transactions from the archive are still being applied.
    pub fn check_recovered(&self) -> Result<(), synapsedb_replica::this_node::scope::Recovering> {
        self.parts.recent.node.scope.server.check_recovered()
    }

    /// The running members that this node has not caught up with, a sentence each.
    pub fn lag_warnings(&self) -> Vec<String> {
        status::lag_warnings(&self.parts)
    }

    /// The expected time to apply the transactions that have been received from the primary.
    pub fn catch_up_ms(&self) -> u64 {
        self.parts.flow.catch_up_ms()
    }

    /// Whether this node is ready and has caught up with every running member.
    pub fn has_caught_up(&self) -> bool {
        self.not_ready().is_none() && self.lag_warnings().is_empty()
    }

    /// Like [`Self::has_caught_up`], but also true if a member has been down since the database was created.
    pub fn can_own_shards(&self) -> bool {
        let node = &self.parts.recent.node;
        self.not_ready().is_none()
            && node.gaps.cause().is_none()
            && node.raft.state().suspects.get(node.identity.node, node.database()).is_none()
            && status::follows_running_members(&self.parts)
    }

    /// Warnings that do not affect readiness, such as rows that differ from those of other nodes.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = status::warnings(&self.parts);
        warnings.extend(self.stranded_warning());
        warnings.extend(self.parts.sequences.warnings());
        let discarded = self.parts.recent.node.metrics.unresolved_orphans.get();
        if discarded > 0 {
            warnings.push(format!(
                "{discarded} transaction(s) that may have been acknowledged were discarded after a failover: see \
                 `synapsedb orphans ls`"
            ));
        }
        if !self.parts.recent.marking.is_allowed() {
            warnings.push(
                "endpoint transactions cannot be marked, so a failover can split them: GRANT EXECUTE ON FUNCTION \
                 pg_logical_emit_message TO PUBLIC, for each of its signatures"
                    .to_owned(),
            );
        }
        warnings
    }

    /// Reports the rows that unique conflicts have deleted, until they are dismissed.
    pub(crate) fn kept_rows_warning(&self) -> Option<String> {
        conflicts::kept::warning(&self.parts.recent.node)
    }

    /// Discards the quarantined changes and verification results whose cause no longer exists.
    ///
    /// # Errors
    /// The server, or the origin of a quarantined change, does not respond.
    pub async fn discard_obsolete(&self, comparison: &SchemaComparison) -> Result<()> {
        obsolete::discard(&self.parts.comparisons, comparison).await
    }

    /// Whether the slot exists and the startup safety check has passed.
    pub fn may_publish(&self) -> watch::Receiver<bool> {
        self.parts.recent.node.activity.prepared()
    }

    /// The applied position of every origin.
    pub fn applied(&self) -> &AppliedPositions {
        &self.parts.recent.node.applied
    }

    /// For every origin, including this node, the commit LSN of a transaction at or after the last DDL that was
    /// published or applied here. It can differ between nodes that have the same DDL.
    pub fn last_ddl(&self) -> watch::Receiver<VersionVector> {
        self.applied().last_ddl.watch()
    }

    /// The replicated DDL that has not completed on this node, and the drains that wait for it.
    pub fn background_ddl(&self) -> &synapsedb_replica::this_node::background_ddl::BackgroundDdl {
        &self.parts.recent.node.background_ddl
    }

    /// Notifies a polling loop when users have written, on this node or another.
    pub fn watch_writes(&self) -> synapsedb_replica::this_node::user_writes::WriteWatch {
        self.parts.recent.node.writes.watch()
    }

    /// The local spool of each of the other nodes, by node and incarnation.
    pub fn received(&self) -> BTreeMap<(NodeId, Incarnation), Spool> {
        let recent = &self.parts.recent;
        let others = recent.spools.all().into_iter();
        let others = others.filter(|(origin, _)| *origin != recent.node.identity.node);
        others.map(|(origin, (life, spool))| ((origin, life), spool)).collect()
    }

    /// Whether another node's complete transaction, whose first frame is `first`, takes effect.
    ///
    /// # Errors
    /// The spool cannot be read.
    pub async fn verdict(&self, spool: &Spool, lsn: Lsn, first: &Frame) -> Result<Verdict> {
        let stamp = TermTracker::stamp(spool, lsn, first.is_last().then_some(first)).await?;
        self.parts.recent.terms.decide(spool, lsn, stamp).await
    }

    /// The periods in which this node contained orphans.
    ///
    /// # Errors
    /// The server or the spool reports an error.
    pub async fn orphan_periods(&self) -> Result<Vec<OrphanPeriod>> {
        orphan_periods::all(&self.parts.recent).await
    }

    /// The last transaction of every origin that is in a spool here. It needs no server.
    pub fn spooled(&self) -> VersionVector {
        self.parts.recent.spools.tails()
    }

    /// The database that this instance replicates.
    pub fn database_id(&self) -> synapsedb_core::database::DatabaseId {
        self.parts.recent.node.database()
    }

    /// The state of the local node in this database.
    pub fn this_node(&self) -> Arc<synapsedb_replica::this_node::ThisNode> {
        self.parts.recent.node.clone()
    }

    /// The agent's session for short statements that set nothing and wait for no lock.
    pub async fn shared_sql(&self) -> synapsedb_pg::Result<Arc<Client>> {
        self.parts.recent.node.shared_sql().await
    }

    /// Makes the following transactions reload what is cached about their tables.
    pub fn invalidate_tables(&self) {
        self.parts.recent.catalog_changed();
    }

    /// The coordinator of global transactions.
    pub fn transactions(&self) -> Arc<dyn TransactionService> {
        Arc::new(two_phase::Service(self.parts.two_phase.clone()))
    }

    /// Waits until this node has committed the global transactions that its decision log has committed so far.
    pub async fn transactions_are_caught_up(&self) {
        two_phase::await_decided(&self.parts.recent).await;
    }

    /// The lease clock time by which the previous components of this database had stopped.
    pub fn previous_stop_ms(&self) -> u64 {
        self.parts.recent.node.scope.previous_stop_ms
    }

    /// Whether a disk of this node is nearly full.
    pub fn is_short_of_space(&self) -> bool {
        self.parts.recent.node.space.told().is_some()
    }
}

impl ReplicationService for Handle {
    fn position_of(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Position, PositionError>> {
        Box::pin(position::position_of(&self.parts, node, timeout))
    }

    fn acknowledged_by(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<VersionVector, PositionError>> {
        Box::pin(position::acknowledged_by(&self.parts, node, timeout))
    }

    fn wait_for_position(
        &self,
        node: NodeId,
        target: VersionVector,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), PositionError>> {
        Box::pin(position::wait_for(&self.parts, node, target, timeout))
    }

    fn outcome<'a>(
        &'a self,
        node: NodeId,
        query: &'a OutcomeQuery,
    ) -> BoxFuture<'a, Result<Report, CallError>> {
        Box::pin(outcome::ask(&self.parts.recent, node, query))
    }

    fn quorum_size(&self) -> usize {
        self.parts.durability.status().members_needed
    }

    fn majority_epoch(&self) -> Option<Epoch> {
        let (recent, state) = (&self.parts.recent, self.parts.recent.node.raft.state());
        (state.terms.has_open() && self.parts.durability.always_awaits_majority(&state))
            .then(|| recent.terms.permitted_epoch())
    }

    fn confirm_start(&self, node: NodeId, start: String) -> BoxFuture<'_, bool> {
        Box::pin(server_start::confirm(&self.parts, node, start))
    }

    fn confirm_commit(&self, node: NodeId, pid: u32) -> BoxFuture<'_, bool> {
        Box::pin(synapsedb_publisher::durability::interrupted::confirm(
            &self.parts.durability,
            node,
            pid,
        ))
    }

    fn publish(&self, node: NodeId, changes: PolledChanges) -> BoxFuture<'_, Result<()>> {
        Box::pin(polled_changes::publish(&self.parts, node, changes))
    }

    fn promises_quorum(&self) -> bool {
        self.parts.durability.promises_quorum()
    }

    fn endpoint_synchronous_commit(&self) -> Option<&'static str> {
        // This also applies if `class` is as strong, because during an update the primary can still default to `local`.
        let config = &self.parts.recent.node.config.durability;
        (config.endpoint_class > Some(Class::Local))
            .then(|| synapsedb_publisher::durability::settings::level(config.class_at_endpoints()))
    }

    fn commit_delay(&self) -> Duration {
        self.parts.flow.delay()
    }

    fn may_write_markers(&self) -> bool {
        self.parts.recent.marking.is_allowed()
    }

    fn is_scope_configured(&self) -> bool {
        self.parts.recent.marking.is_scope_configured()
    }

    fn replicates_large_objects(&self) -> bool {
        self.parts.recent.marking.replicates_large_objects()
    }
}
