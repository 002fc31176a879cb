//! Submits restore tests at the interval of `backup.restore_test_every_hours`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_backup::{record, restore_test};
use synapsedb_cluster::runtime::tick;
use time::OffsetDateTime;

use super::agent::{Agent, blocking};
use super::request::{self, Operation, RESTORE_TEST};
use crate::client::health;
use crate::config::AgentConfig;

const INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a test that left no result in the store, because it was cancelled or its node was lost.
const RETRY_AFTER_S: i64 = 3_600;

/// Runs until the future is dropped.
pub(super) async fn run(agent: Arc<Agent>) {
    loop {
        tick::rest(INTERVAL).await;
        if agent.cluster.raft.is_leader()
            && agent.jobs.is_enabled()
            && let Err(error) = submit_if_due(&agent).await
        {
            tracing::debug!("could not schedule a restore test: {error:#}");
        }
    }
}

/// The test of a backup. It runs on the node that took the backup, which is rarely the primary, or else on this node.
pub(super) async fn test_of(
    agent: &Agent,
    backup: record::Record,
    database: Option<String>,
) -> Result<Operation> {
    let (layout, source) = (agent.layout()?, backup.copy.node);
    let is_ready =
        blocking(move || Ok(layout.node(source.get()).is_ok_and(health::serves))).await?;
    let node = if is_ready { source } else { agent.cluster.identity.node };
    Ok(Operation::RestoreTest { node, backup: backup.id, database })
}

async fn submit_if_due(agent: &Agent) -> Result<()> {
    let (config, jobs, now) =
        (AgentConfig::of_node(&agent.dir)?, agent.jobs.table(), OffsetDateTime::now_utc());
    let hours = config.backup.restore_test_every_hours;
    let last_job = jobs.all().rfind(|job| job.definition.kind == RESTORE_TEST);
    let is_recent = last_job.is_some_and(|job| {
        now.unix_timestamp() - job.submitted_at.unix_us() / 1_000_000 < RETRY_AFTER_S
    });
    if hours == 0 || is_recent || request::unfinished(&jobs).next().is_some() {
        return Ok(());
    }
    let store = config.backup_store()?;
    let is_due = restore_test::last(&store)
        .await?
        .is_none_or(|last| (now - last.at).whole_hours().unsigned_abs() >= hours);
    if is_due && let Some(backup) = record::all(&store).await?.into_iter().next() {
        agent.submit(&test_of(agent, backup, None).await?).await?;
    }
    Ok(())
}
