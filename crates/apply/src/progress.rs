//! Determines exactly how far an origin has been applied, before its apply worker starts.
//!
//! *The server can report too much.* From PostgreSQL 16 on, a transaction that aborts after
//! `pg_replication_origin_xact_setup` advances its origin's progress as if it had committed
//! (`RecordTransactionAbort`). Apply workers call that function last, so this happens only if the session is
//! terminated between the call and the commit, for example by a server shutdown. Trusting such progress would skip the
//! transaction permanently. The agent therefore searches for the commit that the progress refers to, by the commit
//! timestamp of the original transaction.
//!
//! *The apply worker's replication origin can report too little.* Earlier releases had additional parallel workers,
//! which committed in the origin's order under their own replication origins. The applied transactions form a prefix,
//! so the furthest position counts, and the apply worker's replication origin adopts it. The old replication origins
//! are kept, because they identify the writers of rows.

use anyhow::{Context as _, Result};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_replica::this_node::origin::{self, origin_name};
use synapsedb_spool::{Header, SpoolError};

use super::Source;

/// The first major version that counts what failed, as `server_version_num`.
const VERSION_MIN: u32 = 160_000;
/// How often the origin is asked for while a session from before still has it.
const TRIES_MAX: u32 = 250;
/// Transaction ids that are looked at first; each next look is at so many times as many.
const LOOK_FIRST: i64 = 1_000;
const LOOK_FACTOR: i64 = 8;
/// Of so many transactions in a row some were committed: when the server knows of none, it has forgotten them.
const FORGOTTEN_MIN: i64 = 100_000;

/// Makes the progress of the worker's origin what has been applied. Answers whether any was taken back that the server
/// had told.
///
/// # Errors
/// The server or the spool cannot be read, or a session that was given up does not let go of the origin.
pub async fn settle_progress(recent: &RecentWrites, source: &Source) -> Result<bool> {
    let client = recent.node.sql("progress").await?;
    let name = origin_name(recent.node.database(), source.origin, source.incarnation);
    origin::await_workers(&client, &name, TRIES_MAX).await?;
    // Held, so that nobody is in the middle of a commit.
    origin::take(&client, &name, TRIES_MAX).await?;
    let told = client.query_one(include_str!("sql/incarnation_progress.sql"), &[&name]).await?;
    let (told, by_lane): (String, String) = (told.get(0), told.get(1));
    let (told, by_lane): (Lsn, Lsn) = (told.parse()?, by_lane.parse()?);
    let true_progress = match counts_what_failed(recent) {
        true => last_committed(&client, source, &name, told).await?,
        false => told,
    };
    if by_lane < true_progress {
        tracing::info!(origin = %source.origin, %by_lane, %true_progress,
            "adopting the progress of the parallel workers of an earlier release");
        client.batch_execute("set synchronous_commit = local").await?;
        let through = true_progress.to_string();
        client.query(include_str!("sql/take_over_progress.sql"), &[&through]).await?;
    }
    client.batch_execute("select pg_catalog.pg_replication_origin_session_reset()").await?;
    if true_progress == told {
        return Ok(false);
    }
    tracing::warn!(origin = %source.origin, %told, %true_progress,
        "the origin's progress includes a transaction that was never committed; applying it now");
    let lsn = true_progress.to_string();
    client.query(include_str!("sql/rewind_origins.sql"), &[&name, &lsn]).await?;
    Ok(true)
}

fn counts_what_failed(recent: &RecentWrites) -> bool {
    let version = recent.node.postgres.health().borrow().version;
    version == 0 || version >= VERSION_MIN
}

/// The last transaction of an origin through `told` that was committed here.
async fn last_committed(client: &Client, source: &Source, name: &str, told: Lsn) -> Result<Lsn> {
    let mut last = told;
    while let Some((header, before)) = transaction_at(source, last)? {
        if is_committed(client, name, &header).await? {
            break;
        }
        last = before;
    }
    Ok(last)
}

async fn one_text(client: &Client, sql: &str) -> Result<String> {
    Ok(client.query_one(sql, &[]).await?.get(0))
}

/// The transaction at a position, and the position before it; `None` when the spool does not hold it: then it has been
/// applied by all members, or came with a copy of the data.
fn transaction_at(source: &Source, lsn: Lsn) -> Result<Option<(Header, Lsn)>> {
    if lsn == Lsn::ZERO {
        return Ok(None);
    }
    let read = || {
        let before = source.spool.commit_before(lsn)?;
        let frame = source.spool.reader_after(before)?.try_next()?;
        Ok((frame, before))
    };
    match read() {
        Ok((frame, before)) => {
            let header = frame.and_then(|frame| frame.header());
            Ok(header.filter(|header| header.commit_lsn == lsn).map(|header| (header, before)))
        }
        Err(SpoolError::Gone { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Looks for the transaction's commit, from the newest local transaction backwards.
async fn is_committed(client: &Client, origin: &str, header: &Header) -> Result<bool> {
    let newest = "select pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text";
    let mut end: i64 = one_text(client, newest).await?.parse()?;
    let time = sql_time(header.commit_time);
    let mut look = LOOK_FIRST;
    while end > 3 {
        let row = client
            .query_one(include_str!("sql/is_committed.sql"), &[&origin, &time, &end, &look])
            .await
            .with_context(|| {
                format!("could not search for commit {} of origin {origin}", header.commit_lsn)
            })?;
        let (found, older, known): (bool, bool, bool) = (row.get(0), row.get(1), row.get(2));
        let forgotten = !known && look >= FORGOTTEN_MIN;
        if found || forgotten {
            return Ok(true);
        }
        if older {
            return Ok(false);
        }
        end -= look;
        look = look.saturating_mul(LOOK_FACTOR);
    }
    Ok(false)
}
