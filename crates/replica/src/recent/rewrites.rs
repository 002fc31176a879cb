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

/// What is known of rewrites that are not settled yet.
#[derive(Default)]
pub struct Rewrites {
    noticed: Mutex<rewrite::Rewrites>,
    /// Who had written the rows of a table that a transaction has rewritten, once somebody has asked. One lane at a
    /// time reads the spools.
    pub writers: tokio::sync::Mutex<BTreeMap<RewrittenTable, Arc<Writers>>>,
}

/// A table, and the `xmin` with which its rows were rewritten.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RewrittenTable {
    pub xmin: String,
    pub schema: String,
    pub table: String,
}

/// The rewrites that are not settled yet.
///
/// # Errors
/// The server cannot be asked.
pub async fn open(client: &Client) -> Result<Vec<Row>> {
    Ok(client.query_again(include_str!("sql/open_alterations.sql"), &[]).await?)
}

/// Notices those of `open` that are new, and forgets those of which every transaction that may still be applied here
/// has seen all that they hide.
///
/// # Errors
/// The server cannot be asked.
pub async fn settle(
    recent: &RecentWrites,
    client: &Client,
    open: &[Row],
    stable: &VersionVector,
) -> Result<()> {
    // While a lane reads the spools, this does not wait for it.
    if let Ok(mut writers) = recent.rewrites.writers.try_lock() {
        writers.retain(|known, _| open.iter().any(|row| row.get::<_, &str>(1) == known.xmin));
    }
    if open.is_empty() {
        return Ok(());
    }
    // Asked for after the rewrites were seen: nothing that any of them hides can be missing.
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
    // The plans of the lanes still keep their rows apart.
    recent.catalog_changed();
    Ok(())
}

/// Who wrote the rows of a table last, of the transactions that were applied here up to `applied`.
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
