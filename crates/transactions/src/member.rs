//! A member's report on its transactions, and the calls that request it from any member, including this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::replication_service::ReplicationService;
use synapsedb_cluster::transaction_service::{BranchReport, TransactionService};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{Gid, Status};
use synapsedb_replica::this_node::clock;

use crate::server::{Prepared, Server};

const INVENTORY: &str = "transactions.inventory";
const PROGRESS: &str = "transactions.progress";
const FINISH: &str = "transactions.finish";
/// How long a member may take to report.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member may take to finish a prepared transaction.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// This node.
pub(crate) struct Member {
    pub(crate) cluster: ClusterHandles,
    pub(crate) server: Server,
    pub(crate) transactions: Arc<dyn TransactionService>,
    pub(crate) replication: Arc<dyn ReplicationService>,
}

/// The unfinished transactions of a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    pub(crate) prepared: Vec<Prepared>,
    pub(crate) branches: Vec<BranchReport>,
}

/// A member's progress with some global transactions.
#[derive(Serialize, Deserialize)]
pub(crate) struct Progress {
    /// For each requested transaction, whether the member has durably committed it.
    pub(crate) committed: Vec<bool>,
    /// Per origin, the time of the oldest undecided transaction that is prepared on the member.
    pub(crate) oldest_undecided: BTreeMap<NodeId, Timestamp>,
}

/// A request to finish a user's own prepared transaction.
#[derive(Serialize, Deserialize)]
pub(crate) struct Finish {
    pub(crate) gid: String,
    pub(crate) commit: bool,
}

/// Responds to the other members.
pub(crate) fn serve(member: &Arc<Member>) {
    let peers = &member.cluster.peers;
    peers.serve_json(INVENTORY, member, async |member: Arc<Member>, _, (): ()| {
        member.own_inventory().await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(PROGRESS, member, async |member: Arc<Member>, _, gids: Vec<Gid>| {
        member.own_progress(&gids).await.map_err(|error| format!("{error:#}"))
    });
    peers.serve_json(FINISH, member, async |member: Arc<Member>, _, request: Finish| {
        member.finish_own(&request).await.map_err(|error| format!("{error:#}"))
    });
}

/// The time since the client requested the commit.
pub(crate) fn age_ms(gid: &Gid) -> u64 {
    u64::try_from(clock::now().0.saturating_sub(gid.time().0) / 1_000).unwrap_or(0)
}

impl Member {
    pub(crate) async fn inventory(&self, node: NodeId) -> Result<Inventory> {
        self.call(node, INVENTORY, &(), REPORT_TIMEOUT, self.own_inventory()).await
    }

    pub(crate) async fn progress(&self, node: NodeId, gids: &[Gid]) -> Result<Progress> {
        let progress =
            self.call(node, PROGRESS, gids, REPORT_TIMEOUT, self.own_progress(gids)).await?;
        ensure!(progress.committed.len() == gids.len(), "invalid response from node {node}");
        Ok(progress)
    }

    pub(crate) async fn finish(&self, node: NodeId, request: &Finish) -> Result<()> {
        self.call(node, FINISH, request, FINISH_TIMEOUT, self.finish_own(request)).await
    }

    /// Calls another member, or runs `local` if `node` is this node.
    async fn call<A: DeserializeOwned>(
        &self,
        node: NodeId,
        service: &'static str,
        request: &(impl Serialize + ?Sized),
        limit: Duration,
        local: impl Future<Output = Result<A>>,
    ) -> Result<A> {
        if node != self.cluster.identity.node {
            return self.cluster.peers.call_json(node, service, request, limit).await;
        }
        let response = tokio::time::timeout(limit, local).await.ok();
        response.with_context(|| format!("the server did not respond within {limit:?}"))?
    }

    async fn own_inventory(&self) -> Result<Inventory> {
        let prepared = self.server.prepared().await?;
        Ok(Inventory { prepared, branches: self.transactions.branches() })
    }

    async fn own_progress(&self, gids: &[Gid]) -> Result<Progress> {
        let committed = self.server.committed(gids).await?;
        let prepared = self.server.prepared().await?;
        let decisions = self.cluster.raft.decisions();
        let mut oldest_undecided = BTreeMap::new();
        for gid in prepared.iter().filter_map(Prepared::global) {
            if decisions.borrow().status(&gid) == Status::Undecided {
                let oldest = oldest_undecided.entry(gid.origin()).or_insert(gid.time());
                *oldest = gid.time().min(*oldest);
            }
        }
        Ok(Progress { committed, oldest_undecided })
    }

    async fn finish_own(&self, request: &Finish) -> Result<()> {
        let Finish { gid, commit } = request;
        let prepared = self.server.prepared().await?;
        let found = prepared.iter().find(|one| one.gid == *gid && one.global().is_none());
        let found =
            found.with_context(|| format!("transaction \"{gid}\" is no longer prepared"))?;
        self.server.finish(found, *commit).await?;
        let outcome = if *commit { "committed" } else { "rolled back" };
        tracing::info!(?gid, owner = ?found.owner, "{outcome} a prepared transaction at an operator's request");
        Ok(())
    }
}
