//! Reports this node's configuration: pending restarts, overridden settings, and the source of each value.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::configuration::key::{self, PARAMETERS};
use synapsedb_core::configuration::{Settings, differing};

use super::agent::{Agent, ENCRYPTION_KEYS};
use super::body::{EffectiveSetting, NodeConfigBody};
use super::server::{self, Parameters};
use crate::config::sources::Sources;
use crate::config::{AgentConfig, Inheritance, flat, host_rules};

pub(super) const STATUS: &str = "config.status";
pub(super) const EFFECTIVE: &str = "config.effective";
pub(super) const IN_EFFECT: &str = "config.in_effect";

/// The node's configuration as it is on disk and in the server.
pub(super) struct Observation {
    sources: Sources,
    next: AgentConfig,
    pub(super) server: Result<Parameters>,
    pub(super) pending_restart: BTreeSet<String>,
}

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(STATUS, status);
    agent.serve(EFFECTIVE, effective);
    agent.serve(IN_EFFECT, in_effect);
    agent.cluster.peers.serve_json(Inheritance::SERVICE, agent, |agent, from, (): ()| async move {
        if !agent.others().contains(&from) {
            return Err(format!("node {from} is not a member"));
        }
        agent
            .blocking(|agent| Inheritance::of(&agent.file))
            .await
            .map_err(|error| format!("{error:#}"))
    });
}

pub(super) async fn observe(agent: &Arc<Agent>) -> Result<Observation> {
    let read = |agent: &Agent| {
        Ok((Sources::read(&agent.file)?, agent.load(&agent.cache().usable(agent.node()))?))
    };
    let (sources, next) = agent.blocking(read).await?;
    let mut pending_restart =
        differing(&comparable(agent, &agent.running()), &comparable(agent, &next));
    let server = async { server::parameters(&server::session(&agent.postgres).await?).await }.await;
    pending_restart.retain(|key| !ENCRYPTION_KEYS.contains(&key.as_str()));
    let names = server.iter().flat_map(|server| &server.pending_restart);
    pending_restart.extend(names.map(|name| format!("{PARAMETERS}{name}")));
    Ok(Observation { sources, next, server, pending_restart })
}

pub(crate) async fn status(agent: Arc<Agent>, (): ()) -> Result<NodeConfigBody> {
    let _applied = agent.applied.lock().await;
    let mut body = NodeConfigBody {
        node: agent.node().get(),
        version: Some(agent.cache().configuration.version),
        problems: agent.warnings(),
        ..NodeConfigBody::default()
    };
    match observe(&agent).await {
        Ok(observed) => {
            body.overridden = observed.sources.overridden(&observed.next.cluster_settings);
            body.problems.extend(conflicts(&agent, &observed));
            body.problems.extend(observed.server.err().map(|error| format!("{error:#}")));
            body.pending_restart.extend(observed.pending_restart);
            let next = observed.next;
            body.host_rule_warnings =
                agent.blocking(move |_| Ok(host_rules::warnings(&next))).await?;
        }
        Err(error) => body.problems.push(format!("the agent would not start: {error:#}")),
    }
    Ok(body)
}

pub(super) async fn in_effect(agent: Arc<Agent>, (): ()) -> Result<Settings> {
    Ok(agent.cache().rollout.in_effect)
}

pub(super) async fn effective(agent: Arc<Agent>, (): ()) -> Result<Vec<EffectiveSetting>> {
    let _applied = agent.applied.lock().await;
    let Observation { sources, next, server, pending_restart } = observe(&agent).await?;
    let (cache, node, server) = (agent.cache(), agent.node(), server.unwrap_or_default());
    let (in_file, own) = (flat::without_aliases(sources.in_file()), comparable(&agent, &next));
    let parameters = server
        .configured
        .iter()
        .map(|(name, value)| (format!("{PARAMETERS}{name}"), value.clone()));
    let mut values: Settings = parameters.collect();
    values.extend(own.iter().map(|(key, literal)| (key.clone(), flat::text(literal))));
    // The URL can contain a password.
    values.remove("postgres.url");
    let describe = |(key, mut value): (String, String)| {
        let (name, is_shared) = (key::parameter(&key), next.cluster_settings.contains_key(&key));
        let altered = name.and_then(|name| server.altered.get(name));
        let source = if let Some(altered) = altered.filter(|_| !(is_shared && agent.is_attached()))
        {
            value.clone_from(altered);
            "ALTER SYSTEM"
        } else if sources.variable_of(&key).is_some() {
            "environment"
        } else if cache.rollout.rejected.contains_key(&key) {
            "rollback"
        } else if cache.configuration.is_overridden(node, &key) {
            "override"
        } else if is_shared {
            "cluster"
        } else if !own.contains_key(&key) {
            "server"
        } else if in_file.contains_key(&key) {
            "agent.toml"
        } else {
            "default"
        };
        let pending_restart = pending_restart.contains(&key);
        EffectiveSetting {
            node: node.get(),
            key,
            value,
            source: source.to_owned(),
            pending_restart,
        }
    };
    Ok(values.into_iter().map(describe).collect())
}

/// The keys that the agent itself applies. The members come from Raft once the agent runs.
fn comparable(agent: &Agent, config: &AgentConfig) -> Settings {
    let mut settings = flat::without_aliases(flat::flatten(config));
    settings.retain(|key, _| {
        key != "member" && !(agent.is_attached() && key::parameter(key).is_some())
    });
    settings
}

/// Describes the cluster settings that another source overrides.
fn conflicts(agent: &Agent, observed: &Observation) -> Vec<String> {
    let overriding = |key: &str, literal: &str| {
        if let Some(variable) = observed.sources.variable_of(key) {
            return Some(variable);
        }
        let (name, server) = (key::parameter(key)?, observed.server.as_ref().ok()?);
        let expected = server::canonical(name, &flat::text(literal));
        if server.on_command_line.contains(name) {
            return Some("the server's command line");
        }
        server
            .altered
            .get(name)
            .map_or(agent.is_attached(), |value| *value != expected)
            .then_some("ALTER SYSTEM")
    };
    let describe = |(key, literal): (&String, &String)| {
        Some(format!(
            "{} overrides the cluster setting {}",
            overriding(key, literal)?,
            flat::short_key(key)
        ))
    };
    observed.next.cluster_settings.iter().filter_map(describe).collect()
}
