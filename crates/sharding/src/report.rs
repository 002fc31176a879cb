//! Measures the rows and the write rate of this node, and reports whether it can take shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::COUNT;

use crate::agent::{ATTEMPT, Agent};

const REPORT: &str = "shards.report";
/// The rows are estimated once in this many rounds of five seconds each.
const ROUNDS_PER_ESTIMATE: u64 = 6;

/// The state of a node.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    /// The node's router knows that tables are distributed.
    pub(crate) is_sharded: bool,
    /// The node has caught up, and nothing is left of its earlier terms.
    pub(crate) can_own: bool,
    pub(crate) writes_per_second: f64,
    /// The last estimate for the shards that it owns.
    pub(crate) rows: Option<i64>,
}

pub(crate) fn serve(agent: &Arc<Agent>) {
    agent.cluster.peers.serve_json(REPORT, agent, async |agent, _, ()| Ok(own(&agent).await));
}

/// The reports of the members that respond.
pub(crate) async fn of_members(agent: &Agent) -> BTreeMap<NodeId, Report> {
    let peers = &agent.cluster.peers;
    let ask = async |node| Some((node, peers.call_json(node, REPORT, &(), ATTEMPT).await.ok()?));
    let (others, own) = tokio::join!(join_all(peers.others().into_iter().map(ask)), own(agent));
    others.into_iter().flatten().chain([(agent.node, own)]).collect()
}

/// The estimated number of rows in each shard.
pub(crate) async fn rows(agent: &Agent) -> Result<Vec<i64>> {
    let config = synapsedb_cluster::postgres::settings::with(
        &agent.server.named("synapsedb shard rows"),
        &[("session_replication_role", "replica")],
    );
    let (client, mut rows) = (synapsedb_pg::client::connect(&config).await?, vec![0; COUNT.into()]);
    for row in client.query("select * from synapsedb.estimate_shard_rows()", &[]).await? {
        if let Some(sum) = rows.get_mut(usize::try_from(row.try_get::<_, i32>(0)?)?) {
            *sum += row.try_get::<_, i64>(1)?;
        }
    }
    Ok(rows)
}

/// Updates the metrics. It never returns.
pub(crate) async fn run(agent: &Agent) {
    for round in 0_u64.. {
        let (started, before) = (Instant::now(), agent.replication.published_transactions());
        tick::rest(5 * ATTEMPT).await;
        let commits = agent.replication.published_transactions() - before;
        agent.metrics.write_rate.set(commits as f64 / started.elapsed().as_secs_f64());
        if !agent.is_sharded() {
            agent.metrics.rows.set(0);
        } else if round % ROUNDS_PER_ESTIMATE == 0
            && let Ok(rows) = rows(agent).await
        {
            agent.metrics.rows.set(
                agent
                    .state()
                    .shards_of(agent.node)
                    .iter()
                    .map(|shard| rows[usize::from(shard.get())])
                    .sum(),
            );
        }
    }
}

async fn own(agent: &Agent) -> Report {
    let replication = &agent.replication;
    let can_own = replication.can_own_shards()
        && !replication.is_short_of_space()
        && replication.has_finished_terms().await;
    Report {
        is_sharded: agent.is_sharded(),
        can_own,
        rows: Some(agent.metrics.rows.get()),
        writes_per_second: agent.metrics.write_rate.get(),
    }
}
