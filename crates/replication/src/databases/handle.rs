//! The interface of the component.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::{BoxFuture, join_all};
use synapsedb_cluster::database_service::{
    AdditionalDatabase, Admission, AlteredDatabase, DatabaseService,
};
use synapsedb_cluster::peers::CallError;
use synapsedb_cluster::replication_service::{
    OutcomeQuery, PolledChanges, Position, PositionError, ReplicationService,
};
use synapsedb_cluster::transaction_service::TransactionService;
use synapsedb_core::database::lag::NodeLags;
use synapsedb_core::database::reconcile::Phase;
use synapsedb_core::database::{DatabaseId, DatabasePositions};
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::outcome::report::Report;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::sql::statement::DatabaseCommand;
use tokio::time::timeout;

use super::archive_hold::ArchiveHold;
use super::commands::Request;
use super::entry::{Entry, InUse};
use super::instances::{ComponentFactory, Manager, WAIT_MAX};
use super::positions::Publishing;
use super::{admission, commands, properties, reopening};
use crate::monitoring;

/// Queries and resumes the additional databases. Without any, all methods return immediately.
#[derive(Clone)]
pub struct Handle(pub(super) Arc<Manager>);

impl Handle {
    /// Sets what runs for each active database in addition to replication.
    pub fn set_components(&self, factory: ComponentFactory) {
        *self.0.factory.lock() = Some(factory);
    }

    /// See [`monitoring::Handle::set_permit`].
    pub fn set_permit(&self, epoch: Epoch, until_ms: u64) {
        let mut permit = self.0.permit.lock();
        *permit = (epoch, until_ms);
        self.active().iter().for_each(|replication| replication.set_permit(epoch, until_ms));
    }

    /// The replication of each database that is active on this node.
    pub fn active(&self) -> Vec<monitoring::Handle> {
        self.0.active()
    }

    /// [`monitoring::Handle::catch_up_ms`] of each active database, by name.
    pub fn catch_up_ms(&self) -> BTreeMap<String, u64> {
        let active = self.active().into_iter();
        active
            .map(|database| (self.0.name_of(database.database_id()), database.catch_up_ms()))
            .collect()
    }

    /// A member's greatest lag in any active database, in milliseconds.
    pub fn greatest_lag_ms(&self, node: NodeId) -> u64 {
        self.0.lags.lock().greatest.get(&node).copied().unwrap_or(0)
    }

    /// See [`ArchiveHold`].
    pub fn hold_for_archive(&self) -> ArchiveHold {
        ArchiveHold::new(self.0.clone())
    }

    /// The positions that a member has received from each origin. The member's server need not run.
    pub async fn received(&self, node: NodeId, limit: Duration) -> Result<DatabasePositions> {
        self.0.positions(node, Publishing::None, limit).await
    }

    /// Like [`Self::received`], including all that the member has committed before this call.
    pub async fn committed(&self, node: NodeId, limit: Duration) -> Result<DatabasePositions> {
        self.0.positions(node, Publishing::All, limit).await
    }

    /// Waits until a member has applied `target`.
    pub async fn wait_for(
        &self,
        node: NodeId,
        target: &DatabasePositions,
        limit: Duration,
    ) -> Result<()> {
        self.0.reach(node, target, limit).await
    }

    /// Waits until this node has applied what the running members have, in one database or in all.
    pub async fn catch_up(&self, only: Option<DatabaseId>, limit: Duration) -> Result<()> {
        self.0.catch_up(only, limit).await.map(drop)
    }

    /// Requests that the replication of a database be resumed, without waiting.
    pub fn request(&self, id: DatabaseId) {
        let entry = self.0.entry(id);
        entry.touch();
        self.0.wake_unless_running(&entry);
    }

    /// Resumes the replication of a database. Returns how the agent connects to the database.
    pub async fn open(&self, id: DatabaseId) -> Result<(synapsedb_pg::Config, InUse)> {
        let (instance, in_use) = self.0.open(id).await?;
        Ok((instance.node().postgres.local(), in_use))
    }

    /// Makes the running nodes reset `ALLOW_CONNECTIONS false` for the active databases. Failures are only logged.
    pub async fn allow_connections(&self) {
        reopening::reopen_everywhere(&self.0, None).await;
    }

    /// Applies the privileges and settings that the active databases have received. After a failure, the next poll
    /// does so.
    pub async fn take_over_properties(&self) {
        let applied = join_all(self.0.instances().iter().map(|it| properties::apply(it))).await;
        for error in applied.into_iter().filter_map(Result::err) {
            tracing::warn!(
                "could not apply the latest settings of a database before accepting writes: {error:#}"
            );
        }
    }

    /// Verifies that no database contains orphans of this node's earlier terms.
    pub async fn check_no_orphans(&self, limit: Duration) -> Result<()> {
        let (state, here) = (self.0.state(), self.0.here());
        let mut concerned: Vec<_> = state.databases.existing.iter().collect();
        concerned.retain(|(_, database)| database.terms.ended().any(|term| term.node == here));
        if concerned.is_empty() {
            return Ok(());
        }
        self.committed(here, limit).await?;
        for (id, _) in concerned {
            if self.0.may_have_orphans(&self.0.entry(*id)) {
                self.0.open(*id).await?.0.replication.check_no_orphans(limit).await?;
            }
        }
        Ok(())
    }

    fn command(&self, node: NodeId, request: Request) -> BoxFuture<'static, Result<()>> {
        let manager = self.0.clone();
        let task =
            self.0.runtime.spawn(async move { commands::call(&manager, node, request).await });
        Box::pin(async { task.await? })
    }
}

impl DatabaseService for Handle {
    fn find(&self, name: &str) -> Option<Arc<dyn AdditionalDatabase>> {
        let entry = self.0.entry(self.0.state().databases.find(name)?);
        Some(Arc::new(Database { manager: self.0.clone(), entry }))
    }

    fn is_local(&self, name: &str) -> bool {
        matches!(name, "postgres" | "template1")
            || self
                .0
                .last_survey()
                .named(name)
                .is_some_and(|found| found.local.phase == Phase::Local)
    }

    fn lags(&self) -> Arc<BTreeMap<String, NodeLags>> {
        self.0.lags.lock().by_name.clone()
    }

    fn admit(&self, node: NodeId, name: &str) -> BoxFuture<'_, Admission> {
        let (manager, name) = (self.0.clone(), name.to_owned());
        let task =
            self.0.runtime.spawn(async move { admission::admit(&manager, node, &name).await });
        Box::pin(async {
            task.await
                .unwrap_or_else(|_| Admission::Unreplicated("the agent is stopping".to_owned()))
        })
    }

    fn altered(&self, node: NodeId) -> BoxFuture<'_, Result<Vec<AlteredDatabase>>> {
        let manager = self.0.clone();
        let task = self.0.runtime.spawn(async move { properties::altered(&manager, node).await });
        Box::pin(async { task.await? })
    }

    fn prepare(
        &self,
        node: NodeId,
        role: &str,
        command: &DatabaseCommand,
    ) -> BoxFuture<'_, Result<()>> {
        let Some(name) = command.exclusive.clone() else { return Box::pin(async { Ok(()) }) };
        self.command(
            node,
            Request::Hold {
                role: role.to_owned(),
                is_template: !command.names.contains(&name),
                name,
            },
        )
    }

    fn complete(&self, node: NodeId, command: DatabaseCommand) -> BoxFuture<'_, Result<()>> {
        self.command(node, Request::Complete { names: command.names, held: command.exclusive })
    }
}

/// One database, whether or not it is suspended.
#[derive(Clone)]
struct Database {
    manager: Arc<Manager>,
    entry: Arc<Entry>,
}

impl Database {
    async fn replication(&self) -> Result<monitoring::Handle> {
        if self.note_use() && !self.entry.is_ready.load(Ordering::Relaxed) {
            let Self { manager, entry } = self.clone();
            self.manager
                .runtime
                .spawn(async move { admission::await_ready(&manager, &entry).await })
                .await?;
        }
        let instance =
            self.entry.instance().context("the replication of the database is not running")?;
        Ok(instance.replication.clone())
    }

    /// A rule for markers. Without an instance, the cautious value applies.
    fn rule(&self, rule: fn(&monitoring::Handle) -> bool) -> bool {
        let instance =
            self.entry.instance().filter(|instance| instance.node().activity.is_prepared());
        instance.is_none_or(|instance| rule(&instance.replication))
    }
}

impl AdditionalDatabase for Database {
    fn id(&self) -> DatabaseId {
        self.entry.id
    }

    fn note_use(&self) -> bool {
        let is_ready = admission::is_ready(&self.manager, &self.entry);
        if is_ready {
            self.entry.touch();
        }
        !is_ready
    }

    fn await_contents(&self) -> BoxFuture<'_, ()> {
        let Self { manager, entry } = self.clone();
        let task = self.manager.runtime.spawn(async move {
            drop(timeout(2 * WAIT_MAX, commands::await_contents(&manager, entry.id)).await);
        });
        Box::pin(async { task.await.unwrap_or(()) })
    }

    fn transactions(&self) -> BoxFuture<'_, Option<Arc<dyn TransactionService>>> {
        Box::pin(async { Some(self.replication().await.ok()?.transactions()) })
    }
}

impl ReplicationService for Database {
    fn position_of(
        &self,
        node: NodeId,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Position, PositionError>> {
        Box::pin(async move {
            self.replication().await.map_err(PositionError::Server)?.position_of(node, limit).await
        })
    }

    fn acknowledged_by(
        &self,
        node: NodeId,
        limit: Duration,
    ) -> BoxFuture<'_, Result<VersionVector, PositionError>> {
        Box::pin(async move {
            let replication = self.replication().await.map_err(PositionError::Server)?;
            replication.acknowledged_by(node, limit).await
        })
    }

    fn wait_for_position(
        &self,
        node: NodeId,
        target: VersionVector,
        limit: Duration,
    ) -> BoxFuture<'_, Result<(), PositionError>> {
        Box::pin(async move {
            self.replication()
                .await
                .map_err(PositionError::Server)?
                .wait_for_position(node, target, limit)
                .await
        })
    }

    fn outcome<'a>(
        &'a self,
        node: NodeId,
        query: &'a OutcomeQuery,
    ) -> BoxFuture<'a, Result<Report, CallError>> {
        Box::pin(async move {
            match self.replication().await {
                Ok(replication) => replication.outcome(node, query).await,
                Err(_) => Ok(Report::Unknown),
            }
        })
    }

    fn quorum_size(&self) -> usize {
        self.manager.main.quorum_size()
    }

    fn majority_epoch(&self) -> Option<Epoch> {
        self.manager.main.majority_epoch()
    }

    fn confirm_start(&self, node: NodeId, start: String) -> BoxFuture<'_, bool> {
        // All members have every commit of a suspended database.
        let instance = self.entry.instance();
        Box::pin(async move {
            let Some(instance) = instance else { return true };
            instance.replication.confirm_start(node, start).await
        })
    }

    fn confirm_commit(&self, node: NodeId, pid: u32) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match self.replication().await {
                Ok(replication) => replication.confirm_commit(node, pid).await,
                Err(_) => false,
            }
        })
    }

    fn publish(&self, node: NodeId, changes: PolledChanges) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.replication().await?.publish(node, changes).await })
    }

    fn promises_quorum(&self) -> bool {
        self.manager.main.promises_quorum()
    }

    fn endpoint_synchronous_commit(&self) -> Option<&'static str> {
        self.manager.main.endpoint_synchronous_commit()
    }

    fn commit_delay(&self) -> Duration {
        self.entry.instance().map_or(Duration::ZERO, |instance| instance.replication.commit_delay())
    }

    fn may_write_markers(&self) -> bool {
        self.rule(ReplicationService::may_write_markers)
    }

    fn is_scope_configured(&self) -> bool {
        self.rule(ReplicationService::is_scope_configured)
    }

    fn replicates_large_objects(&self) -> bool {
        self.rule(ReplicationService::replicates_large_objects)
    }
}
