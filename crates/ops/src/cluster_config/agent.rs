//! The state that the configuration task, routes and services share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_core::configuration::{Configuration, Settings, key};
use synapsedb_core::ids::NodeId;
use synapsedb_core::zone::Labels;
use synapsedb_router as router;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::sources::Sources;
use crate::config::{AgentConfig, flat};
use crate::layout::config_cache::Cache;

/// The time within which a member must respond.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// The keys that the backup component applies without a restart.
pub(super) const ENCRYPTION_KEYS: [&str; 2] = ["backup.key_file", "backup.allow_unencrypted"];

pub(crate) struct Agent {
    pub(crate) cluster: ClusterHandles,
    pub(crate) postgres: postgres::Handle,
    pub(super) router: router::Handle,
    pub(super) file: PathBuf,
    /// The configuration with which the agent started.
    pub(super) initial: AgentConfig,
    /// The parameters that the managed server was given last.
    pub(super) parameters: Mutex<BTreeMap<String, String>>,
    /// The zone and priority that were applied last.
    pub(super) labels: watch::Sender<Labels>,
    /// Held while the cache or the server's files are changed. Contains the cluster settings that were applied last.
    pub(super) applied: tokio::sync::Mutex<Settings>,
    /// Why the configuration could not be applied.
    pub(super) error: Mutex<Option<String>>,
    /// Canceled once all components have started.
    pub(super) started: CancellationToken,
    cache: Mutex<Cache>,
}

impl Agent {
    pub(super) fn new(
        initial: AgentConfig,
        file: &Path,
        cluster: &ClusterHandles,
        postgres: &postgres::Handle,
        router: &router::Handle,
    ) -> Result<Self> {
        let mut cache = Cache::read(&initial.node.data_dir)?;
        if cache.configuration.is_unused() {
            cache.auto_conf.incarnation = Some(cluster.identity.incarnation);
        }
        for key in Sources::read(file)?.overridden(&initial.cluster_settings) {
            tracing::info!("the cluster configuration overrides {key} in {}", file.display());
        }
        Ok(Self {
            cluster: cluster.clone(),
            postgres: postgres.clone(),
            router: router.clone(),
            file: file.to_owned(),
            parameters: Mutex::new(initial.postgres.settings.clone()),
            labels: watch::Sender::new(initial.node.labels()),
            applied: initial.cluster_settings.clone().into(),
            error: Mutex::default(),
            started: CancellationToken::new(),
            cache: Mutex::new(cache),
            initial,
        })
    }

    pub(crate) fn node(&self) -> NodeId {
        self.cluster.identity.node
    }

    pub(super) fn is_attached(&self) -> bool {
        self.postgres.mode() == Mode::Attached
    }

    pub(super) fn cache(&self) -> Cache {
        self.cache.lock().clone()
    }

    /// Writes the cache if it has changed. The caller holds `applied`.
    pub(super) async fn store(self: &Arc<Self>, cache: &Cache) -> Result<()> {
        if *self.cache.lock() == *cache {
            return Ok(());
        }
        let cache = cache.clone();
        let write = move |agent: &Self| {
            cache.write(&agent.initial.node.data_dir)?;
            *agent.cache.lock() = cache;
            Ok(())
        };
        self.blocking(write).await
    }

    /// The newest known configuration. The cache is ahead of Raft after a restore, and while the node catches up.
    pub(super) fn configuration(&self) -> Configuration {
        let (state, cached) = (self.cluster.raft.state(), self.cache().configuration);
        if cached.version > state.configuration.version {
            cached
        } else {
            state.configuration.clone()
        }
    }

    /// The configuration that is in effect in this agent.
    pub(crate) fn running(&self) -> AgentConfig {
        let mut config =
            AgentConfig { router: self.router.active_config(), ..self.initial.clone() };
        config.postgres.settings.clone_from(&self.parameters.lock());
        let Labels { zone, priority } = self.labels.borrow().clone();
        config.node.zone = zone.as_ref().map(ToString::to_string).unwrap_or_default();
        config.node.priority = priority;
        config
    }

    /// Reads the node's file and combines it with cluster settings. Blocks.
    pub(super) fn load(&self, settings: &Settings) -> Result<AgentConfig> {
        Ok(AgentConfig::combine(&Sources::read(&self.file)?, settings, &self.cache().copies)?)
    }

    /// Reads the configuration that determines the backup store and key. Blocks.
    pub(crate) fn load_for_backups(&self) -> Result<AgentConfig> {
        let mut settings = self.cache().usable(self.node());
        // A local rollback must not turn encryption off.
        settings.extend(
            self.configuration()
                .of(self.node())
                .into_iter()
                .filter(|(key, _)| key::locates_backups(key)),
        );
        self.load(&settings)
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let (rollout, node) = (self.cache.lock().rollout.clone(), self.node());
        let keys: Vec<_> = rollout.rejected.keys().map(|key| flat::short_key(key)).collect();
        let rejected = keys.first().map(|key| {
            format!(
                "the node keeps its previous {}: {}. Change the value with `synapsedb config set {key} VALUE --node \
                 {node}`, or set it again to retry",
                keys.join(", "),
                rollout.reason
            )
        });
        rejected.into_iter().chain(self.error.lock().clone()).collect()
    }

    /// Runs work that reads files or starts programs.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let agent = self.clone();
        tokio::task::spawn_blocking(move || work(&agent)).await?
    }

    /// Serves the requests that other members send with [`Agent::call_all`].
    pub(crate) fn serve<Q, A, F>(
        self: &Arc<Self>,
        service: &'static str,
        handler: impl Fn(Arc<Self>, Q) -> F + Send + Sync + 'static,
    ) where
        Q: DeserializeOwned + 'static,
        A: Serialize + Send + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        self.cluster.peers.serve_json(service, self, move |agent, _, request| {
            let response = detached(handler(agent, request));
            async move { response.await.map_err(|error| format!("{error:#}")) }
        });
    }

    /// Calls a service on all members concurrently; `handler` serves this node.
    pub(crate) async fn call_all<Q, A, F>(
        self: &Arc<Self>,
        service: &'static str,
        request: Q,
        handler: impl FnOnce(Arc<Self>, Q) -> F,
    ) -> BTreeMap<NodeId, Result<A>>
    where
        Q: Serialize + Clone,
        A: DeserializeOwned + Send + 'static,
        F: Future<Output = Result<A>> + Send + 'static,
    {
        let (peers, request) = (&self.cluster.peers, &request);
        let call = |node| async move {
            (node, peers.call_json(node, service, request, CALL_TIMEOUT).await)
        };
        let local = detached(handler(self.clone(), request.clone()));
        let (own, others) = join(local, join_all(self.others().into_iter().map(call))).await;
        others.into_iter().chain([(self.node(), own)]).collect()
    }

    /// The other members.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        self.cluster
            .raft
            .state()
            .present()
            .map(|(node, _)| node)
            .filter(|node| *node != self.node())
            .collect()
    }
}

/// Identifies the backup key without revealing it. Blocks.
pub(crate) fn key_fingerprint(config: &AgentConfig) -> Result<Option<String>> {
    let Some(file) = &config.backup.key_file else { return Ok(None) };
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("could not read backup.key_file {}", file.display()))?;
    let lines = text.trim_start_matches('\u{feff}').lines();
    let mut key: String = lines.filter(|line| !line.trim().starts_with('#')).collect();
    key.retain(|letter| letter.is_ascii_graphic());
    Ok(Some(hex::encode(ring::digest::digest(
        &ring::digest::SHA256,
        key.to_ascii_lowercase().as_bytes(),
    ))))
}

/// Runs a handler to completion even if its caller goes away, so that it leaves no change half done.
async fn detached<A: Send + 'static>(
    work: impl Future<Output = Result<A>> + Send + 'static,
) -> Result<A> {
    tokio::time::timeout(CALL_TIMEOUT, tokio::spawn(work))
        .await
        .context("the request timed out")??
}
