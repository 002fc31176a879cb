//! Stores the gate in the local server, where the event triggers read it.

use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::tick::{self, lease_clock_ms};
use synapsedb_core::ddl_lock::{Gate, GateFacts};
use synapsedb_core::state::Level;

use super::agent::Agent;
use super::config::WithoutMajority;

/// How often the gate is written although it has not changed, to show that the agent is running.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The heartbeat interval while the majority is in doubt, so that the gate reflects a change quickly.
const MINORITY_HEARTBEAT: Duration = Duration::from_millis(250);
/// The deadline of the next write, while the gate is not open.
const NEXT_WRITE_WITHIN_MS: i64 = 2000;
/// How long a member must be silent before it no longer counts toward the majority.
const SILENT_AFTER_MS: u64 = 5000;

/// Never returns.
pub(super) async fn run(agent: &Agent) {
    let (mut progress, mut state) = (agent.progress.subscribe(), agent.cluster.raft.watch());
    let mut has_policy = false;
    loop {
        let written = async {
            if !has_policy {
                put_policy(agent).await?;
                has_policy = true;
            }
            write(agent).await
        };
        if let Err(error) = written.await {
            tracing::debug!("could not update the gate of the DDL lock: {error:#}");
        }
        let in_minority = agent.stored_gate.lock().await.minority_since_ms.is_some();
        tokio::select! {
            () = tick::rest(if in_minority { MINORITY_HEARTBEAT } else { HEARTBEAT }) => {}
            Ok(()) = progress.changed() => {}
            Ok(()) = state.changed() => {}
        }
    }
}

async fn put_policy(agent: &Agent) -> Result<()> {
    let refuses = agent.config.without_majority == WithoutMajority::Refuse;
    let client = agent.replication.shared_sql().await?;
    client.execute(include_str!("sql/put_policy.sql"), &[&refuses]).await?;
    Ok(())
}

/// Writes the current gate.
pub(super) async fn write(agent: &Agent) -> Result<()> {
    let mut stored = agent.stored_gate.lock().await;
    let client = agent.replication.shared_sql().await?;
    let now_ms = lease_clock_ms();
    stored.minority_since_ms =
        (!hears_majority(agent)).then(|| stored.minority_since_ms.unwrap_or(now_ms));
    let facts = GateFacts {
        node: agent.node,
        lock: agent.cluster.raft.state().ddl_lock,
        released: *agent.released.borrow(),
        progress: *agent.progress.borrow(),
        is_supported: is_supported(agent),
        minority_since_ms: stored.minority_since_ms,
    };
    // The end of the lease is sent as an instant on the server's clock, because the statement may be delayed.
    let (gate, until_ms, deadline_ms) = match (facts.gate(now_ms), stored.clock_offset_ms) {
        (gate @ Gate::Open { until_ms, .. }, Some(offset_ms)) => {
            (gate, until_ms, Some(until_ms.cast_signed() + offset_ms))
        }
        (Gate::Open { .. }, None) => (Gate::Closed, 0, None),
        (gate, _) => (gate, 0, None),
    };
    let before_ms = *agent.open_until_ms.lock();
    *agent.open_until_ms.lock() = before_ms.max(until_ms);
    let sql = include_str!("sql/write_gate.sql");
    let rows =
        client.query_again(sql, &[&gate.code(), &deadline_ms, &NEXT_WRITE_WITHIN_MS]).await?;
    let server_ms: Option<i64> = rows.first().map(|row| row.get(0));
    stored.clock_offset_ms = server_ms.map(|server_ms| server_ms - lease_clock_ms().cast_signed());
    *agent.open_until_ms.lock() = until_ms;
    agent.gate.send_replace(gate);
    Ok(())
}

fn hears_majority(agent: &Agent) -> bool {
    let (view, peers) = (agent.cluster.gossip.view(), agent.peers());
    let uptime_ms = lease_clock_ms() - agent.started_ms;
    let is_heard = |node| {
        let age_ms = view.members.get(node).and_then(|member| member.heartbeat_age_ms);
        age_ms.unwrap_or(uptime_ms) < SILENT_AFTER_MS
    };
    2 * (peers.iter().filter(|node| is_heard(node)).count() + 1) > peers.len() + 1
}

/// Whether the cluster may record grants. The first one raises the protocol level, which must not happen while a
/// rolling update can still return a drained node to the previous version.
pub(super) fn is_supported(agent: &Agent) -> bool {
    let state = agent.cluster.raft.state();
    let is_starting = lease_clock_ms() < agent.started_ms + SILENT_AFTER_MS;
    let knows_lock = |node| {
        node == agent.node
            || agent.cluster.peers.level_of(node).map_or(is_starting, |level| level >= Level::TERMS)
    };
    state.level >= Level::TERMS
        || state.maintenance.is_empty() && state.present().all(|(node, _)| knows_lock(node))
}
