//! Fetches the shared CA key, completes the phases of a rotation on this node, and warns of expiring or unusable
//! certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_cluster::audit::Entry;
use synapsedb_cluster::tls::{self, Certificate, TrustChange};
use synapsedb_core::certificates::{Phase, Rotation};
use synapsedb_core::state::ClusterState;

use super::agent::Agent;

const INTERVAL: Duration = Duration::from_secs(10);
/// The interval of retries after a change of the cluster state, which the other members might not have applied yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The router and the server load a new node certificate within this time, also a server in another container.
const RELOAD_TIME: Duration = Duration::from_secs(15);
const WARNING_DAYS: i64 = 14;

pub(super) async fn run(agent: Arc<Agent>) {
    let (node, mut states) = (agent.cluster.identity.node, agent.cluster.raft.watch());
    let input = |state: &ClusterState| (state.active(node).is_some(), state.ca_rotation.clone());
    let mut changed_at = Instant::now();
    loop {
        // A node that replays the log must not repeat the phases of earlier rotations.
        let is_current = agent.cluster.raft.has_current_state();
        let seen = input(&agent.cluster.raft.state());
        let done = match &seen {
            (_, Some(rotation)) if is_current => complete(&agent, rotation).await.map(|()| true),
            (true, None) if is_current => fetch_shared_key(&agent).await,
            _ => Ok(false),
        };
        record_error(&agent, done.as_ref().err());
        if let Ok(warnings) = agent.blocking(|agent| Ok(warnings(agent))).await {
            *agent.warnings.lock() = warnings;
        }
        let retries = !matches!(done, Ok(true)) && changed_at.elapsed() < INTERVAL;
        let changed = async { states.wait_for(|state| input(state) != seen).await.is_ok() };
        tokio::select! {
            true = changed => changed_at = Instant::now(),
            () = tokio::time::sleep(if retries { RETRY_INTERVAL } else { INTERVAL }) => {}
        }
    }
}

fn record_error(agent: &Agent, error: Option<&anyhow::Error>) {
    let error = error.map(|error| format!("{error:#}"));
    let previous = std::mem::replace(&mut *agent.error.lock(), error.clone());
    if let Some(error) = error.filter(|error| previous.as_ref() != Some(error)) {
        tracing::warn!("could not update the CA files of this node: {error}");
    }
}

/// Returns whether nothing remains to be fetched.
async fn fetch_shared_key(agent: &Arc<Agent>) -> Result<bool> {
    let missing = agent.blocking(|agent| {
        let ca = agent.files.issuing_ca()?;
        let installed = agent.directory.issuer_of(&agent.files.certificate).is_ok();
        Ok((!installed).then(|| (ca, agent.directory.check_replaceable())))
    });
    let Some((ca, replaceable)) = missing.await? else { return Ok(true) };
    if let Err(obstacle) = replaceable {
        // An unused key is harmless while no member offers the right one, as with an external CA.
        let mut statuses = agent.statuses().await.into_values().flatten();
        let is_offered = statuses.any(|status| status.shares_key && status.ca == ca.fingerprint());
        return if is_offered { Err(obstacle) } else { Ok(false) };
    }
    let Some(authority) = agent.fetch_key(&ca).await else { return Ok(false) };
    let cluster_id = agent.cluster.identity.cluster_id;
    agent
        .blocking(move |agent| agent.directory.install(&authority, &agent.files, cluster_id))
        .await?;
    Ok(true)
}

async fn complete(agent: &Arc<Agent>, rotation: &Rotation) -> Result<()> {
    let completed = Some((rotation.fingerprint.clone(), rotation.phase));
    if *agent.completed.lock() == completed {
        return Ok(());
    }
    if *agent.applied.lock() != completed {
        change_files(agent, rotation).await?;
        agent.applied.lock().clone_from(&completed);
    }
    if rotation.phase != Phase::Retire {
        check_servers(agent, rotation).await?;
    }
    *agent.completed.lock() = completed;
    Ok(())
}

/// Fails if the next phase would prevent this node from verifying a server.
async fn check_servers(agent: &Arc<Agent>, rotation: &Rotation) -> Result<()> {
    let new = Certificate::from_pem(&rotation.certificate)?;
    let servers = agent.blocking(move |agent| {
        let (identity, state) = (&agent.cluster.identity, agent.cluster.raft.state());
        let servers = agent.server_verification.affected_servers(&state, identity.node)?;
        let read = |file: &Path| TrustChange::read(file, identity.cluster_id, &new);
        servers.into_iter().map(|(address, file)| Ok((address, read(&file)?))).collect()
    });
    let servers: Vec<(String, TrustChange)> = servers.await?;
    for (address, change) in servers.into_iter().filter(|_| rotation.phase == Phase::Reissue) {
        change.check_server(&address).await?;
    }
    Ok(())
}

async fn change_files(agent: &Arc<Agent>, rotation: &Rotation) -> Result<()> {
    let (phase, cluster_id) = (rotation.phase, agent.cluster.identity.cluster_id);
    let ca = Certificate::from_pem(&rotation.certificate)?;
    let wanted = ca.clone();
    let stored = agent.blocking(move |agent| Ok(agent.directory.find(&wanted))).await?;
    let is_stored = stored.is_some();
    let new = match stored {
        Some(new) => new,
        None => agent.fetch_key(&ca).await.context("could not fetch the key of the new CA")?,
    };
    let change = move |agent: &Agent| {
        if !is_stored {
            agent.directory.store_pending(&new)?;
        }
        tls::complete_phase(&agent.files, &agent.directory, cluster_id, &new, phase)?;
        agent.cluster.tls.reload()
    };
    agent.blocking(change).await?;
    record_error(agent, None);
    let name = format!("{phase:?}").to_lowercase();
    Entry::new("ca rotation").field("phase", name).field("ca", &rotation.fingerprint).log();
    if phase == Phase::Reissue {
        tokio::time::sleep(RELOAD_TIME).await;
    }
    Ok(())
}

fn warnings(agent: &Agent) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Err(error) = check_node_files(agent) {
        warnings.push(format!(
            "could not load the node certificate: {error:#}. The previous files remain in use; correct the files \
             before the agent restarts"
        ));
    }
    let endpoint = agent.endpoint_certificate.iter().map(|files| &files.certificate);
    let chains = [&agent.files.certificate].into_iter().chain(endpoint);
    warnings.extend(chains.filter_map(|file| intermediate_warning(file)));
    if agent.files.issuing_ca().is_ok_and(|ca| ca.days_left() < WARNING_DAYS) {
        warnings.push(format!(
            "the CA has expired or expires within {WARNING_DAYS} days: replace it; see `synapsedb doctor`"
        ));
    }
    let Some(files) = &agent.endpoint_certificate else { return warnings };
    if Certificate::read(&files.certificate).is_ok_and(|it| it.days_left() < WARNING_DAYS) {
        warnings.push(format!(
            "the endpoint certificate {} has expired or expires within {WARNING_DAYS} days: replace the file",
            files.certificate.display()
        ));
    } else if let Err(error) = files.load() {
        warnings.push(format!(
            "could not load the endpoint certificate: {error:#}. Correct the files; no restart is needed"
        ));
    }
    warnings
}

fn intermediate_warning(file: &Path) -> Option<String> {
    let chain = Certificate::read_all(file).ok()?;
    chain.iter().skip(1).any(|ca| ca.days_left() < WARNING_DAYS).then(|| {
        format!(
            "an intermediate certificate in {} has expired or expires within {WARNING_DAYS} days: replace the file",
            file.display()
        )
    })
}

/// Loads the node's files, unless they are known to be usable.
fn check_node_files(agent: &Agent) -> Result<()> {
    let tls::Config { ca, certificate, key, .. } = &agent.files;
    let contents = Some([ca, certificate, key].map(|file| std::fs::read(file).unwrap_or_default()));
    if *agent.usable_files.lock() != contents {
        agent.cluster.tls.reload()?;
        *agent.usable_files.lock() = contents;
    }
    Ok(())
}
