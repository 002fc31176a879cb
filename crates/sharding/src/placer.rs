//! On the primary, chooses the replicas of the shards, and starts each phase of a change when the nodes are ready.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use synapsedb_cluster::postgres::settings;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::placement::{Phase, Placements};
use synapsedb_ha::switchover;
use synapsedb_pg::client;

use crate::agent::{ATTEMPT, Agent, BACKOFF_MAX};
use crate::replica::Replica;
use crate::{catalog, move_job};

/// How long a node must be down before its shards are copied to other nodes.
const LOST_AFTER: Duration = Duration::from_secs(600);

/// Never returns.
pub(crate) async fn run(
    replica: &Replica,
    pause: &switchover::Handle,
    jobs: &synapsedb_jobs::Handle,
) {
    let (agent, mut last_seen, mut delay) = (&replica.agent, BTreeMap::new(), ATTEMPT);
    loop {
        tick::rest(delay).await;
        let state = agent.state();
        if !agent.is_sharded() || state.primary != Some(agent.node) {
            last_seen.clear();
        } else if agent.replication.is_taken_over(state.epoch)
            && !agent.replication.needs_all_shards()
        {
            last_seen.retain(|node, _| !agent.is_running(*node));
            let is_lost = |node: &NodeId| {
                last_seen.entry(*node).or_insert_with(Instant::now).elapsed() > LOST_AFTER
            };
            let lost = state.active_nodes().filter(is_lost).collect();
            let step = async {
                let current = catalog::placements(agent).await?;
                if let Some(next) =
                    next(replica, &current, &lost).await?.filter(|next| *next != current)
                {
                    // The locks on several tables would deadlock with the running writers.
                    pause
                        .while_paused(
                            agent.database,
                            delay.as_secs() as u32,
                            change(agent, &current, &next),
                        )
                        .await?;
                }
                move_job::submit(agent, jobs, &catalog::placements(agent).await?).await
            };
            let result = step.await.inspect_err(|error| {
                tracing::info!("could not change the placement of shards yet: {error:#}")
            });
            delay = result.map_or(BACKOFF_MAX.min(2 * delay), |()| ATTEMPT);
        }
    }
}

/// The placements of the next step, once the nodes are ready for it.
async fn next(
    replica: &Replica,
    current: &Placements,
    lost: &BTreeSet<NodeId>,
) -> Result<Option<Placements>> {
    let agent = &replica.agent;
    let (members, state) = (agent.members(), agent.state());
    if current.0.is_empty() || current.awaits_restored_node(&members, lost) {
        return Ok(None);
    }
    let lost = if current.has_partial_node() { lost } else { &BTreeSet::new() };
    let version = SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as i64;
    let retargeted = current.retargeted(&members, &state.zones(), lost, version);
    if retargeted != *current {
        return Ok(Some(retargeted));
    }
    let (phase, mut finished) = (current.phase(), BTreeSet::new());
    for node in members.keys() {
        if phase != Phase::Complete && replica.has_finished(*node, current).await {
            finished.insert(*node);
        }
    }
    let all_finished = members.keys().all(|node| finished.contains(node) || lost.contains(node));
    let owners_stay = members.iter().all(|(node, incarnation)| {
        state.shards_of(*node).without(current.target(*node, *incarnation)).is_empty()
    });
    let is_ready = match phase {
        Phase::Copying => all_finished,
        Phase::Switching => all_finished && owners_stay,
        Phase::Cleaning => {
            members.keys().all(|node| finished.contains(node) || !agent.is_running(*node))
        }
        // A joining node may be a copy of one that lacked shards.
        Phase::Complete => state.present().count() == members.len(),
    };
    Ok(is_ready.then(|| current.advanced(&finished)))
}

async fn change(agent: &Agent, current: &Placements, next: &Placements) -> Result<()> {
    let changed = current.0.iter().filter(|(name, table)| next.0.get(*name) != Some(table));
    let changes: BTreeMap<_, _> = changed.map(|(name, _)| (name, next.0.get(name))).collect();
    let (expected, changes) = (serde_json::to_string(current)?, serde_json::to_string(&changes)?);
    // The DDL of a session with this name is coordinated like that of a user.
    let config =
        settings::with(&agent.server.named("synapsedb migration"), &[("lock_timeout", "2s")]);
    client::connect(&config)
        .await?
        .execute(include_str!("sql/change_placements.sql"), &[&expected, &changes])
        .await?;
    tracing::info!(phase = ?next.phase(), "changed the placement of shards");
    Ok(())
}
