//! Deletes this node's rows of `synapsedb.global_commit` whose decisions have been pruned.

use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::two_phase::{Gid, Status};

use crate::member::Member;

/// The table is scanned at this interval. A lagging stream can add an expired row at any time.
const INTERVAL: Duration = Duration::from_secs(5);
/// How many rows one statement reads or deletes.
const BATCH: u16 = 5_000;
/// While no decision is pruned and no row is deleted, only one in this many scans takes place.
const IDLE_SCANS: u32 = 6;

/// Deletes until the future is dropped.
pub(crate) async fn run(member: &Member) {
    let mut decisions = member.cluster.raft.decisions();
    // An error means that Raft has stopped, and with it the agent.
    let _ = decisions.wait_for(|log| !log.low_water_marks().is_empty()).await;
    let (mut scanned_marks, mut skipped) = (None, 0);
    loop {
        let marks = Some(decisions.borrow().low_water_marks().clone());
        skipped += 1;
        if marks != scanned_marks || skipped >= IDLE_SCANS {
            skipped = 0;
            match delete_expired(member).await {
                Ok(deleted) => scanned_marks = marks.filter(|_| deleted == 0),
                Err(error) => tracing::debug!("could not delete expired commit records: {error:#}"),
            }
        }
        tick::rest(INTERVAL).await;
    }
}

/// Returns the number of deleted rows.
async fn delete_expired(member: &Member) -> Result<usize> {
    let decisions = member.cluster.raft.decisions();
    let (mut after, mut deleted) = (String::new(), 0);
    loop {
        let mut gids = member.server.commit_records(&after, BATCH).await?;
        let last = gids.get(usize::from(BATCH) - 1).cloned();
        gids.retain(|text| {
            text.parse::<Gid>().is_ok_and(|gid| decisions.borrow().status(&gid) == Status::Expired)
        });
        if !gids.is_empty() {
            member.server.delete_commit_records(&gids).await?;
            deleted += gids.len();
        }
        let Some(last) = last else { return Ok(deleted) };
        after = last;
    }
}
