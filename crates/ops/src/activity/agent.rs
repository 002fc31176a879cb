//! Reports and signals the sessions of this node's router and server.

use std::sync::Arc;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_core::ids::NodeId;
use synapsedb_router::ClientSession;

use super::session::{DIRECT_ID_FACTOR, SessionActivity, SessionSignal, SignalRequest};

pub(super) const ROUTER: &str = "activity.router";
pub(super) const BACKENDS: &str = "activity.backends";
pub(super) const SIGNAL: &str = "activity.signal";

/// The components that know this node's sessions.
pub(super) struct Agent {
    pub(super) cluster: ClusterHandles,
    pub(super) replication: synapsedb_replication::Handle,
    pub(super) router: synapsedb_router::Handle,
}

/// The clients of a router, and the node and process ID of all its server connections.
#[derive(Serialize, Deserialize)]
pub(super) struct RouterReport {
    pub(super) clients: Vec<ClientSession>,
    pub(super) backends: Vec<(NodeId, u32)>,
}

impl Agent {
    /// Starts responding to the other agents.
    pub(super) fn serve(self) -> Arc<Self> {
        let agent = Arc::new(self);
        let peers = &agent.cluster.peers;
        peers.serve_json(ROUTER, &agent, async |agent, _, (): ()| Ok(agent.router_report().await));
        peers.serve_json(BACKENDS, &agent, async |agent, _, (): ()| {
            agent.backends().await.map_err(|error| format!("{error:#}"))
        });
        peers.serve_json(SIGNAL, &agent, async |agent, _, request: SignalRequest| {
            agent.signal(&request).await.map_err(|error| format!("{error:#}"))
        });
        agent
    }

    pub(super) async fn router_report(&self) -> RouterReport {
        let clients = self.router.clients().await;
        let registry = self.router.backends().watch();
        let backends =
            registry.borrow().iter().map(|backend| (backend.node, backend.pid)).collect();
        RouterReport { clients, backends }
    }

    /// The backends of the local server, described as direct connections.
    pub(super) async fn backends(&self) -> Result<Vec<SessionActivity>> {
        let first_id =
            (u64::from(self.cluster.identity.node.get()) * DIRECT_ID_FACTOR).cast_signed();
        let client = self.replication.shared_sql().await?;
        let row = client.query_one(include_str!("sql/backends.sql"), &[&first_id]).await?;
        Ok(serde_json::from_str(&client.lossy_text(row.get(0)))?)
    }

    /// Signals a session of this node. Returns whether this node had the session.
    pub(super) async fn signal(&self, request: &SignalRequest) -> Result<bool> {
        let is_target = |id: u64, role: &str| {
            id == request.id && request.usename.as_ref().is_none_or(|wanted| wanted == role)
        };
        if let Ok(id) = u32::try_from(request.id) {
            let exists = self
                .router
                .clients()
                .await
                .iter()
                .any(|client| is_target(client.id.into(), &client.role));
            return Ok(exists
                && match request.signal {
                    SessionSignal::Cancel => self.router.cancel_client(id).await,
                    SessionSignal::Terminate => self.router.terminate_client(id).await,
                });
        }
        let backends = self.backends().await?;
        let Some(backend) = backends.iter().find(|backend| is_target(backend.id, &backend.usename))
        else {
            return Ok(false);
        };
        let terminates = request.signal == SessionSignal::Terminate;
        let client = self.replication.shared_sql().await?;
        Ok(client
            .query_one(include_str!("sql/signal.sql"), &[&backend.pid, &terminates])
            .await?
            .get(0))
    }
}
