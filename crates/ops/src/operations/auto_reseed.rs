//! Submits the reseed of this node if it contains orphaned DDL and no data would be lost, or reports the obstacle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use parking_lot::Mutex;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::reseed::retry_interval;
use synapsedb_replication::databases;
use time::OffsetDateTime;

use super::agent::{Agent, blocking};
use super::request::{self, Operation};
use super::reseed;
use super::task::{Clearance, Reseed};
use crate::config::AgentConfig;

const INTERVAL: Duration = Duration::from_secs(1);
/// The maximum interval between checks while an obstacle persists. Each check connects to every database.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Runs until the future is dropped, and keeps the obstacle in `reason`.
pub(super) async fn run(
    agent: Arc<Agent>,
    databases: databases::Handle,
    reason: Arc<Mutex<Option<String>>>,
) {
    let (node, mut blocked_since) = (agent.cluster.identity.node, None::<Instant>);
    loop {
        let blocked = blocked_since.map_or(Duration::ZERO, |since| since.elapsed());
        tick::rest((blocked / 30).clamp(INTERVAL, INTERVAL_MAX)).await;
        let current = submit_if_needed(&agent, &databases).await.err().map(|obstacle| {
            format!(
                "the node contains orphaned DDL and cannot be reseeded automatically: {obstacle:#}. Its data is \
                 unchanged. Remove the obstacle, or discard the data with `synapsedb node reseed {node}`"
            )
        });
        blocked_since = current.as_ref().map(|_| blocked_since.unwrap_or_else(Instant::now));
        let previous = std::mem::replace(&mut *reason.lock(), current.clone());
        if let Some(text) = current.filter(|text| previous.as_ref() != Some(text)) {
            tracing::warn!("{text}");
        }
    }
}

async fn submit_if_needed(agent: &Agent, databases: &databases::Handle) -> Result<()> {
    if !databases.has_orphaned_ddl().await? || is_submitted(agent)? {
        return Ok(());
    }
    ensure!(agent.has_current_state(), "the node has no contact with a Raft leader");
    let (node, incarnation) = (agent.cluster.identity.node, agent.cluster.identity.incarnation);
    let (dir, layout, state) = (agent.dir.clone(), agent.layout()?, agent.cluster.raft.state());
    blocking(move || reseed::check_automatic(&AgentConfig::of_node(&dir)?, &layout, &state, node))
        .await?;
    let automatic = Some(Clearance { incarnation, held: databases.check_replaceable().await? });
    let options = Reseed { automatic, ..Reseed::new(None) };
    let job = agent.submit(&Operation::Reseed { node, options }).await?;
    tracing::info!(job, "reseeding this node automatically, because it contains orphaned DDL");
    Ok(())
}

/// Whether this node's automatic reseed is an unfinished job. Fails if the last one ended too recently for another.
fn is_submitted(agent: &Agent) -> Result<bool> {
    let (jobs, me) = (agent.jobs.table(), &agent.cluster.identity);
    let is_own = |parameters: &str| {
        matches!(
            serde_json::from_str(parameters),
            Ok(Operation::Reseed { node, options: Reseed { automatic: Some(clearance), .. } })
                if (node, clearance.incarnation) == (me.node, me.incarnation)
        )
    };
    if request::unfinished(&jobs).any(|job| is_own(&job.definition.parameters)) {
        return Ok(true);
    }
    let attempts: Vec<_> = jobs.all().filter(|job| is_own(&job.definition.parameters)).collect();
    if let Some(last) = attempts.last() {
        let age_s =
            OffsetDateTime::now_utc().unix_timestamp() - last.submitted_at.unix_us() / 1_000_000;
        if age_s.unsigned_abs() < retry_interval(attempts.len()).as_secs() {
            bail!(
                "the last attempt did not succeed, and will be repeated (see `synapsedb job show {}`)",
                last.id
            );
        }
    }
    Ok(false)
}
