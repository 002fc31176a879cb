//! Determines a position that includes every acknowledged commit of this node, usually without a WAL flush.
//!
//! A commit is visible before it is acknowledged. If the publisher has read every local commit that has become visible
//! since the previous call, the end of the spool is such a position. That is the usual case, because a commit that
//! waits for a quorum is decoded first. Otherwise the WAL is flushed and decoded to its end.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Beyond this many new transaction IDs, a flush is cheaper than examining them.
const IDS_MAX: i64 = 1024;
const SETTINGS: &[(&str, &str)] = &[("plan_cache_mode", "force_generic_plan"), ("jit", "off")];

/// Determines the position of the last acknowledged commit. Concurrent callers share one query.
#[derive(Default)]
pub(crate) struct LastCommit(Mutex<Option<Session>>);

struct Session {
    client: Client,
    /// The previous sample. It is discarded with the connection, because a restarted server can reuse transaction IDs.
    last: Option<Sample>,
}

struct Sample {
    started: Instant,
    /// The snapshot.
    xmax: i64,
    in_progress: Vec<i64>,
    /// The local commits that the snapshot shows end at or before this flushed position.
    end: Lsn,
}

impl LastCommit {
    pub(super) async fn get(&self, recent: &RecentWrites, limit: Duration) -> Result<Lsn> {
        let end =
            timeout(limit, self.end(recent)).await.context("the server did not respond")??;
        recent.wait_decoded(end, limit).await?;
        Ok(recent.spools.tails().get(recent.node.identity.node))
    }

    async fn end(&self, recent: &RecentWrites) -> Result<Lsn> {
        let (called, mut session) = (Instant::now(), self.0.lock().await);
        let Session { client, last } = match &mut *session {
            Some(open) if !open.client.is_closed() => open,
            closed => closed.insert(Session {
                client: recent.node.sql_with("last commit", SETTINGS).await?,
                last: None,
            }),
        };
        match last.as_ref().filter(|last| last.started > called) {
            Some(shared) => Ok(shared.end),
            None => Ok(last.insert(sample(recent, client, last.as_ref()).await?).end),
        }
    }
}

async fn sample(recent: &RecentWrites, client: &Client, last: Option<&Sample>) -> Result<Sample> {
    let started = Instant::now();
    let (open, from, count) =
        last.map_or((&[][..], 0, 0), |it| (&it.in_progress, it.xmax, IDS_MAX));
    let rows =
        client.query_again(include_str!("sql/new_commits.sql"), &[&open, &from, &count]).await?;
    let first = rows.first().context("the server returned no snapshot")?;
    let (xmax, in_progress): (i64, Vec<i64>) = (first.get(0), first.get(1));
    recent.own_commits.note_snapshot(|xid| {
        let age = (xmax as u32).wrapping_sub(xid).cast_signed();
        age > 0 && !in_progress.contains(&(xmax - i64::from(age)))
    });
    let decoded = last.filter(|last| xmax <= last.xmax + IDS_MAX).and_then(|last| {
        rows.iter().try_fold(last.end, |end, row| {
            let Some(id) = row.get::<_, Option<i64>>(2) else { return Some(end) };
            let time = Timestamp(i64::from_be_bytes(row.get::<_, &[u8]>(3).try_into().ok()?));
            Some(end.max(recent.own_commits.end_of(id as u32, time)?))
        })
    });
    let end = match decoded {
        Some(end) => end,
        None => {
            recent.node.metrics.position_flushes.inc();
            let flushed =
                client.query_one_again(FLUSH_WAL, &[]).await.context("could not flush WAL")?;
            let end = flushed.get::<_, &str>(0).parse()?;
            // The next query must find this commit decoded, or it would flush again.
            recent.wait_decoded(end, Duration::MAX).await?;
            end
        }
    };
    Ok(Sample { started, xmax, in_progress, end })
}
