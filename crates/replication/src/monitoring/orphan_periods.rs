//! The periods in which this node contained orphans, and its data therefore matched no state of the cluster.

use anyhow::{Context as _, Result};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_spool::Spool;

/// A position in this node's WAL, and its timestamp.
pub type WalPoint = (Lsn, Timestamp);

/// From the commit of the first orphan to the revert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrphanPeriod {
    /// The commit of the first orphan.
    pub start: WalPoint,
    /// `None` while the orphans are not reverted.
    pub end: Option<WalPoint>,
}

/// All periods of this incarnation. A period that has just ended can also be listed without its end.
///
/// # Errors
/// The server or the spool reports an error.
pub(crate) async fn all(recent: &RecentWrites) -> Result<Vec<OrphanPeriod>> {
    let (own, mut periods) = (&recent.node.identity, Vec::new());
    if let Some((_, spool)) = recent.spools.get(own.node) {
        let first = recent.terms.scan(&spool, Lsn(u64::MAX)).await?.unreverted().next();
        if let Some((lsn, _)) = first {
            periods.push(OrphanPeriod { start: commit_of(&spool, lsn).await?, end: None });
        }
    }
    let (node, incarnation) = (i32::from(own.node.get()), i64::from(own.incarnation.0));
    let client = recent.node.shared_sql().await?;
    for row in client.query(include_str!("orphan_periods.sql"), &[&node, &incarnation]).await? {
        let moment = |column: usize| {
            let lsn = row.get::<_, Option<&str>>(column)?.parse().ok()?;
            Some((lsn, Timestamp::from_unix_us(row.get::<_, Option<i64>>(column + 1)?)))
        };
        let start = moment(0).context("a row of synapsedb.revert has no start")?;
        periods.push(OrphanPeriod { start, end: moment(2) });
    }
    Ok(periods)
}

/// The commit of a transaction of the spool.
///
/// # Errors
/// The spool does not have it.
pub(crate) async fn commit_of(spool: &Spool, lsn: Lsn) -> Result<WalPoint> {
    Ok((lsn, ChangeReader::at(spool, lsn).await?.1.commit_time))
}
