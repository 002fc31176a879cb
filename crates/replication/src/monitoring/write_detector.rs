//! Detects the writes that logical decoding does not show: to catalogs, to sequences, and by open transactions.
//!
//! Each such write is assigned a transaction ID. On an idle server only probes use transaction IDs, and the probe rows
//! contain those IDs. One detector serves all databases of the server.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;

const INTERVAL: Duration = Duration::from_millis(250);
/// An upper bound for the WAL that the probes of all nodes write within one interval.
const PROBE_WAL_BYTES_MAX: u64 = 8192;
/// How often a write is reported to every database. A short-lived background worker leaves no trace of its database.
const BROADCAST_INTERVAL: Duration = Duration::from_secs(120);

/// The server's transactions at one point in time.
#[derive(Default)]
struct Sample {
    /// The ID of the next transaction.
    next: u32,
    running: Vec<u32>,
    probes: Vec<u32>,
    wal: Lsn,
    reloaded_at: String,
}

impl Sample {
    async fn take(client: &Client) -> Result<Self> {
        let row = client.query_one_again(include_str!("sql/transaction_ids.sql"), &[]).await?;
        let (xmax, mut running): (u32, Vec<u32>) = (row.get(0), row.get(1));
        let next = xmax.wrapping_add_signed(row.get(2));
        // Any ID beyond these counts as a user's.
        running.extend(ids(xmax, next).take(64));
        let wal = row.get::<_, &str>(4).parse()?;
        Ok(Self { next, running, probes: row.get(3), wal, reloaded_at: row.get(5) })
    }

    /// A transaction that has only just started may be a probe, and is judged by the next sample.
    fn shows_write_since(&self, earlier: &Self) -> bool {
        let ended = ids(earlier.next, self.next).filter(|id| !self.running.contains(id));
        ended.chain(earlier.running.iter().copied()).any(|id| !self.probes.contains(&id))
            || !self.running.is_empty() && self.wal.bytes_since(earlier.wal) > PROBE_WAL_BYTES_MAX
    }
}

fn ids(first: u32, end: u32) -> impl Iterator<Item = u32> {
    (0..end.wrapping_sub(first)).map(move |offset| first.wrapping_add(offset))
}

/// Reports writes until the session breaks.
///
/// # Errors
/// The server cannot be reached.
pub(crate) async fn run(node: &ThisNode) -> Result<()> {
    let (client, writes) = (node.shared_sql().await?, &node.writes);
    let (mut earlier, mut activity) = (Sample::default(), BTreeMap::new());
    let mut broadcast_at = None;
    loop {
        let sample = Sample::take(&client).await?;
        if sample.reloaded_at != earlier.reloaded_at {
            writes.report();
            writes.report_to_others(|_| true);
        } else if sample.shows_write_since(&earlier) {
            // Roles and other shared objects can be changed from any database.
            writes.report();
            if writes.has_other_databases() {
                let current = database_activity(&client).await?;
                writes.report_to_others(|name| current.get(name) != activity.get(name));
                activity = current;
                broadcast_at.get_or_insert_with(|| Instant::now() + BROADCAST_INTERVAL);
            }
        }
        if broadcast_at.take_if(|at| *at <= Instant::now()).is_some() {
            writes.report_to_others(|_| true);
        }
        earlier = sample;
        tick::rest(INTERVAL).await;
    }
}

async fn database_activity(client: &Client) -> Result<BTreeMap<String, String>> {
    let rows = client.query_again(include_str!("sql/database_activity.sql"), &[]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(next: u32, running: &[u32], probes: &[u32]) -> Sample {
        Sample { next, running: running.to_vec(), probes: probes.to_vec(), ..Sample::default() }
    }

    #[test]
    fn probes_are_not_writes() {
        let in_progress = sample(12, &[11], &[9, 10]);
        assert!(!in_progress.shows_write_since(&sample(10, &[], &[8, 9])));
        assert!(!sample(12, &[], &[10, 11]).shows_write_since(&in_progress));
    }

    #[test]
    fn other_transactions_are_writes_whether_ended_or_open() {
        assert!(sample(12, &[], &[11]).shows_write_since(&sample(10, &[], &[9])));
        assert!(sample(12, &[10], &[11]).shows_write_since(&sample(11, &[10], &[9])));
        assert!(sample(12, &[], &[11]).shows_write_since(&sample(12, &[10], &[11])));
        assert!(sample(4, &[], &[3]).shows_write_since(&sample(u32::MAX, &[], &[9])));
        let bulk = Sample { wal: Lsn(1 << 20), ..sample(11, &[10], &[9]) };
        assert!(bulk.shows_write_since(&sample(10, &[], &[9])));
    }
}
