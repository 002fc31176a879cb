//! The loop that applies the cluster configuration to this node and performs rollbacks.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_core::configuration::{Configuration, Settings, key};
use synapsedb_core::state::{Command, Outcome};
use tokio::time::{Instant, sleep};

use super::agent::Agent;
use super::{auto_conf, report, server};
use crate::config::{AgentConfig, culprits, host_rules, validate_for_restart};
use crate::layout::config_cache::Cache;

/// The limits of the pause before unfinished work is attempted again.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// The time within which an agent with new network settings must reach the cluster.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Records that an agent with this configuration has failed. If it had not run with its cluster settings before, its
/// next start uses the previous values. Blocks.
pub fn record_failure(config: &AgentConfig, error: &anyhow::Error) {
    let (dir, error) = (&config.node.data_dir, format!("{error:#}"));
    let (Some(node), Ok(mut cache)) = (config.node_id(), Cache::read(dir)) else { return };
    if error.contains("in use") {
        return;
    }
    let (desired, before) = (cache.configuration.of(node), cache.rollout.clone());
    cache.rollout.start_failed(&desired, &error, |key| is_loaded(config, &desired, key));
    if cache.rollout != before {
        tracing::warn!(rejected = ?cache.rollout.rejected.keys(), "the next start uses other cluster settings");
        if let Err(error) = cache.write(dir) {
            tracing::error!("could not roll back the cluster settings: {error:#}");
        }
    }
}

pub(super) async fn run(agent: Arc<Agent>, stop: Shutdown) -> Result<()> {
    stop.run_until_cancelled(follow(&agent)).await.unwrap_or(Ok(()))
}

/// Applies the newest configuration, after discarding the rejections of the keys in `retry`. Returns whether that
/// succeeded; an error becomes a warning of the node.
pub(super) async fn reconcile(agent: &Arc<Agent>, retry: &[String]) -> bool {
    let error = apply(agent, retry).await.err();
    let error = error.map(|error| format!("could not apply the cluster configuration: {error:#}"));
    let previous = std::mem::replace(&mut *agent.error.lock(), error.clone());
    if let Some(error) = error.as_ref().filter(|_| error != previous) {
        tracing::warn!("{error}");
    }
    error.is_none()
}

async fn follow(agent: &Arc<Agent>) -> Result<()> {
    let (raft, mut failures) = (&agent.cluster.raft, agent.postgres.start_failures());
    let (mut states, mut health) = (raft.watch(), agent.postgres.health());
    agent.started.cancelled().await;
    let mut rejoin_deadline = Some(Instant::now() + REJOIN_TIMEOUT);
    let mut retry = RETRY_MIN;
    loop {
        let (version, is_current) = (raft.state().configuration.version, raft.has_current_state());
        health.mark_unchanged();
        if rejoin_deadline.take_if(|deadline| Instant::now() > *deadline).is_some()
            && is_isolated(agent).await
        {
            bail!("the agent could not communicate with the cluster within {REJOIN_TIMEOUT:?}");
        }
        let is_unused =
            agent.configuration().is_unused() && agent.cache().auto_conf.parameters.is_empty();
        let is_done =
            is_unused || (reconcile(agent, &[]).await && is_current && publish(agent).await);
        let is_done = is_done && !has_untested_network_keys(agent);
        retry = if is_done { RETRY_MIN } else { (retry * 2).min(RETRY_MAX) };
        let changed =
            async { states.wait_for(|state| state.configuration.version != version).await.is_ok() };
        tokio::select! {
            true = changed => {}
            Ok(()) = health.changed() => {}
            Ok(()) = failures.changed() => {
                let error = failures.borrow_and_update().clone();
                if let Err(error) = server_failed(agent, &error).await {
                    tracing::error!("could not roll back the cluster settings: {error:#}");
                }
                reconcile(agent, &[]).await;
                // Failures until now were those of the replaced parameters.
                failures.mark_unchanged();
            }
            () = pause(agent, retry, is_current), if !is_done => {}
        }
    }
}

/// Waits, but returns early when the node has caught up with Raft, for which there is no notification.
async fn pause(agent: &Agent, duration: Duration, was_current: bool) {
    let until = Instant::now() + duration;
    while Instant::now() < until && agent.cluster.raft.has_current_state() == was_current {
        sleep(RETRY_MIN).await;
    }
}

/// Whether untested network settings have cut this agent off from the cluster. Such an agent cannot receive a
/// correction, so this counts as a failure to start.
async fn is_isolated(agent: &Agent) -> bool {
    if !has_untested_network_keys(agent) {
        return false;
    }
    // A command without effect proves that a correction could be committed.
    let probe = Command::Configure { expected: 0, configuration: Configuration::default() };
    agent.cluster.raft.propose(probe).await.is_err()
}

fn has_untested_network_keys(agent: &Agent) -> bool {
    let cache = agent.cache();
    let desired = cache.configuration.of(agent.node());
    let is_suspect = |key: &String| {
        (key.starts_with("peers.") || key.starts_with("raft."))
            && is_loaded(&agent.initial, &desired, key)
    };
    cache.rollout.untested(&desired).iter().any(is_suspect)
}

/// Whether the agent started with the desired value of a key that can prevent its start.
fn is_loaded(config: &AgentConfig, desired: &Settings, key: &str) -> bool {
    key::parameter(key).is_none()
        && !key::locates_backups(key)
        // An unrelated failure must not roll back access rules.
        && key != host_rules::KEY
        && config.cluster_settings.get(key) == desired.get(key)
}

async fn server_failed(agent: &Arc<Agent>, error: &str) -> Result<()> {
    let _applied = agent.applied.lock().await;
    let mut cache = agent.cache();
    let desired = cache.configuration.of(agent.node());
    cache.rollout.start_failed(&desired, error, |key| key::parameter(key).is_some());
    agent.store(&cache).await
}

async fn apply(agent: &Arc<Agent>, retry: &[String]) -> Result<()> {
    let mut applied = agent.applied.lock().await;
    let mut cache = Cache { configuration: agent.configuration(), ..agent.cache() };
    let desired = cache.configuration.of(agent.node());
    cache.rollout.prune(&desired);
    cache.rollout.rejected.retain(|key, _| !retry.contains(key));
    // The node may have been down when the change was validated.
    let (previous, usable) = (applied.clone(), cache.rollout.usable(&desired));
    let check = move |agent: &Agent| {
        culprits(&previous, &usable, |settings| validate_for_restart(&agent.load(settings)?))
    };
    // If the previous settings fail too, the change is not the cause.
    for (key, reason) in agent.blocking(check).await.unwrap_or_default() {
        cache.rollout.reject(&desired, &key, &reason);
    }
    agent.store(&cache).await?;
    let usable = cache.rollout.usable(&desired);
    if usable != *applied {
        let settings = usable.clone();
        agent.blocking(move |agent| apply_settings(agent, &settings)).await?;
        agent.router.reload().await?;
        tracing::info!(version = cache.configuration.version, "applied the cluster configuration");
        *applied = usable;
    }
    if agent.postgres.status().health.is_ready() {
        let client = server::session(&agent.postgres).await?;
        auto_conf::apply(agent, &client).await?;
        client.batch_execute("select pg_catalog.pg_reload_conf()").await?;
        confirm(agent, &desired).await?;
    }
    Ok(())
}

fn apply_settings(agent: &Agent, settings: &Settings) -> Result<()> {
    let next = agent.load(settings)?;
    agent.labels.send_replace(next.node.labels());
    if !agent.is_attached() && *agent.parameters.lock() != next.postgres.settings {
        // An invalid edit of the node's file must not reach the server.
        validate_for_restart(&next)?;
        agent.postgres.write_parameters(&next.postgres)?;
        *agent.parameters.lock() = next.postgres.settings;
    }
    Ok(())
}

/// Records the settings with which the node runs.
async fn confirm(agent: &Arc<Agent>, desired: &Settings) -> Result<()> {
    let mut cache = agent.cache();
    let is_running = agent.started.is_cancelled() && agent.cluster.raft.has_current_state();
    if !is_running || cache.rollout.untested(desired).is_empty() || is_isolated(agent).await {
        return Ok(());
    }
    let observed = report::observe(agent).await?;
    observed.server?;
    cache.rollout.running(desired, |key| observed.pending_restart.contains(key));
    agent.store(&cache).await
}

/// Proposes the cached configuration after a restore, or a rollback. Returns whether nothing is left to propose.
async fn publish(agent: &Arc<Agent>) -> bool {
    let (cache, state) = (agent.cache(), agent.cluster.raft.state());
    let expected = state.configuration.version;
    if cache.configuration.version > expected {
        return propose(agent, expected, cache.configuration).await;
    }
    if cache.rollout.rejected.is_empty() || !agent.postgres.status().health.is_ready() {
        return true;
    }
    let responses = agent.call_all(report::IN_EFFECT, (), report::in_effect).await;
    let others =
        responses.into_iter().filter_map(|(node, response)| Some((node, response.ok()?))).collect();
    match cache.rollout.roll_back(&state.configuration, agent.node(), &others) {
        Some(next) => {
            next.rollback.iter().for_each(|rollback| tracing::warn!("{rollback}"));
            propose(agent, expected, next).await
        }
        None => true,
    }
}

async fn propose(agent: &Agent, expected: u64, configuration: Configuration) -> bool {
    let outcome = agent.cluster.raft.propose(Command::Configure { expected, configuration }).await;
    matches!(outcome, Ok(Outcome::Applied))
}
