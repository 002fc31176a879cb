//! Changes the cluster configuration: every reachable node validates the change, Raft commits it, and the nodes apply
//! it before the request returns.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_backup::store::Store;
use synapsedb_cluster::postgres;
use synapsedb_cluster::raft::ProposeError;
use synapsedb_cluster::tls::clients::Files;
use synapsedb_core::configuration::{Configuration, Settings, differing, key};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{Command, Outcome};

use super::agent::{Agent, key_fingerprint};
use super::body::{ConfigChange, NodeConfigBody};
use super::{auto_conf, labels, report, task};
use crate::config::{AgentConfig, flat, heartbeats, host_rules, validate_for_restart};

const VALIDATE: &str = "config.validate";
const APPLY: &str = "config.apply";
/// The limit of the serialized configuration, which is part of every copy of the cluster state.
const BYTES_MAX: usize = 32 * 1024;
/// The maximum number of attempts of a change, if concurrent changes commit first.
const ATTEMPTS: usize = 5;

#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeError {
    #[error("{0:#}. Nothing was changed")]
    Invalid(#[from] anyhow::Error),
    #[error(
        "the configuration was changed concurrently. Nothing was changed: review it and try again"
    )]
    Conflict,
    #[error(transparent)]
    Unavailable(#[from] ProposeError),
}

/// A node's response to proposed settings. A node that cannot check them returns an error instead.
#[derive(Serialize, Deserialize)]
enum Verdict {
    Accepted { key_fingerprint: Option<String> },
    Rejected(String),
}

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(VALIDATE, validate_own);
    agent.serve(APPLY, apply);
}

/// Commits a change and returns the resulting state of the members.
pub(super) async fn commit(
    agent: &Arc<Agent>,
    change: &ConfigChange,
) -> Result<BTreeMap<NodeId, Result<NodeConfigBody>>, ChangeError> {
    for _ in 0..ATTEMPTS {
        let expected = agent.cluster.raft.state().configuration.version;
        let current = agent.configuration();
        if change.version.is_some_and(|version| version != current.version) {
            break;
        }
        let (configuration, keys) = changed(agent, &current, change)?;
        validate_everywhere(agent, &current, &configuration).await?;
        let version = configuration.version;
        if agent.cluster.raft.propose(Command::Configure { expected, configuration }).await?
            == Outcome::Applied
        {
            tracing::info!(version, keys = keys.join(", "), "changed the cluster configuration");
            return Ok(agent.call_all(APPLY, (version, keys), apply).await);
        }
    }
    Err(ChangeError::Conflict)
}

/// The next configuration, and the keys that the change names.
fn changed(
    agent: &Agent,
    current: &Configuration,
    change: &ConfigChange,
) -> Result<(Configuration, Vec<String>)> {
    let (mut next, mut keys) = (current.successor(), Vec::new());
    let overrides = change.overrides.iter().map(|(node, values)| (Some(*node), values));
    for (node, values) in overrides.chain([(None, &change.settings)]) {
        if let Some(node) = node {
            ensure!(
                node == agent.node() || agent.others().contains(&node),
                "node {node} is not a member"
            );
        }
        for (name, value) in values {
            let key = flat::full_key(name);
            if value.is_null() {
                match node {
                    Some(node) => ensure!(
                        next.is_overridden(node, &key),
                        "node {node} has no override for {name}"
                    ),
                    None => ensure!(
                        next.settings.contains_key(&key),
                        "{name} is not set for the cluster"
                    ),
                }
                next.set(node, &key, None);
            } else {
                let literal =
                    literal(node, name, value).with_context(|| format!("cannot set {name}"))?;
                next.set(node, &key, Some(&literal));
            }
            keys.push(key);
        }
    }
    ensure!(!keys.is_empty(), "the request contains no settings");
    ensure!(
        serde_json::to_vec(&next)?.len() <= BYTES_MAX,
        "the configuration would exceed {BYTES_MAX} bytes"
    );
    Ok((next, keys))
}

fn literal(node: Option<NodeId>, name: &str, value: &serde_json::Value) -> Result<String> {
    let key = flat::full_key(name);
    ensure!(key::is_well_formed(&key), "a key consists of letters, digits, underscores and dots");
    let section = key.split('.').next().unwrap_or_default();
    ensure!(
        flat::is_section(section),
        "there is no section [{section}]; for the parameter of an extension, write postgres.settings.{key}"
    );
    flat::check_exists(&key)?;
    if let Some(refusal) = key::scope(&key).refusal() {
        bail!(refusal);
    }
    ensure!(node.is_none() || !key::is_uniform(&key), "all nodes must have the same value");
    ensure!(
        node.is_some() || !key::is_individual(&key),
        "each node has its own value; specify --node"
    );
    let literal = flat::literal(name, &toml::Value::try_from(value)?)?;
    ensure!(literal != "0" || !key::needs_positive_value(&key), "0 would refuse all clients");
    Ok(literal)
}

async fn validate_everywhere(
    agent: &Arc<Agent>,
    current: &Configuration,
    next: &Configuration,
) -> Result<()> {
    let (mut fingerprints, mut unchecked) = (BTreeSet::new(), None);
    let mut is_checked = false;
    for (node, mut verdict) in agent.call_all(VALIDATE, next.clone(), validate_own).await {
        if next.of(node) == current.of(node) {
            continue;
        }
        let has_rules = |settings: Settings| settings.contains_key(host_rules::KEY);
        if has_rules(next.of(node)) && !has_rules(current.of(node)) {
            check_host_rule_support(node, &verdict)?;
        }
        if verdict.is_err() && next.overrides.get(&node) != current.overrides.get(&node) {
            // This node validates the settings instead. The other node checks them again when it receives them.
            verdict = tokio::spawn(validate(agent.clone(), next.of(node))).await?;
        }
        match verdict {
            Ok(Verdict::Accepted { key_fingerprint }) => {
                is_checked = true;
                fingerprints.extend(key_fingerprint);
            }
            Ok(Verdict::Rejected(reason)) => bail!("{reason} (checked for node {node})"),
            Err(error) => {
                unchecked = Some(anyhow!("could not check the settings on node {node}: {error:#}"))
            }
        }
    }
    ensure!(fingerprints.len() <= 1, "backup.key_file does not contain the same key on all nodes");
    unchecked.filter(|_| !is_checked).map_or(Ok(()), Err)
}

/// Fails unless the node is known to support `router.hba`. An agent of an earlier release would discard the key and
/// admit all clients, so each node must accept the key once.
fn check_host_rule_support(node: NodeId, verdict: &Result<Verdict>) -> Result<()> {
    match verdict {
        Err(error) => bail!(
            "could not confirm that node {node} supports router.hba: {error:#}; start or remove that node first"
        ),
        Ok(Verdict::Rejected(reason)) if reason.contains("unknown key `hba`") => {
            bail!("the agent of node {node} does not support router.hba; upgrade that agent first")
        }
        Ok(Verdict::Accepted { .. } | Verdict::Rejected(_)) => Ok(()),
    }
}

async fn validate_own(agent: Arc<Agent>, next: Configuration) -> Result<Verdict> {
    let settings = agent.cache().rollout.usable(&next.of(agent.node()));
    validate(agent, settings).await
}

async fn validate(agent: Arc<Agent>, settings: Settings) -> Result<Verdict> {
    let (current, proposed) = (agent.cache().usable(agent.node()), settings.clone());
    let keys = differing(&current, &settings);
    let has_parameters = keys.iter().any(|key| key::parameter(key).is_some());
    let affects_login = keys.iter().any(|key| key.starts_with("tls.") || key.ends_with("_min"));
    let check = move |agent: &Agent| {
        let load = |settings| {
            agent.load(settings).and_then(|config| validate_for_restart(&config).map(|()| config))
        };
        let checked = load(&proposed);
        if checked.is_err() {
            // A node whose own files are invalid does not block changes for the others.
            load(&current)?;
        }
        let verdict = checked.and_then(|config| {
            heartbeats::check_change(&config, &agent.initial, &keys)?;
            check_changed_keys(config, &keys)
        });
        Ok(verdict.unwrap_or_else(|error| Verdict::Rejected(format!("{error:#}"))))
    };
    let verdict = agent.blocking(check).await?;
    if !agent.is_attached() || matches!(verdict, Verdict::Rejected(_)) {
        return Ok(verdict);
    }
    if affects_login && agent.postgres.status().health.is_ready() {
        let proposed = settings.clone();
        let config = agent.blocking(move |agent| agent.load(&proposed)).await?;
        if let Err(problems) = postgres::check_once(&config.postgres).await {
            return Ok(Verdict::Rejected(format!(
                "the agent could not use its server: {}",
                problems.join("; ")
            )));
        }
    }
    if has_parameters {
        return Ok(auto_conf::try_out(&agent, &settings).await?.map_or(verdict, Verdict::Rejected));
    }
    Ok(verdict)
}

/// Refuses values with which the node would start, but could not replicate or take backups.
fn check_changed_keys(mut config: AgentConfig, keys: &BTreeSet<String>) -> Result<Verdict> {
    let server = &config.postgres;
    for (name, minimum) in [
        ("max_connections", 20),
        ("max_wal_senders", server.wal_senders_min),
        ("max_replication_slots", server.replication_slots_min),
        ("max_active_replication_origins", server.replication_slots_min),
    ] {
        if let Some(value) =
            server.settings.get(name).filter(|_| keys.contains(&flat::full_key(name)))
        {
            let is_enough = value.trim().parse().is_ok_and(|value: u32| value >= minimum);
            ensure!(is_enough, "{name} must be an integer of at least {minimum}");
        }
    }
    for (key, path) in config.shared_files().into_iter().filter(|(key, _)| keys.contains(*key)) {
        ensure!(path.is_absolute(), "{key} must be an absolute path");
        ensure!(
            path.is_file(),
            "{key}: file {} does not exist; copy it to every host first",
            path.display()
        );
    }
    if let Some((certificate, key)) = config.router.endpoint_certificate()
        && (keys.contains("router.tls_cert_file") || keys.contains("router.tls_key_file"))
    {
        Files { certificate, key, authority: None, revoked: None }.load()?;
    }
    if keys.iter().any(|key| key::locates_backups(key)) {
        let store = config.backup.store.trim().trim_start_matches("file://");
        ensure!(
            store.contains("://") || Path::new(store).is_absolute(),
            "backup.store must be an absolute path"
        );
        Store::open(&config.backup)?;
    }
    let key_fingerprint =
        if keys.contains("backup.key_file") { key_fingerprint(&config)? } else { None };
    Ok(Verdict::Accepted { key_fingerprint })
}

async fn apply(agent: Arc<Agent>, (version, keys): (u64, Vec<String>)) -> Result<NodeConfigBody> {
    agent
        .cluster
        .raft
        .watch()
        .wait_for(|state| state.configuration.version >= version)
        .await
        .map(drop)?;
    task::reconcile(&agent, &keys).await;
    // The background task retries and reports a failure.
    labels::publish(&agent).await.ok();
    report::status(agent, ()).await
}
