//! Reports the decoding and apply work that a node must finish before it has caught up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::stall::Work;

use crate::databases;
use crate::monitoring::Handle;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// A replication stream has a backlog if it lags by both of these amounts.
const BACKLOG_MS_MIN: u64 = 4_000;
const BACKLOG_BYTES_MIN: u64 = 64 << 10;

/// Observes all active databases. A node that has caught up has no work.
pub async fn observe(main: &Handle, databases: &databases::Handle) -> Work {
    let mut work = Work::default();
    add_replication(&mut work, main);
    for database in databases.active() {
        let (mut part, name) = (Work::default(), database.this_node().postgres.local().database);
        add_replication(&mut part, &database);
        work.include(&format!("database \"{name}\""), part);
    }
    // The other counters are also needed while the server does not respond.
    let _ = tokio::time::timeout(QUERY_TIMEOUT, add_sessions(&mut work, main)).await;
    work
}

async fn add_sessions(work: &mut Work, main: &Handle) -> Result<()> {
    let client = main.shared_sql().await?;
    for row in client.query(include_str!("sessions.sql"), &[]).await? {
        work.add(row.get::<_, String>(0), row.get::<_, i64>(1).unsigned_abs(), row.get(2));
    }
    Ok(())
}

fn add_replication(work: &mut Work, replication: &Handle) {
    let node = replication.this_node();
    let frames = node.activity.rebuilt_frames.load(Ordering::Relaxed);
    if frames > 0 {
        work.add(
            "history",
            frames,
            format!("rebuilding the conflict history, {frames} spool frames read"),
        );
    }
    let (visible, spooled) = (node.applied.visible(), replication.spooled());
    for stream in replication.status().lanes {
        let Some(origin) = NodeId::new(stream.origin) else { continue };
        let applied = visible.get(origin);
        let bytes = spooled.get(origin).bytes_since(applied).max(stream.lag_bytes.unwrap_or(0));
        if bytes < BACKLOG_BYTES_MIN || stream.probe_age_ms.is_some_and(|ms| ms < BACKLOG_MS_MIN) {
            continue;
        }
        let activity = format!("{} kB to apply from node {origin}", bytes >> 10);
        work.add(format!("apply {origin}"), applied.0, activity);
        if let Some((lsn, frame)) = node.applied.partial(origin) {
            work.counters.insert(format!("apply {origin} {lsn}"), frame);
        }
    }
}
