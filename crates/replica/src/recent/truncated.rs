//! Finds the writers of truncated rows. They are read from the spools when an earlier write arrives that the truncate
//! had not seen (see `taken_away` in `synapsedb_core::history`).

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::history::{Digest, TruncatedWrites};
use synapsedb_core::rewrite::Writers;
use synapsedb_core::version::RowVersion;

use super::RecentWrites;
use super::writers::{self, Table};

/// The number of truncates whose last writers are cached.
const KEPT: usize = 16;

/// The writers of truncated rows, cached by table and truncate. Only one task at a time reads the spools.
#[derive(Default)]
pub(crate) struct TruncatedRowWriters(
    tokio::sync::Mutex<BTreeMap<(Digest, RowVersion), Arc<Writers>>>,
);

/// The last writers of the rows that a truncate of the table has removed.
///
/// # Errors
/// A spool cannot be read.
pub async fn writers(
    recent: &RecentWrites,
    name: Digest,
    table: Table,
    taken: TruncatedWrites,
) -> Result<Arc<Writers>> {
    let mut known = recent.truncated.0.lock().await;
    if let Some(writers) = known.get(&(name, taken.by)) {
        return Ok(writers.clone());
    }
    let by = taken.by;
    let own = writers::before_truncate(recent, table.clone(), by).await?;
    let mut writers =
        writers::last_seen(recent, table, move |origin| taken.spans.get(&origin).copied()).await?;
    // A local truncate is in the history before it is in the spool, so this result must not be cached.
    let Some(own) = own else { return Ok(Arc::new(writers)) };
    writers.merge(own);
    let writers = Arc::new(writers);
    if known.len() >= KEPT {
        known.pop_first();
    }
    known.insert((name, by), writers.clone());
    Ok(writers)
}
