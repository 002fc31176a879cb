//! Distinguishes transactions of one origin that committed in the same microsecond. A commit timestamp does not show
//! which of them was applied, but logical decoding returns the origin's position with each commit.

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::{FLUSH_WAL, settings};
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::Config;
use synapsedb_pg::client::{self, Client};
use synapsedb_spool::{Header, Spool, SpoolError};

/// How much WAL an origin can write between two commits that have read the same time.
const DISTANCE_BYTES_MAX: u64 = 64 << 20;

/// Whether an earlier transaction has the same commit time.
pub(super) fn has_tie(spool: &Spool, header: &Header) -> Result<bool> {
    let search = |start: Lsn| -> Result<bool, SpoolError> {
        let mut reader = spool.reader_after(start)?;
        while let Some(frame) = reader.try_next()? {
            if let Some(first) = frame.header().filter(|it| it.commit_time == header.commit_time) {
                return Ok(first.commit_lsn < header.commit_lsn);
            }
        }
        Ok(false)
    };
    let start = Lsn(header.commit_lsn.0.saturating_sub(DISTANCE_BYTES_MAX));
    match search(start.max(spool.first_available())) {
        // The spool was trimmed during the search.
        Err(SpoolError::Gone { .. }) => Ok(true),
        found => Ok(found?),
    }
}

/// The last position of `origin` among the commits that `slot` has not confirmed. The slot may be in use.
pub(super) async fn last_unconfirmed(
    client: &Client,
    server: &Config,
    slot: &str,
    origin: &str,
) -> Result<Lsn> {
    let rows = client.query(include_str!("sql/slot_database.sql"), &[&slot]).await?;
    let database: &str = rows.first().context("the replication slot does not exist")?.get(0);
    let config = settings::with(&server.in_database(database), &[("statement_timeout", "60s")]);
    let decoder = client::connect(&config).await?;
    decoder.query(FLUSH_WAL, &[]).await?;
    let row =
        decoder.query_one(include_str!("sql/last_unconfirmed.sql"), &[&slot, &origin]).await?;
    Ok(Lsn(row.get::<_, i64>(0).cast_unsigned()))
}
