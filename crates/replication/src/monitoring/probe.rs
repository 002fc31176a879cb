//! Writes this node's probe row and reads those of its peers, which measures replication lag end to end.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_replica::queries;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::POLL_TIMEOUT;
use synapsedb_replica::this_node::activity::Probe;

use super::lock_holders;

/// All nodes write at multiples of this time, so that each node applies and flushes their probes together.
const ALIGNMENT: Duration = Duration::from_secs(2);

/// Writes and reads probes until the session breaks.
///
/// # Errors
/// The server cannot be reached or reports an error.
pub(crate) async fn run(recent: &RecentWrites) -> Result<()> {
    let this = &*recent.node;
    let client = this.monitor_sql("probe", &[POLL_TIMEOUT]).await?;
    let write = client.prepare(queries::WRITE_PROBE).await?;
    let read = client.prepare(include_str!("sql/read_probes.sql")).await?;
    let node = i32::from(this.identity.node.get());
    let boot = this.boot.to_string();
    let written_every = Duration::from_millis(this.config.probe_interval_ms.max(10));
    let mut next_write = tokio::time::Instant::now();
    // Reading is cheap, and frequent reads detect the first probe row promptly at startup.
    let read_every = written_every.min(Duration::from_millis(250));
    let mut applied = this.applied.watch_visible();
    loop {
        let mut written: Option<i64> = None;
        if tokio::time::Instant::now() >= next_write {
            if this.scope.begin_probe() {
                written = Some(client.query_one(&write, &[&node, &boot]).await?.get(0));
            }
            next_write = tokio::time::Instant::now() + aligned(written_every);
            lock_holders::look(this, &client).await?;
        }
        applied.mark_unchanged();
        let rows = client.query(&read, &[]).await?;
        let probes = rows.iter().filter_map(|row| {
            let node = NodeId::new(u16::try_from(row.get::<_, i32>(0)).ok()?)?;
            let age_ms = u64::try_from(row.get::<_, i64>(2)).unwrap_or(0);
            let commit_time = row.get::<_, Option<i64>>(3).map(Timestamp::from_unix_us);
            if let Some((xid, time)) = written.zip(commit_time)
                && xid == row.get::<_, i64>(4)
            {
                recent.own_commits.note_probe(xid as u32, time);
            }
            Some((node, Probe { age_ms, commit_time }))
        });
        this.activity.probes(probes.collect());
        let arrival = async {
            tick::rest(read_every).await;
            applied.changed().await
        };
        let _ = tokio::time::timeout_at(next_write, arrival).await;
    }
}

/// The pause nearest to `interval` that ends at the same time on all nodes.
fn aligned(interval: Duration) -> Duration {
    let step = interval.min(ALIGNMENT);
    let latest = interval + step / 2;
    let end = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + latest;
    latest.saturating_sub(Duration::from_nanos((end.as_nanos() % step.as_nanos()) as u64))
}
