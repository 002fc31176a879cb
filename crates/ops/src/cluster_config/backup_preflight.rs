//! Prevents a backup that would be unencrypted or go to the wrong store, and provides the settings that it records.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use synapsedb_core::configuration::{Settings, differing, key};

use super::agent::{Agent, ENCRYPTION_KEYS};
use crate::config::{Inheritance, flat};

const ENCRYPTS: &str = "config.encrypts";
/// The timeout is short, because a backup after the loss of a node also takes over that node's WAL archiving.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(ENCRYPTS, encrypts);
}

pub(super) async fn run(agent: Arc<Agent>) -> Result<Settings> {
    let node = agent.node();
    let next = agent.blocking(Agent::load_for_backups).await;
    let next = next
        .context("no backup was taken, because the backup store and key could not be determined")?;
    let changed = differing(&flat::flatten(&agent.initial), &flat::flatten(&next));
    let changed: Vec<_> = changed
        .into_iter()
        .filter(|key| key::locates_backups(key) && !ENCRYPTION_KEYS.contains(&key.as_str()))
        .collect();
    ensure!(
        changed.is_empty(),
        "{} changed in agent.toml or the cluster configuration after node {node} started. No backup was taken: run \
         `synapsedb update run` to apply the change",
        changed.join(" and ")
    );
    if next.backup.key_file.is_none() {
        let peers = &agent.cluster.peers;
        let call = |other| async move {
            (other, peers.call_json::<bool>(other, ENCRYPTS, &(), TIMEOUT).await)
        };
        let responses = join_all(agent.others().into_iter().map(call)).await;
        if let Some((other, _)) =
            responses.iter().find(|(_, response)| matches!(response, Ok(true)))
        {
            bail!(
                "node {other} encrypts backups, but node {node} has no key. No backup was taken: run `synapsedb config \
                 set backup.key_file FILE`"
            );
        }
    }
    agent.blocking(|agent| Ok(Inheritance::of(&agent.file)?.into_settings())).await
}

async fn encrypts(agent: Arc<Agent>, (): ()) -> Result<bool> {
    let next = agent.blocking(Agent::load_for_backups).await;
    Ok(next.as_ref().unwrap_or(&agent.initial).backup.key_file.is_some())
}
