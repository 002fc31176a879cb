//! Starts a comparison when this node has DDL that no comparison has covered, or when its last result is old.

use std::time::Duration;

use synapsedb_replication::ADDITIONAL_DATABASE_DELAY;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::agent::Agent;
use super::compare::{self, Purpose};

/// A comparison waits until there has been no DDL for this long, but not longer than the maximum.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
const QUIET_WAIT_MAX: Duration = Duration::from_secs(600);

/// Each node waits this much longer than the one before, so that usually only the first coordinates.
const STAGGER: Duration = Duration::from_secs(2);

/// The pause after an inconclusive comparison doubles between these limits.
const RETRY_MIN: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// How long a result is valid while this node deviates. A repair of one node is not replicated DDL.
const VALID_WITH_DIFFERENCES: Duration = Duration::from_secs(30);
/// How long a result is valid at most if a node could not be compared. Most outages are short, so the time
/// starts at [`VALID_WITH_DIFFERENCES`] and grows.
const VALID_IF_PARTIAL: Duration = Duration::from_secs(300);
/// How long any other result is valid. Only a change that was not replicated can have outdated it.
const VALID: Duration = Duration::from_secs(3600);

/// Never returns.
pub(super) async fn run(agent: &Agent) {
    if !agent.replication.this_node().database().is_main() {
        sleep(ADDITIONAL_DATABASE_DELAY).await;
    }
    let (mut retry, mut valid_if_partial) = (RETRY_MIN, VALID_WITH_DIFFERENCES);
    loop {
        wait_until_due(agent, valid_if_partial).await;
        let was_partial =
            agent.latest.borrow().as_ref().is_some_and(|(report, _)| report.is_partial);
        // This wait comes first, because a migration can resume during the pause after the last scan.
        let earliest = *agent.scanning.lock().await;
        sleep_until(earliest).await;
        let _ = timeout(QUIET_WAIT_MAX, wait_until_quiet(agent)).await;
        wait_for_turn(agent, valid_if_partial).await;
        let is_covered = due_at(agent, valid_if_partial) > Instant::now();
        valid_if_partial = match was_partial {
            true => VALID_IF_PARTIAL.min(valid_if_partial * 5 / 4),
            false => VALID_WITH_DIFFERENCES,
        };
        if is_covered || compare::compare(agent, Purpose::Monitoring).await.includes(agent.node) {
            retry = RETRY_MIN;
        } else {
            sleep(retry).await;
            retry = (retry * 2).min(RETRY_MAX);
        }
    }
}

fn due_at(agent: &Agent, valid_if_partial: Duration) -> Instant {
    let last_ddl = agent.replication.last_ddl().borrow().clone();
    match &*agent.latest.borrow() {
        Some((report, at)) if report.last_ddl == last_ddl => match report {
            report if report.count > 0 => *at + VALID_WITH_DIFFERENCES,
            report if report.is_partial => *at + valid_if_partial,
            _ => *at + VALID,
        },
        _ => Instant::now(),
    }
}

async fn wait_until_due(agent: &Agent, valid_if_partial: Duration) {
    let (mut last_ddl, mut latest) = (agent.replication.last_ddl(), agent.latest.subscribe());
    loop {
        tokio::select! {
            () = sleep_until(due_at(agent, valid_if_partial)) => return,
            Ok(()) = last_ddl.changed() => {}
            Ok(()) = latest.changed() => {}
        }
    }
}

async fn wait_until_quiet(agent: &Agent) {
    let mut last_ddl = agent.replication.last_ddl();
    loop {
        last_ddl.mark_unchanged();
        sleep(QUIET_PERIOD).await;
        if !last_ddl.has_changed().unwrap_or(false) {
            return;
        }
    }
}

/// Waits for the pause after this node's last scan, and gives the nodes with lower numbers time to start first.
async fn wait_for_turn(agent: &Agent, valid_if_partial: Duration) {
    let rank = agent.members().into_iter().filter(|node| *node < agent.node).count();
    loop {
        let earliest = *agent.scanning.lock().await;
        sleep_until(earliest).await;
        sleep(STAGGER * u32::try_from(rank).unwrap_or_default()).await;
        if *agent.scanning.lock().await == earliest
            || due_at(agent, valid_if_partial) > Instant::now()
        {
            return;
        }
    }
}
