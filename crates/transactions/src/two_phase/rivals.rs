//! Finds the conflicting prepared transactions that votes and apply workers are waiting for. An older transaction
//! aborts a younger one, and a committed transaction aborts any transaction that conflicts with it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::two_phase::Gid;
use synapsedb_replica::recent::RecentWrites;

use super::protocol::POLL;

/// The interval between checks. A backend is checked once it has been running for a whole interval.
const INTERVAL: Duration = Duration::from_millis(5);
/// The interval when every backend has been running for longer than [`POLL`], and when no conflict has been found for
/// [`CONTENTION_PERIOD`]. On a busy server most votes outlast [`INTERVAL`], and a check locks the whole lock table.
const SLOW_INTERVAL: Duration = Duration::from_millis(25);
const CONTENTION_PERIOD: Duration = Duration::from_secs(10);

/// Checks the backends while there are any.
pub(super) async fn run(recent: &RecentWrites) {
    let mut running: BTreeMap<Gid, Instant> = BTreeMap::new();
    let mut reported: BTreeMap<(Gid, Gid), Instant> = BTreeMap::new();
    let mut contended_until = Instant::now();
    loop {
        let backends = recent.branches.backends();
        if backends.is_empty() {
            recent.branches.writing.notified().await;
        } else if backends.values().any(|gid| running.contains_key(gid)) {
            reported.retain(|_, at| at.elapsed() < POLL);
            for wait in waits(recent, &backends).await.unwrap_or_default() {
                contended_until = Instant::now() + CONTENTION_PERIOD;
                reported.entry(wait).or_insert_with_key(|(waiter, rival)| {
                    recent.branches.blocked_by(waiter, rival);
                    Instant::now()
                });
            }
        }
        let since = |gid: &Gid| running.get(gid).copied().unwrap_or_else(Instant::now);
        running = backends.into_values().map(|gid| (gid.clone(), since(&gid))).collect();
        let is_slow = Instant::now() >= contended_until
            || !running.is_empty() && running.values().all(|since| since.elapsed() > POLL);
        tokio::time::sleep(if is_slow { SLOW_INTERVAL } else { INTERVAL }).await;
    }
}

/// The transactions that wait for a prepared global transaction, each with that transaction.
async fn waits(recent: &RecentWrites, backends: &BTreeMap<i64, Gid>) -> Result<Vec<(Gid, Gid)>> {
    let (client, pids) = (recent.node.shared_sql().await?, backends.keys().collect::<Vec<_>>());
    // Usually no backend waits, and the second query is costly even then.
    if client.query_again(include_str!("sql/blocked_backends.sql"), &[&pids]).await?.is_empty() {
        return Ok(Vec::new());
    }
    let rows = client.query_again(include_str!("sql/blocking_rivals.sql"), &[&pids]).await?;
    let wait = |row: &tokio_postgres::Row| {
        Some((backends.get(&row.get(0))?.clone(), row.get::<_, &str>(1).parse().ok()?))
    };
    Ok(rows.iter().filter_map(wait).collect())
}
