//! Serves the router: has the node of a transaction catch up, and keeps that node's catalog.

use std::sync::Arc;

use anyhow::{Context, Result};
use futures_util::future::BoxFuture;

use synapsedb_cluster::shard_service::{Catalog, ShardService};
use synapsedb_core::ids::NodeId;
use tokio::time::timeout;

use crate::agent::{ATTEMPT, Agent, CatalogText};
use crate::notifications::Relay;
use crate::{catalog, catch_up};

/// Takes the version of the caller's shard map and the digest of its catalog. Returns the catalog if it differs.
const CATCH_UP: &str = "shards.catch_up";

/// The sharding manager of this node.
#[derive(Clone)]
pub struct Handle {
    pub(crate) agent: Arc<Agent>,
    pub(crate) relay: Arc<Relay>,

    /// The router's workers have event loops of their own.
    runtime: tokio::runtime::Handle,
}

impl Handle {
    pub(crate) fn serve(agent: &Arc<Agent>) -> Self {
        catch_up::serve(agent);
        agent.cluster.peers.serve_json(CATCH_UP, agent, async |agent, _, request| {
            respond(&agent, request).await.map_err(|error| format!("{error:#}"))
        });
        Self {
            agent: agent.clone(),
            relay: Relay::serve(agent),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    async fn request(self, node: NodeId) -> Result<Arc<Catalog>> {
        self.relay.announce_changes().await;
        let (agent, (digest, known)) = (&self.agent, self.agent.analyzed.lock().clone());
        let request = (agent.state().shards.version, digest);
        let changed = match node == agent.node {
            true => respond(agent, request).await?,
            false => agent.cluster.peers.call_json(node, CATCH_UP, &request, 6 * ATTEMPT).await?,
        };
        changed.map_or(Ok(known), |text| catalog::adopt(agent, &text))
    }
}

impl ShardService for Handle {
    fn catalog(&self) -> Option<Arc<Catalog>> {
        self.agent.is_sharded().then(|| self.agent.analyzed.lock().1.clone())
    }

    fn catch_up(&self, node: NodeId) -> BoxFuture<'_, Result<Arc<Catalog>>> {
        let task = self.runtime.spawn(self.clone().request(node));
        Box::pin(async move { task.await.context("the agent is stopping")? })
    }

    fn relay(&self, channel: &str) -> Arc<str> {
        self.relay.register(channel)
    }
}

async fn respond(agent: &Agent, (version, digest): (u64, u64)) -> Result<Option<CatalogText>> {
    let caught_up = async {
        catch_up::with_owners(agent).await?;
        let version = version.max(agent.state().shards.version);
        agent.gate_version.subscribe().wait_for(|gate| *gate >= version).await?;
        catalog::load(agent).await
    };
    let text = timeout(5 * ATTEMPT, caught_up).await.context("replication is lagging")??;
    Ok((text.digest != digest).then(|| CatalogText::clone(&text)))
}
