//! Who had written the rows that truncates have taken away: read from the spools when an earlier write comes that the
//! truncate had not seen (`synapsedb_core::history`, `taken_away`).

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::history::{Digest, TakenAway};
use synapsedb_core::rewrite::Writers;
use synapsedb_core::version::RowVersion;

use super::Recent;
use super::writers::{self, Table};

/// Truncates of which the last writers are kept.
const KEPT: usize = 16;

/// What was read, by table and truncate. One at a time reads the spools.
#[derive(Default)]
pub(crate) struct Truncated(tokio::sync::Mutex<BTreeMap<(Digest, RowVersion), Arc<Writers>>>);

/// The last writers of the rows that a truncate of the table has taken away.
///
/// # Errors
/// A spool cannot be read.
pub(crate) async fn writers(
    recent: &Recent,
    name: Digest,
    table: Table,
    taken: TakenAway,
) -> Result<Arc<Writers>> {
    let mut known = recent.truncated.0.lock().await;
    if let Some(writers) = known.get(&(name, taken.by)) {
        return Ok(writers.clone());
    }
    let by = taken.by;
    let writers =
        writers::last(recent, table, move |origin| taken.spans.get(&origin).copied()).await?;
    let writers = Arc::new(writers);
    if known.len() >= KEPT {
        known.pop_first();
    }
    known.insert((name, by), writers.clone());
    Ok(writers)
}
