//! Notifies the local server of the shards that it owns, and hands over the shards of a transfer.

use std::time::Duration;

use anyhow::{Context, Result};
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::shard::{Change, ShardSet, Transfer};
use synapsedb_core::state::{ClusterState, Level};
use tokio::time::{sleep, timeout};

use crate::agent::{ATTEMPT, Agent};
use crate::catch_up;

const POLL: Duration = Duration::from_millis(10);
/// How long a transfer waits for open writers and for the next owner before it is canceled.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Follows the cluster state, and restores the gates after a restart of the server. It never returns.
pub(crate) async fn run(agent: &Agent) {
    let (mut states, mut writes) = (agent.cluster.raft.watch(), agent.replication.watch_writes());
    loop {
        let state = states.borrow_and_update().clone();
        let round = async {
            match reconcile(agent, &state).await {
                Ok(()) => {
                    tick::rest(ATTEMPT).await;
                    if state.shards.is_unused() {
                        // A restart of the server counts as a write.
                        writes.due().await;
                    }
                }
                Err(error) => {
                    tracing::debug!("could not update the ownership of shards: {error:#}");
                    sleep(ATTEMPT / 5).await;
                }
            }
        };
        tokio::select! { () = round => {} Ok(()) = states.changed() => {} }
    }
}

async fn reconcile(agent: &Agent, state: &ClusterState) -> Result<()> {
    let (client, number) =
        (agent.replication.shared_sql().await?, |node: NodeId| i32::from(node.get()));
    let owners: Vec<_> = ShardSet::ALL
        .iter()
        .map(|shard| state.owner_of(agent.database, shard).map(number))
        .collect();
    let (replicas, stored): (Vec<_>, Vec<_>) = state
        .active_nodes()
        .map(|node| (number(node), state.shards_stored_on(node).0.cast_signed()))
        .unzip();
    let is_updated = agent.all_support(state, Level::GAPS);
    let rows = client
        .query_again(include_str!("sql/read_gate.sql"), &[&owners, &replicas, &stored, &is_updated])
        .await?;
    let row = rows.first().context("the server returned no gate")?;
    let current = (ShardSet(row.get::<_, i64>(0).cast_unsigned()), row.get::<_, bool>(1));
    let write = async |(shards, is_primary): (ShardSet, bool)| {
        client
            .query_again(
                include_str!("sql/write_gate.sql"),
                &[&shards.0.cast_signed(), &is_primary],
            )
            .await
    };

    let (owned, outgoing) = (
        state.shards_of(agent.node),
        state.shards.transfer.filter(|transfer| transfer.from == agent.node),
    );
    let wanted = (
        outgoing.map_or(owned, |transfer| owned.without(transfer.shards)),
        state.primary == Some(agent.node),
    );
    let kept = (current.0.within(wanted.0), current.1 && wanted.1);
    agent.metrics.owned.set(owned.len() as i64);
    if kept != current {
        // With the gate closed, the next write of an open transaction would need votes, which it may be unable to get.
        if let Some(transfer) = outgoing
            && timeout(RELEASE_TIMEOUT, await_writers(agent, transfer)).await.is_err()
        {
            return agent.propose(state, Change::Cancel).await;
        }
        write(kept).await?;
    }
    if *agent.gate_version.borrow() != state.shards.version {
        // Committed transactions got their votes from the previous owners, and their origins may no longer be owners.
        agent.replication.transactions_are_caught_up().await;
    }
    if kept != wanted {
        while !agent.replication.is_taken_over(state.epoch) {
            sleep(POLL).await;
        }
        if !state.shards.is_unused() {
            catch_up::in_background(agent).await?;
        }
        write(wanted).await?;
    }
    agent.gate_version.send_replace(state.shards.version);
    let Some(transfer) = outgoing else { return Ok(()) };
    let limit = RELEASE_TIMEOUT + 4 * agent.cluster.peers.network_delay();
    match timeout(limit, release(agent, transfer)).await {
        Ok(Ok(position)) => agent.propose(state, Change::Finish(position)).await,
        Ok(Err(_)) | Err(_) => agent.propose(state, Change::Cancel).await,
    }
}

/// Waits for the writers that found the gate open, and until the next owner has their rows. Returns the position.
async fn release(agent: &Agent, transfer: Transfer) -> Result<Lsn> {
    agent.replication.branches().read_leases.await_end().await;
    await_writers(agent, transfer).await?;
    let position = agent.replication.position_of(agent.node, ATTEMPT).await?;
    let mut target = position.applied;
    target.remove(transfer.to);
    target.advance(agent.node, position.published);
    agent.replication.wait_for_position(transfer.to, target, ATTEMPT).await?;
    Ok(position.published)
}

/// Waits for the open transactions that have written to the shards.
async fn await_writers(agent: &Agent, transfer: Transfer) -> Result<()> {
    let client = agent.replication.shared_sql().await?;
    let rows = client
        .query_again(include_str!("sql/shard_writers.sql"), &[&transfer.shards.0.cast_signed()])
        .await?;
    let writers: Vec<String> = rows.first().context("the server returned no writers")?.get(0);
    while !writers.is_empty()
        && !client.query_again(include_str!("sql/running.sql"), &[&writers]).await?.is_empty()
    {
        sleep(POLL).await;
    }
    Ok(())
}
