//! Publishes this node's zone and priority in the cluster state, where they remain known while the node is down.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::state::Command;
use tokio::time::sleep;

use super::agent::Agent;

/// The minimum interval between two comparisons with the cluster state.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Keeps the published zone and priority up to date. Never returns.
pub(super) async fn run(agent: Arc<Agent>) {
    let (mut states, mut labels) = (agent.cluster.raft.watch(), agent.labels.subscribe());
    let mut last_error = None;
    loop {
        let error = publish(&agent).await.err().map(|error| format!("{error:#}"));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::warn!("node.zone and node.priority are not in effect yet: {error}");
        }
        last_error = error;
        sleep(INTERVAL).await;
        tokio::select! {
            Ok(()) = states.changed() => {}
            _ = labels.changed() => {}
            () = sleep(RETRY_DELAY), if last_error.is_some() => {}
        }
    }
}

/// Proposes the configured values if the node is a member and the cluster state has other values.
pub(super) async fn publish(agent: &Agent) -> Result<()> {
    let (node, state) = (agent.node(), agent.cluster.raft.state());
    let labels = agent.labels.borrow().clone();
    let is_member = state.present().any(|(member, _)| member == node);
    if is_member && state.labels.get(&node).cloned().unwrap_or_default() != labels {
        agent.cluster.raft.propose(Command::SetLabels { node, labels }).await?;
    }
    Ok(())
}
