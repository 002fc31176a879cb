//! The last check of a takeover: a node that lacks part of a transaction yields to a complete node.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use synapsedb_cluster::gossip::{self, Facts, MemberState};
use synapsedb_core::gap::{Gap, IncompletePolicy};
use synapsedb_core::state::Command;

use super::member::Member;

const INTERVAL: Duration = Duration::from_millis(100);

/// Waits until this primary, which has caught up, may hold the lease. The routers reject clients of any database in
/// which the primary is still blocked at that point.
pub(super) async fn admit(member: &Member, gossip: &gossip::Handle) {
    let started = Instant::now();
    while let Err(error) = check(member, gossip, started).await {
        member.held_up.send_replace(Some(format!(
            "this node is the primary but does not accept writes: {error:#}"
        )));
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn check(member: &Member, gossip: &gossip::Handle, started: Instant) -> Result<()> {
    for replication in member.replications() {
        replication.report_gaps().await?;
    }
    let (state, view) = (member.raft.state(), gossip.view());
    if !state.gaps.blocks(member.me) {
        return Ok(());
    }
    // A node that has just started or is merely suspected is worth a short wait.
    let is_early = started.elapsed() < Duration::from_millis(member.config.settle_ms);
    let may_take_over = |node| {
        is_early
            || view.members.get(&node).is_some_and(|seen| {
                seen.state == MemberState::Alive
                    && seen.facts.as_ref().is_some_and(Facts::takes_writes)
            })
    };
    let mut successors = state
        .active_nodes()
        .filter(|node| state.gaps.is_complete(*node) && !state.is_fenced(*node));
    ensure!(
        state.paused || !successors.any(may_take_over),
        "it is incomplete, and a complete node can take over"
    );
    if member.config.incomplete == IncompletePolicy::Serve {
        for (database, gap) in state.gaps.of(member.me) {
            tracing::error!("serving clients although {} (failover.incomplete)", gap.cause);
            let gap = Some(Gap { is_serving: true, ..gap.clone() });
            member.raft.propose(Command::SetGap { node: member.me, database, gap }).await?;
        }
    }
    Ok(())
}
