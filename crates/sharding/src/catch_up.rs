//! Waits until all commits that the other owners have acknowledged are visible on this node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;
use tokio::time::timeout;

use crate::agent::{ATTEMPT, Agent};

/// Returns the node's last commit, and then the version of its shard map.
const POSITION: &str = "shards.position";
/// How long an open transaction may block the changes from the rows' owner. Such a transaction
/// cannot commit, and delays the whole node.
const BLOCKED_MAX: Duration = Duration::from_millis(100);

pub(crate) fn serve(agent: &Arc<Agent>) {
    agent.cluster.peers.serve_json(POSITION, agent, async |agent, _, ()| {
        let position = agent.replication.last_commit(ATTEMPT).await;
        Ok((position.map_err(|error| format!("{error:#}"))?, agent.state().shards.version))
    });
}

/// Waits without a timeout. Concurrent callers share one round of requests.
pub(crate) async fn with_owners(agent: &Agent) -> Result<()> {
    with_owners_at(agent, Instant::now()).await
}

/// Like [`with_owners`], for the commits that were acknowledged before `called`.
pub(crate) async fn with_owners_at(agent: &Agent, called: Instant) -> Result<()> {
    let mut last = agent.positions.lock().await;
    let target = match last.as_ref().filter(|(asked, _)| *asked > called) {
        Some((_, target)) => target.clone(),
        None => last.insert((Instant::now(), positions(agent).await?)).1.clone(),
    };
    drop(last);
    reach(agent, &target).await
}

/// Like [`with_owners`], but no client is waiting, so a dump that delays the apply workers can continue.
pub(crate) async fn in_background(agent: &Agent) -> Result<()> {
    let target = positions(agent).await?;
    await_applied(agent, &target, || {}).await
}

/// Waits without a timeout until the apply workers have reached these positions.
pub(crate) async fn reach(agent: &Agent, target: &VersionVector) -> Result<()> {
    await_applied(agent, target, || agent.replication.background_ddl().shard_wait.record(true))
        .await
}

async fn await_applied(agent: &Agent, target: &VersionVector, on_delay: impl Fn()) -> Result<()> {
    agent.replication.applied().expedite(target.iter());
    let mut visible = agent.replication.applied().watch_visible();
    while timeout(BLOCKED_MAX, visible.wait_for(|visible| visible.covers(target))).await.is_err() {
        on_delay();
        let client = agent.replication.shared_sql().await?;
        client.query_again(include_str!("sql/end_blockers.sql"), &[]).await?;
    }
    Ok(())
}

async fn positions(agent: &Agent) -> Result<VersionVector> {
    agent.metrics.rounds.inc();
    // The owners will report at least these transactions, which are thus applied during the round.
    agent.replication.applied().expedite(agent.replication.spooled().iter());
    let mut states = agent.cluster.raft.watch();
    loop {
        let state = states.borrow_and_update().clone();
        tokio::select! {
            target = positions_in(agent, &state) => return target,
            changed = states.changed() => changed?,
        }
    }
}

/// Queries the other owners for their positions. For an owner that has failed, the end of its term is used. Does not
/// return if `state` is outdated.
async fn positions_in(agent: &Agent, state: &ClusterState) -> Result<VersionVector> {
    let ask = async |node| {
        let response = agent.cluster.peers.call_json(node, POSITION, &(), ATTEMPT).await;
        let (lsn, version): (Lsn, u64) =
            response.with_context(|| format!("node {node} does not respond"))?;
        if version > state.shards.version {
            std::future::pending::<()>().await;
        }
        anyhow::Ok((node, lsn))
    };
    let others: Vec<_> =
        state.terms.open().map(|term| term.node).filter(|node| *node != agent.node).collect();
    let mut target: VersionVector =
        try_join_all(others.into_iter().map(ask)).await?.into_iter().collect();
    for term in state
        .terms
        .ended()
        .filter(|term| term.node != agent.node && agent.replication.follows(term))
    {
        target.advance(term.node, term.end.unwrap_or_default());
    }
    Ok(target)
}
