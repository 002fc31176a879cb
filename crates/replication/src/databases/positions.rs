//! Queries and awaits the positions of all additional databases. Only a database that is behind is resumed for this.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::database::{DatabaseId, DatabasePositions};
use synapsedb_core::ids::NodeId;
use tokio::time::{sleep, timeout};

use super::instances::{Manager, POLL, WAIT_MAX, is_unknown_service};
use super::survey::Observed;

const POSITIONS: &str = "databases.positions";
const POSITIONS_OF_ONE: &str = "databases.positions_of_one";
const APPLIED: &str = "databases.applied";
const REACH: &str = "databases.reach";

/// The databases whose commits a member publishes before it reports its positions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Publishing {
    None,
    One(DatabaseId),
    All,
}

pub(super) fn serve(manager: &Arc<Manager>) {
    let peers = &manager.cluster.peers;
    peers.serve_json(POSITIONS, manager, async |manager, _, publishes: bool| {
        let publishing = if publishes { Publishing::All } else { Publishing::None };
        manager.own_positions(publishing).await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(POSITIONS_OF_ONE, manager, async |manager, _, id: DatabaseId| {
        manager.own_positions(Publishing::One(id)).await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(APPLIED, manager, async |manager, _, ids: Vec<DatabaseId>| {
        Ok(manager.own_applied(&ids))
    });
    peers.serve_json(
        REACH,
        manager,
        async |manager, _, (target, limit): (DatabasePositions, Duration)| {
            manager.reach_here(&target, limit).await.map_err(|error| format!("{error:#}"))
        },
    );
}

impl Manager {
    /// A member's position for each origin.
    pub(super) async fn positions(
        &self,
        node: NodeId,
        publishing: Publishing,
        limit: Duration,
    ) -> Result<DatabasePositions> {
        if self.state().databases.existing.is_empty() {
            Ok(DatabasePositions::new())
        } else if node == self.here() {
            timeout(limit, self.own_positions(publishing))
                .await
                .context("an additional database has not published its commits")?
        } else {
            if let Publishing::One(id) = publishing {
                match self.cluster.peers.call_json(node, POSITIONS_OF_ONE, &id, limit).await {
                    Err(error) if is_unknown_service(&error) => {}
                    result => return result,
                }
            }
            self.cluster
                .peers
                .call_json(node, POSITIONS, &(publishing != Publishing::None), limit)
                .await
        }
    }

    /// A member's applied positions in these databases. An earlier release can report only its received positions.
    pub(super) async fn applied_by(
        &self,
        node: NodeId,
        ids: &[DatabaseId],
        limit: Duration,
    ) -> Result<DatabasePositions> {
        if node == self.here() {
            return Ok(self.own_applied(ids));
        }
        match self.cluster.peers.call_json(node, APPLIED, ids, limit).await {
            Err(error) if is_unknown_service(&error) => {
                self.positions(node, Publishing::None, limit).await
            }
            result => result,
        }
    }

    /// Waits until a member has applied `target`.
    pub(super) async fn reach(
        &self,
        node: NodeId,
        target: &DatabasePositions,
        limit: Duration,
    ) -> Result<()> {
        if node == self.here() || target.is_empty() {
            return self.reach_here(target, limit).await;
        }
        self.cluster.peers.call_json(node, REACH, &(target, limit), limit).await
    }

    /// Applies what the running members have committed or received, in one database or in all. Returns those positions.
    pub(super) async fn catch_up(
        &self,
        only: Option<DatabaseId>,
        limit: Duration,
    ) -> Result<DatabasePositions> {
        let (mut target, started) = (DatabasePositions::new(), Instant::now());
        let publishing = only.map_or(Publishing::All, Publishing::One);
        let mut calls = Vec::new();
        for node in self.running_peers().into_iter().chain([self.here()]) {
            // Publishing a large transaction, such as the copy of a template, can outlast several requests.
            calls.push(async move {
                loop {
                    match self.positions(node, publishing, 2 * WAIT_MAX).await {
                        Err(_) if started.elapsed() < limit && self.node().is_up(node) => {
                            sleep(10 * POLL).await
                        }
                        result => break result,
                    }
                }
            });
        }
        for (id, positions) in try_join_all(calls).await?.into_iter().flatten() {
            target.entry(id).or_default().merge(&positions);
        }
        target.retain(|id, _| only.is_none_or(|only| only == *id));
        self.reach_here(&target, limit).await?;
        Ok(target)
    }

    fn own_applied(&self, ids: &[DatabaseId]) -> DatabasePositions {
        ids.iter().map(|id| (*id, self.applied(*id))).collect()
    }

    async fn own_positions(&self, publishing: Publishing) -> Result<DatabasePositions> {
        if publishing != Publishing::None {
            self.publish(publishing).await?;
        }
        let (survey, mut all) = (self.last_survey(), DatabasePositions::new());
        for id in self.state().databases.existing.keys() {
            let mut positions = self.received(&self.entry(*id))?;
            if let Some(found) = survey.get(*id) {
                positions.merge(&found.applied);
            }
            all.insert(*id, positions);
        }
        Ok(all)
    }

    /// Waits until the local commits are in their spools.
    async fn publish(&self, publishing: Publishing) -> Result<()> {
        if let Publishing::One(id) = publishing {
            self.await_parked(&self.entry(id)).await;
        }
        let (survey, state) = (self.fresh_survey(WAIT_MAX).await?, self.state());
        if !survey.databases.iter().any(Observed::is_replicated) {
            return Ok(());
        }
        self.scan_wal().await?;
        for id in state.databases.existing.keys() {
            if [Publishing::All, Publishing::One(*id)].contains(&publishing)
                && survey
                    .get(*id)
                    .is_some_and(|found| found.is_replicated() && self.has_unread_commits(found))
            {
                self.open(*id).await?.0.replication.position_of(self.here(), WAIT_MAX).await?;
            }
        }
        Ok(())
    }

    async fn reach_here(&self, target: &DatabasePositions, limit: Duration) -> Result<()> {
        let started = Instant::now();
        for (id, positions) in target {
            let entry = self.entry(*id);
            let mut in_use = None;
            while self.lacks(*id, positions) && !self.state().databases.dropped.contains(id) {
                let problem =
                    entry.problem().map(|problem| format!(": {problem}")).unwrap_or_default();
                ensure!(
                    started.elapsed() < limit,
                    "database \"{}\" has not caught up{problem}",
                    self.name_of(*id)
                );
                if in_use.is_none() {
                    in_use = Some(entry.begin_use());
                    self.wake_unless_running(&entry);
                }
                sleep(POLL).await;
            }
        }
        Ok(())
    }
}
