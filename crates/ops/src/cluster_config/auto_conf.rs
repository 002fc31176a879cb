//! Keeps `postgresql.auto.conf` consistent with the cluster settings. An attached server receives its parameters there.
//! On a managed server, entries that would override a cluster setting are removed.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::configuration::Settings;
use synapsedb_core::configuration::key::{self, PARAMETERS};
use synapsedb_pg::client::Client;

use super::agent::Agent;
use super::server;
use crate::config::flat;
use crate::layout::config_cache::{AutoConf, Cache};

const REVERTED: &str =
    "PostgreSQL was restarted with its previous postgresql.auto.conf; see the server log";

/// Writes the usable parameters, and rejects those that the server refuses or that were reverted at its last start.
pub(super) async fn apply(agent: &Arc<Agent>, client: &Client) -> Result<()> {
    let mut cache = agent.cache();
    let desired = cache.configuration.of(agent.node());
    let incarnation = Some(agent.cluster.identity.incarnation);
    if cache.auto_conf.incarnation != incarnation {
        cache.auto_conf = AutoConf { incarnation, ..of_copied_server(&cache) };
    }
    let sql = "select pg_catalog.pg_postmaster_start_time()::text";
    let started: Option<String> = client.query_one(sql, &[]).await?.get(0);
    let has_restarted = cache.auto_conf.postmaster_started != started;
    if has_restarted && agent.is_attached() && cache.auto_conf.postmaster_started.is_some() {
        reject_reverted(&mut cache, &desired, &server::parameters(client).await?.altered);
    }
    let usable = cache.rollout.usable(&desired);
    for (name, reason) in write(agent, client, &mut cache, &usable).await? {
        cache.rollout.reject(&desired, &format!("{PARAMETERS}{name}"), &reason);
    }
    cache.auto_conf.written = cache.rollout.usable(&desired);
    cache.auto_conf.postmaster_started = started;
    agent.store(&cache).await
}

/// Has an attached server check parameters, and returns its error message. SQL has no dry run of `ALTER SYSTEM`, so the
/// values are written and then reverted without a reload.
pub(super) async fn try_out(agent: &Arc<Agent>, settings: &Settings) -> Result<Option<String>> {
    let client = server::session(&agent.postgres).await?;
    let _applied = agent.applied.lock().await;
    apply(agent, &client).await?;
    let mut cache = agent.cache();
    let known = cache.auto_conf.clone();
    let rejected = write(agent, &client, &mut cache, settings).await;
    write(agent, &client, &mut cache, &known.written).await?;
    agent.store(&Cache { auto_conf: known, ..cache }).await?;
    Ok(rejected?.into_values().next())
}

/// The initial record for a server whose data directory may have been copied from another node. Such a directory can
/// contain that node's settings, so the values of all nodes count as written by the agent.
fn of_copied_server(cache: &Cache) -> AutoConf {
    let mut auto_conf = AutoConf::default();
    let all = cache.configuration.overrides.values().chain([&cache.configuration.settings]);
    for (name, value) in all.flat_map(parameters) {
        auto_conf.parameters.entry(name).or_default().values.insert(value);
    }
    auto_conf
}

/// Rejects the changes that a supervisor has reverted: it restores the previous file if the server does not start. The
/// changes that awaited the restart are the presumed cause; the other lost entries are written again.
fn reject_reverted(cache: &mut Cache, desired: &Settings, actual: &BTreeMap<String, String>) {
    let written = parameters(&cache.auto_conf.written);
    for key in cache.rollout.untested(desired) {
        let Some(name) = key::parameter(&key) else { continue };
        let original =
            cache.auto_conf.parameters.get(name).and_then(|known| known.original.as_ref());
        if cache.auto_conf.written.get(&key) == desired.get(&key)
            && written.get(name).or(original) != actual.get(name)
        {
            cache.rollout.reject(desired, &key, REVERTED);
        }
    }
}

/// Returns the parameters that the server rejects, with its messages.
async fn write(
    agent: &Arc<Agent>,
    client: &Client,
    cache: &mut Cache,
    settings: &Settings,
) -> Result<BTreeMap<String, String>> {
    let (wanted, actual) = (parameters(settings), server::parameters(client).await?.altered);
    let mut targets = BTreeMap::new();
    for (name, known) in &cache.auto_conf.parameters {
        if actual.get(name).is_some_and(|value| known.values.contains(value)) {
            targets.insert(name.clone(), known.original.clone());
        }
    }
    for (name, value) in wanted {
        if agent.is_attached() {
            let known = cache.auto_conf.parameters.entry(name.clone()).or_default();
            if !targets.contains_key(&name) {
                known.original = actual.get(&name).cloned();
            }
            known.values.insert(value.clone());
        }
        targets.insert(name, agent.is_attached().then_some(value));
    }
    // After a crash, the next agent must recognize the values as its own.
    agent.store(cache).await?;
    let mut rejected = BTreeMap::new();
    for (name, target) in targets {
        if actual.get(&name) != target.as_ref()
            && let Some(reason) = server::alter_system(client, &name, target.as_deref()).await?
        {
            rejected.insert(name, reason);
        }
    }
    Ok(rejected)
}

fn parameters(settings: &Settings) -> BTreeMap<String, String> {
    let named = settings.iter().filter_map(|(key, literal)| Some((key::parameter(key)?, literal)));
    named
        .map(|(name, literal)| (name.to_owned(), server::canonical(name, &flat::text(literal))))
        .collect()
}
