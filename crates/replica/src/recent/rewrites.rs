//! Tracks local table rewrites, and reads from the spools which transactions wrote the rows before a rewrite.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_core::group::Span;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::rewrite::{self, Writers};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use tokio_postgres::Row;

use super::RecentWrites;
use super::writers::{self, Table};
use crate::this_node::progress::progress_of;

/// The state of the rewrites that are not stable yet.
#[derive(Default)]
pub struct Rewrites {
    noticed: Mutex<rewrite::Rewrites>,
    /// The earlier writers of a rewritten table's rows, loaded on demand. One apply worker at a time reads the spools.
    pub writers: tokio::sync::Mutex<BTreeMap<RewrittenTable, Arc<Writers>>>,
}

/// A table, and the `xmin` with which its rows were rewritten.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RewrittenTable {
    /// The ID of the rewriting transaction.
    pub xmin: String,
    /// The table's schema.
    pub schema: String,
    /// The table's name.
    pub table: String,
}

/// The rewrites that are not stable yet.
///
/// # Errors
/// The server cannot be queried.
pub async fn open(client: &Client) -> Result<Vec<Row>> {
    Ok(client.query_again(include_str!("sql/open_alterations.sql"), &[]).await?)
}

/// Records the new rewrites in `open`, and prunes those whose hidden writes have been seen by every transaction that
/// can still be applied.
///
/// # Errors
/// The server cannot be queried.
pub async fn settle(
    recent: &RecentWrites,
    client: &Client,
    open: &[Row],
    stable: &VersionVector,
) -> Result<()> {
    // This does not wait for an apply worker that is reading the spools.
    if let Ok(mut writers) = recent.rewrites.writers.try_lock() {
        writers.retain(|known, _| open.iter().any(|row| row.get::<_, &str>(1) == known.xmin));
    }
    if open.is_empty() {
        return Ok(());
    }
    // The positions are read after the rewrites, so they cover every write that a rewrite hides.
    let (mut applied, _, wal) = progress_of(&recent.node, client).await?;
    applied.advance(recent.node.identity.node, wal);
    let settled = {
        let mut noticed = recent.rewrites.noticed.lock();
        open.iter().for_each(|row| noticed.noticed(row.get(0), &applied));
        noticed.settled(stable)
    };
    if settled.is_empty() {
        return Ok(());
    }
    client.execute(include_str!("sql/prune_alterations.sql"), &[&settled]).await?;
    // The apply workers' plans still treat the rewritten rows separately.
    recent.catalog_changed();
    Ok(())
}

/// The last writers of a table's rows, among the transactions that were applied up to `applied`.
///
/// # Errors
/// A spool cannot be read.
pub async fn writers(
    recent: &RecentWrites,
    table: Table,
    applied: VersionVector,
) -> Result<Writers> {
    let here = recent.node.identity.node;
    let span = move |origin| {
        let through = if origin == here { Lsn(u64::MAX) } else { applied.get(origin) };
        Some(Span { after: Lsn::ZERO, through })
    };
    writers::last(recent, table, span).await
}
