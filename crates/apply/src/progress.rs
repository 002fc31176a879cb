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

use crate::source::Source;

/// The first `server_version_num` in which an aborted transaction advances the progress.
const VERSION_MIN: u32 = 160_000;
/// How many attempts are made to acquire a replication origin that an earlier session still holds.
const TRIES_MAX: u32 = 250;
/// How many transaction IDs the first search covers, and the factor by which each further search grows.
const WINDOW_FIRST: i64 = 1_000;
const WINDOW_FACTOR: i64 = 8;
/// If this many consecutive transactions have no commit timestamp, the server has truncated their timestamps.
const TRUNCATED_MIN: i64 = 100_000;

/// Corrects the progress of the worker's replication origin. Returns whether the progress was rewound.
///
/// # Errors
/// The server or the spool cannot be read, or an abandoned session does not release the replication origin.
pub async fn settle_progress(recent: &RecentWrites, source: &Source) -> Result<bool> {
    let name = origin_name(recent.node.database(), source.origin, source.incarnation);
    if !recent.node.database().is_main() {
        // Saves the logins in a new database.
        let shared = recent.node.shared_sql().await?;
        if shared.query_again(include_str!("sql/used_origins.sql"), &[&name]).await?.is_empty() {
            return Ok(false);
        }
    }
    let client = recent.node.sql("progress").await?;
    origin::await_workers(&client, &name, TRIES_MAX).await?;
    // Holding the replication origin ensures that no commit is in progress.
    origin::take(&client, &name, TRIES_MAX).await?;
    let reported = client.query_one(include_str!("sql/incarnation_progress.sql"), &[&name]).await?;
    let (reported, own_progress): (String, String) = (reported.get(0), reported.get(1));
    let (reported, own_progress): (Lsn, Lsn) = (reported.parse()?, own_progress.parse()?);
    let true_progress = match aborts_advance_progress(recent) {
        true => last_committed(&client, source, &name, reported).await?,
        false => reported,
    };
    if own_progress < true_progress {
        tracing::info!(origin = %source.origin, %own_progress, %true_progress,
            "adopting the progress of the parallel workers of an earlier release");
        client.batch_execute("set synchronous_commit = local").await?;
        let through = true_progress.to_string();
        client.query(include_str!("sql/take_over_progress.sql"), &[&through]).await?;
    }
    client.batch_execute("select pg_catalog.pg_replication_origin_session_reset()").await?;
    if true_progress == reported {
        return Ok(false);
    }
    tracing::warn!(origin = %source.origin, %reported, %true_progress,
        "the origin's progress includes a transaction that was never committed; applying it now");
    let lsn = true_progress.to_string();
    client.query(include_str!("sql/rewind_origins.sql"), &[&name, &lsn]).await?;
    Ok(true)
}

fn aborts_advance_progress(recent: &RecentWrites) -> bool {
    let version = recent.node.postgres.health().borrow().version;
    version == 0 || version >= VERSION_MIN
}

/// The last transaction of an origin, up to `reported`, that was committed here.
async fn last_committed(
    client: &Client,
    source: &Source,
    name: &str,
    reported: Lsn,
) -> Result<Lsn> {
    let mut last = reported;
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

/// The transaction at a position, and the preceding position. `None` if the spool lacks the transaction, in which case
/// all members have applied it, or it was part of the copy that seeded this node.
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

/// Searches for the transaction's commit, from the newest local transaction backwards.
async fn is_committed(client: &Client, origin: &str, header: &Header) -> Result<bool> {
    let newest = "select pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())::text";
    let mut end: i64 = one_text(client, newest).await?.parse()?;
    let time = sql_time(header.commit_time);
    let mut window = WINDOW_FIRST;
    while end > 3 {
        let row = client
            .query_one(include_str!("sql/is_committed.sql"), &[&origin, &time, &end, &window])
            .await
            .with_context(|| {
                format!("could not search for commit {} of origin {origin}", header.commit_lsn)
            })?;
        let (found, older, known): (bool, bool, bool) = (row.get(0), row.get(1), row.get(2));
        let pruned = !known && window >= TRUNCATED_MIN;
        if found || pruned {
            return Ok(true);
        }
        if older {
            return Ok(false);
        }
        end -= window;
        window = window.saturating_mul(WINDOW_FACTOR);
    }
    Ok(false)
}
