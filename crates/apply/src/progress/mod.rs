//! Determines exactly how far an origin has been applied, before its apply worker starts.
//!
//! *The server can report too much.* From PostgreSQL 16 on, a transaction that aborts after
//! `pg_replication_origin_xact_setup` advances its origin's progress as if it had committed
//! (`RecordTransactionAbort`). Apply workers call that function last, and any error between the call and the
//! commit ends their session, so only the last transaction can be affected. Trusting such progress would skip the
//! transaction permanently. The agent therefore records the progress that it has verified, and searches the commits
//! since that record for any later transaction ([`synapsedb_core::progress`]).
//!
//! *The apply worker's replication origin can report too little.* Earlier releases had additional parallel workers,
//! which committed in the origin's order under their own replication origins. The applied transactions form a prefix,
//! so the furthest position counts, and the apply worker's replication origin adopts it. The old replication origins
//! are kept, because they identify the writers of rows.

mod search;
mod ties;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::{self, Client};
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::origin::{self, origin_name};

use crate::source::Source;
use search::Subject;

/// The first `server_version_num` in which an aborted transaction advances the progress.
const VERSION_MIN: u32 = 160_000;
/// How many attempts are made to acquire a replication origin that an earlier session still holds.
const TRIES_MAX: u32 = 250;
/// How often the progress of a running apply worker is recorded, which limits the search after a failure.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);

/// The progress of an incarnation as the server reports it.
struct ReportedProgress {
    lsn: Lsn,
    /// The progress of the apply worker's own replication origin, excluding the parallel workers of earlier releases.
    own_lsn: Lsn,
    /// No later transaction is applied with a lower transaction ID.
    horizon: i64,
    /// Whether a replication origin has progress or has been held by a session.
    is_used: bool,
}

/// Whether the server's apply progress can include an aborted transaction.
pub fn aborts_advance_progress(node: &ThisNode) -> bool {
    let version = node.postgres.health().borrow().version;
    version == 0 || version >= VERSION_MIN
}

/// Corrects the progress of the worker's replication origin. Returns whether the progress was rewound.
///
/// # Errors
/// The server or the spool cannot be read, an abandoned session does not release the replication origin, or
/// transactions with equal commit times cannot be distinguished.
pub async fn settle_progress(recent: &RecentWrites, source: &Source) -> Result<bool> {
    let mut observed = recent.spools.own_vector();
    if !source.is_restored {
        observed.merge(&recent.node.applied.visible());
    }
    let (node, observed) = (&recent.node, observed.get(source.origin));
    let is_rewound = verify_progress(node, node.database(), source, observed, Some(recent)).await?;
    // Until it released the replication origin, an abandoned session could still commit its pipelined transactions.
    recent.history().abort_apply(source.origin);
    Ok(is_rewound)
}

/// [`settle_progress`] for any database of the server, which may be suspended. `observed` is the origin's entry in the
/// version vector of that database's local spool. `recent` is required if that database's publisher can be running.
///
/// # Errors
/// As for [`settle_progress`].
pub async fn verify_progress(
    node: &ThisNode,
    database: DatabaseId,
    source: &Source,
    observed: Lsn,
    recent: Option<&RecentWrites>,
) -> Result<bool> {
    let name = origin_name(database, source.origin, source.incarnation);
    if !database.is_main() {
        // Saves the logins in a new database.
        let shared = node.main_sql().await?;
        let reported = read(&shared, &name).await?;
        if !reported.is_used {
            record(node, &shared, &name, reported.lsn, reported.horizon).await?;
            return Ok(false);
        }
    }
    let main = node.scope.main_config.clone().unwrap_or_else(|| node.postgres.local());
    let server = main.named("synapsedb progress");
    let client = client::connect(&server).await?;
    origin::await_workers(&client, &name, TRIES_MAX).await?;
    // Holding the replication origin ensures that no commit is in progress.
    origin::take(&client, &name, TRIES_MAX).await?;
    let reported = read(&client, &name).await?;
    let slot = origin_name(database, node.identity.node, node.identity.incarnation);
    let subject = Subject { source, name: &name, slot: &slot, observed, server: &server, recent };
    let committed = match aborts_advance_progress(node) {
        true => search::last_committed(&client, &subject, reported.lsn).await?,
        false => reported.lsn,
    };
    let through = committed.to_string();
    if reported.own_lsn < committed {
        tracing::info!(origin = %source.origin, own_progress = %reported.own_lsn, %committed,
            "adopting the progress of the parallel workers of an earlier release");
        client.query(include_str!("sql/take_over_progress.sql"), &[&through]).await?;
    }
    client.batch_execute("select pg_catalog.pg_replication_origin_session_reset()").await?;
    let is_rewound = committed < reported.lsn;
    if is_rewound {
        tracing::warn!(origin = %source.origin, reported = %reported.lsn, %committed,
            "the origin's progress includes a transaction that was never committed; applying it now");
        client.query(include_str!("sql/rewind_origins.sql"), &[&name, &through]).await?;
    }
    record(node, &client, &name, committed, reported.horizon).await?;
    Ok(is_rewound)
}

/// Records the progress that the running apply worker of `source` confirms.
pub(crate) async fn record_periodically(node: &ThisNode, source: &Source) -> Infallible {
    loop {
        tokio::time::sleep(RECORD_INTERVAL).await;
        if aborts_advance_progress(node)
            && let Err(error) = record_confirmed(node, source).await
        {
            tracing::debug!(origin = %source.origin, "could not record the apply progress, retrying: {error:#}");
        }
    }
}

async fn record_confirmed(node: &ThisNode, source: &Source) -> Result<()> {
    let name = origin_name(node.database(), source.origin, source.incarnation);
    // One session for both statements: after a server crash, the position may no longer be applied.
    let client = node.main_sql().await?;
    let reported = read(&client, &name).await?;
    let mut visible = node.applied.watch_visible();
    visible.wait_for(|visible| visible.get(source.origin) >= reported.lsn).await.map(drop)?;
    record(node, &client, &name, reported.lsn, reported.horizon).await
}

async fn read(client: &Client, name: &str) -> Result<ReportedProgress> {
    let row =
        client.query_one_again(include_str!("sql/incarnation_progress.sql"), &[&name]).await?;
    Ok(ReportedProgress {
        lsn: row.get::<_, &str>(0).parse()?,
        own_lsn: row.get::<_, &str>(1).parse()?,
        horizon: row.get(2),
        is_used: row.get(3),
    })
}

async fn record(
    node: &ThisNode,
    client: &Client,
    name: &str,
    lsn: Lsn,
    horizon: i64,
) -> Result<()> {
    if aborts_advance_progress(node) {
        client
            .query_again(include_str!("sql/record.sql"), &[&name, &lsn.to_string(), &horizon])
            .await
            .with_context(|| {
                format!("could not record the progress of replication origin {name}")
            })?;
    }
    Ok(())
}
