//! Grants read leases, during which a router may run shard-local statements on this node without catching up.
//!
//! Three things change this node's shards from elsewhere. Global transactions and moves need this node, which first
//! revokes its leases. DDL does not, so every owner promises to commit none until the leases have expired.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use synapsedb_replication::READ_LEASE;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::agent::Agent;
use crate::owner::{Grant, Ownership};
use crate::{catalog, catch_up};

/// Takes the caller's [`Ownership`], and returns a [`Grant`].
pub(crate) const GRANT: &str = "shards.grant_lease";
/// Succeeds if the node commits no DDL for [`READ_LEASE`].
const PROMISE: &str = "shards.promise_lease";
/// Ends the lease that the caller has granted.
const REVOKE: &str = "shards.revoke_lease";

pub(crate) struct Grantor {
    agent: Arc<Agent>,
    /// When the last promises were requested, and of which owners.
    promises: Mutex<Option<(Instant, Ownership)>>,
    /// When each router was last granted a lease. Locked during a revocation.
    holders: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Grantor {
    pub(crate) fn serve(agent: &Arc<Agent>) -> Arc<Self> {
        let (promises, holders) = Default::default();
        let grantor = Arc::new(Self { agent: agent.clone(), promises, holders });
        let peers = &agent.cluster.peers;
        peers.serve_json(GRANT, &grantor, async |grantor, holder, ownership| {
            grantor.grant(holder, ownership).await.map_err(|error| format!("{error:#}"))
        });
        peers.serve_json(PROMISE, &grantor, async |grantor, _, ()| {
            grantor.promise().await.map_err(|error| format!("{error:#}"))
        });
        peers.serve_json(REVOKE, agent, async |agent, owner, ()| {
            agent.routing.owner(owner).revoke_lease();
            Ok(())
        });
        grantor
    }

    /// Revokes the leases when a vote or a move waits for them. It never returns.
    pub(crate) async fn run(&self) {
        let (agent, leases) = (&self.agent, &self.agent.replication.branches().read_leases);
        // The holders of the previous agent are unknown.
        tokio::time::sleep(READ_LEASE).await;
        loop {
            leases.awaited().await;
            let mut holders = self.holders.lock().await;
            agent.routing.owner(agent.node).revoke_lease();
            holders.retain(|node, granted| *node != agent.node && granted.elapsed() < READ_LEASE);
            let nodes: Vec<_> = holders.keys().copied().collect();
            let revoke = |node| agent.cluster.peers.call_json::<()>(node, REVOKE, &(), READ_LEASE);
            if try_join_all(nodes.into_iter().map(revoke)).await.is_ok() {
                holders.clear();
                leases.revoked();
            }
        }
    }

    pub(crate) async fn grant(&self, holder: NodeId, ownership: Ownership) -> Result<Grant> {
        let (agent, called) = (&self.agent, Instant::now());
        self.check(ownership)?;
        let promised = timeout(READ_LEASE, self.collect_promises(ownership)).await??;
        let digest = catalog::load(agent).await?.digest;
        let mut holders = self.holders.lock().await;
        holders.insert(holder, Instant::now());
        agent.replication.branches().read_leases.extend();
        let shards = self.check(ownership)?.shards_of(agent.node);
        Ok(Grant {
            duration: READ_LEASE.saturating_sub(called.saturating_duration_since(promised)),
            shards,
            digest,
        })
    }

    fn check(&self, ownership: Ownership) -> Result<Arc<ClusterState>> {
        let (state, branches) = (self.agent.state(), self.agent.replication.branches());
        ensure!(
            (state.epoch, state.shards.version) == ownership
                && state.shards.transfer.is_none()
                && self.agent.replication.is_taken_over(state.epoch)
                && *self.agent.gate_version.borrow() == state.shards.version,
            "the ownership of shards is changing"
        );
        ensure!(
            branches.is_empty() && !branches.are_in_use(),
            "global transactions are in progress"
        );
        Ok(state)
    }

    /// Returns a recent time from which the promises of all owners count. Earlier DDL has been applied and decoded.
    async fn collect_promises(&self, ownership: Ownership) -> Result<Instant> {
        let (agent, mut last) = (&self.agent, self.promises.lock().await);
        if let Some((time, _)) =
            last.filter(|it| it.1 == ownership && it.0.elapsed() < READ_LEASE / 4)
        {
            return Ok(time);
        }
        let request = async |node| match node == agent.node {
            true => self.promise().await,
            false => agent.cluster.peers.call_json(node, PROMISE, &(), READ_LEASE).await,
        };
        let (started, state) = (Instant::now(), self.check(ownership)?);
        let writers: Vec<_> = state.shards.owners().chain(state.primary).collect();
        try_join_all(writers.into_iter().map(request)).await?;
        tokio::try_join!(catch_up::with_owners(agent), agent.replication.last_commit(READ_LEASE))?;
        Ok(last.insert((started, ownership)).0)
    }

    async fn promise(&self) -> Result<()> {
        let duration_ms = READ_LEASE.as_millis() as i64;
        let client = self.agent.replication.shared_sql().await?;
        let row =
            client.query_one_again(include_str!("sql/promise_lease.sql"), &[&duration_ms]).await?;
        ensure!(row.get::<_, bool>(0), "DDL or a prepared transaction is in progress");
        Ok(())
    }
}
