//! Checks in all databases that the other members have everything that an automatic reseed would remove from this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::terms::marker::Acknowledgment;
use synapsedb_spool::Spool;

use super::handle::Handle;
use super::instances::Manager;
use crate::lifecycle::reseed::{self, LastOrphans};
use crate::lifecycle::seed;
use crate::monitoring;

const SERVICE: &str = "databases.reseed_obstacles";
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long no client may have written to the node. Otherwise the node would be stopped needlessly.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

pub(super) fn serve(manager: &Arc<Manager>) {
    manager.cluster.peers.serve_json(
        SERVICE,
        manager,
        async |manager, from, orphans: LastOrphans| {
            let server = manager.node().postgres.local();
            reseed::member_obstacles(&server, from, &orphans)
                .await
                .map_err(|error| format!("{error:#}"))
        },
    );
}

impl Handle {
    /// Whether any database of this node, including the main one, contains an orphan that cannot be reverted.
    pub async fn has_orphaned_ddl(&self) -> Result<bool> {
        for replication in self.active_and_main() {
            let terms = &replication.parts.recent.terms;
            if terms.own_orphans().is_some() {
                let scan = terms.scan(&own_spool(&replication)?, Lsn(u64::MAX)).await?;
                if scan.unreverted().any(|(_, orphan)| orphan.has_ddl) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns a WAL position before which every member has applied this node's commits, or lists them as orphans.
    ///
    /// # Errors
    /// The obstacles to an automatic reseed.
    pub async fn check_replaceable(&self) -> Result<Lsn> {
        let (manager, here) = (&self.0, self.0.here());
        let server = manager.node().postgres.local();
        let obstacles = reseed::own_obstacles(&server).await?;
        ensure!(obstacles.is_empty(), "{}", obstacles.join("; "));
        let held = seed::wal_end(&server).await?;
        let only_own = |lsn: Lsn| -> VersionVector { [(here, lsn)].into_iter().collect() };
        let main = only_own(manager.main.position_of(here, TIMEOUT).await?.published);
        let mut additional = self.committed(here, TIMEOUT).await?;
        for positions in additional.values_mut() {
            *positions = only_own(positions.get(here));
        }
        let orphans = self.last_orphans().await?;
        let members: Vec<NodeId> = manager.node().other_members().into_keys().collect();
        for member in members {
            let lags = || format!("node {member} has not applied all transactions of node {here}");
            manager
                .main
                .wait_for_position(member, main.clone(), TIMEOUT)
                .await
                .with_context(lags)?;
            self.wait_for(member, &additional, TIMEOUT).await.with_context(lags)?;
            let obstacles: Vec<String> =
                manager.cluster.peers.call_json(member, SERVICE, &orphans, TIMEOUT).await?;
            ensure!(obstacles.is_empty(), "on node {member}, {}", obstacles.join("; "));
        }
        tokio::time::sleep(QUIET_PERIOD).await;
        for replication in self.active_and_main() {
            reseed::check_no_writes(&own_spool(&replication)?, held).await?;
        }
        Ok(held)
    }

    async fn last_orphans(&self) -> Result<LastOrphans> {
        let (state, mut resumed, mut all) = (self.0.state(), Vec::new(), LastOrphans::new());
        for id in state.databases.existing.keys() {
            if self.0.may_have_orphans(&self.0.entry(*id)) {
                resumed.push(self.open(*id).await?);
            }
        }
        for replication in self.active_and_main() {
            let scan = replication
                .parts
                .recent
                .terms
                .scan(&own_spool(&replication)?, Lsn(u64::MAX))
                .await?;
            // An orphaned replay is not listed, because the next primary repeats it.
            let listed = scan
                .orphans()
                .iter()
                .filter(|(_, orphan)| orphan.acknowledgment != Acknowledgment::Replay);
            let mut last = BTreeMap::new();
            last.extend(listed.map(|(lsn, orphan)| (orphan.term, *lsn)));
            all.insert(replication.database_id(), last.into_values().collect());
        }
        Ok(all)
    }

    fn active_and_main(&self) -> Vec<monitoring::Handle> {
        self.active().into_iter().chain([self.0.main.clone()]).collect()
    }
}

fn own_spool(replication: &monitoring::Handle) -> Result<Spool> {
    let recent = &replication.parts.recent;
    Ok(recent.spools.get(recent.node.identity.node).context("the local spool is not open")?.1)
}
