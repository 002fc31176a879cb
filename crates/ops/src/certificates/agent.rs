//! The state that the task and the routes share, and the services for other members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use parking_lot::Mutex;
use synapsedb_cluster::audit::Entry;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::tls::authority::Authority;
use synapsedb_cluster::tls::clients::Files;
use synapsedb_cluster::tls::{self, CaDirectory, Certificate};
use synapsedb_core::certificates::{CertificateStatus, Phase, Statuses};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Level;

use super::servers::ServerVerification;
use crate::config::AgentConfig;

const STATUS: &str = "certificates.status";
const CA_KEY: &str = "certificates.ca_key";
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct Agent {
    pub(super) cluster: ClusterHandles,
    pub(super) cluster_name: String,
    pub(super) files: tls::Config,
    pub(super) directory: CaDirectory,
    pub(super) endpoint_certificate: Option<Files>,
    pub(super) server_verification: ServerVerification,
    /// The new CA of a rotation, and the phase for which the files have been changed.
    pub(super) applied: Mutex<Option<(String, Phase)>>,
    /// See [`CertificateStatus::completed`].
    pub(super) completed: Mutex<Option<(String, Phase)>>,
    /// See [`CertificateStatus::error`].
    pub(super) error: Mutex<Option<String>>,
    pub(super) warnings: Mutex<Vec<String>>,
    /// The contents of the trust file, the certificate and the key when they were last found usable.
    pub(super) usable_files: Mutex<Option<[Vec<u8>; 3]>>,
}

impl Agent {
    pub(super) fn serve(config: &AgentConfig, cluster: &ClusterHandles) -> Arc<Self> {
        let agent = Arc::new(Self {
            cluster: cluster.clone(),
            cluster_name: config.cluster.name.clone(),
            files: config.tls.clone(),
            directory: config.ca_dir(),
            endpoint_certificate: config.router.endpoint_certificate().map(|(certificate, key)| {
                Files { certificate, key, authority: None, revoked: None }
            }),
            server_verification: ServerVerification::new(config),
            applied: Mutex::default(),
            completed: Mutex::default(),
            error: Mutex::default(),
            warnings: Mutex::default(),
            usable_files: Mutex::default(),
        });
        cluster.peers.serve_json(STATUS, &agent, |agent, _, (): ()| async move {
            agent.blocking(Self::status).await.map_err(|error| format!("{error:#}"))
        });
        cluster.peers.serve_json(CA_KEY, &agent, |agent, from, ca: String| async move {
            let key = agent.blocking(move |agent| agent.key_for(from, &ca)).await;
            key.map_err(|error| format!("{error:#}"))
        });
        agent
    }

    /// Runs work that reads or writes files.
    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let agent = self.clone();
        tokio::task::spawn_blocking(move || work(&agent)).await?
    }

    /// Queries all members concurrently.
    pub(super) async fn statuses(self: &Arc<Self>) -> Statuses {
        let nodes: Vec<NodeId> = self.cluster.raft.state().present().map(|(id, _)| id).collect();
        let query = |node: NodeId| async move {
            (node, self.status_of(node).await.map_err(|error| format!("{error:#}")))
        };
        join_all(nodes.into_iter().map(query)).await.into_iter().collect()
    }

    /// Requests the key of `ca` from one member after another.
    pub(super) async fn fetch_key(&self, ca: &Certificate) -> Option<Authority> {
        let peers = &self.cluster.peers;
        for node in peers.others() {
            if peers.level_of(node) < Some(Level::CONTAINMENT) {
                continue;
            }
            let key: Result<Option<String>> =
                peers.call_json(node, CA_KEY, ca.pem(), CALL_TIMEOUT).await;
            if let Ok(Some(key)) = key
                && let Ok(authority) = Authority::new(ca.clone(), &key)
            {
                Entry::new("ca key received")
                    .field("node", node)
                    .field("ca", ca.fingerprint())
                    .log();
                return Some(authority);
            }
        }
        None
    }

    async fn status_of(self: &Arc<Self>, node: NodeId) -> Result<CertificateStatus> {
        if node == self.cluster.identity.node {
            return self.blocking(Self::status).await;
        }
        let peers = &self.cluster.peers;
        ensure!(
            peers.level_of(node).is_none_or(|level| level >= Level::CONTAINMENT),
            "the agent runs an earlier release; upgrade it"
        );
        peers.call_json(node, STATUS, &(), CALL_TIMEOUT).await
    }

    fn status(&self) -> Result<CertificateStatus> {
        let mut status = self.directory.status(&self.files, self.cluster.identity.cluster_id)?;
        // Raft does not advance a rotation during a join.
        if self.cluster.raft.state().unfinished_join() != Some(self.cluster.identity.node) {
            status.completed.clone_from(&self.completed.lock());
        }
        status.error.clone_from(&self.error.lock());
        Ok(status)
    }

    fn key_for(&self, node: NodeId, ca: &str) -> Result<Option<String>> {
        let (raft, ca) = (&self.cluster.raft, Certificate::from_pem(ca)?);
        // The stored state of an agent that has just started can list a removed node as active.
        let is_active = raft.has_current_state() && raft.state().active(node).is_some();
        ensure!(is_active, "node {node} is not an active member");
        let Some(authority) = self.directory.find(&ca) else { return Ok(None) };
        Entry::new("ca key sent").field("node", node).field("ca", ca.fingerprint()).log();
        Ok(Some(authority.key_pem()))
    }
}
