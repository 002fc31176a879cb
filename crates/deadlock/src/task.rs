//! The detector's loop on the Raft leader: collects the waits twice, and aborts the victims.

use std::time::Duration;

use synapsedb_cluster::runtime::tick;
use synapsedb_core::deadlock::{Description, Graph, Victim};

use crate::abort::{self, Abort};
use crate::agent::{Agent, CALL_TIMEOUT};
use crate::collect;

/// The pause after a search, which limits the load on the servers during a long wait.
const PAUSE: Duration = Duration::from_millis(400);

/// The time between two collections. Waits that other mechanisms end quickly do not last this long.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(200);

/// Searches for deadlocks after each reported stall, if this node is the Raft leader. Never returns.
pub(crate) async fn run(agent: &Agent) {
    let mut aborted = Vec::new();
    loop {
        agent.stalled.notified().await;
        if agent.cluster().raft.is_leader() {
            aborted = search(agent, &aborted).await;
        }
        // Another deadlock may have been hidden behind one that was just resolved.
        tick::rest(if aborted.is_empty() { PAUSE } else { CONFIRMATION_DELAY }).await;
    }
}

/// Searches for deadlocks, and returns the aborted victims. An abort takes time, so the victims of the `previous`
/// search can be found again.
async fn search(agent: &Agent, previous: &[Victim]) -> Vec<Victim> {
    let first = collect(agent).await;
    if first.stuck().is_empty() {
        return Vec::new();
    }
    tokio::time::sleep(CONFIRMATION_DELAY).await;
    let graph = first.confirmed_by(collect(agent).await);
    let mut aborted = Vec::new();
    for deadlock in graph.deadlocks() {
        if !agent.cluster().raft.is_leader() {
            break;
        }
        let description = Description::new(&graph, &deadlock);
        let Some(victim) = deadlock.victim else { continue };
        let (vertex, request) = (victim.vertex(), Abort { victim, description });
        match abort::abort(agent, &request).await {
            Ok(true) => {
                if !previous.contains(&request.victim) {
                    // Quoted, because a statement could otherwise forge log lines.
                    let detail = request.description.detail(|_| true);
                    tracing::warn!("global deadlock detected, aborted {vertex}: {detail:?}");
                    agent.statistics.count_victim();
                }
                aborted.push(request.victim);
            }
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(
                    "could not abort {vertex} to resolve a deadlock, retrying: {error:#}"
                );
            }
        }
    }
    aborted
}

async fn collect(agent: &Agent) -> Graph {
    let graph = collect::collect(agent, CALL_TIMEOUT).await.graph;
    agent.statistics.collections.inc();
    graph
}
