//! Records in the backup store the periods in which the archiving node contained orphans, so that a recovery target
//! within such a period can be rejected.
//!
//! As with restore points, the name of an object holds all its data.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replication::{self as replication, OrphanPeriod, WalPoint, sql_time};

use super::spool_archive::NodeIncarnation;
use super::store::Store;

/// The target of a restore, in the WAL of the node that was copied.
pub enum Target {
    /// A WAL position.
    Position(Lsn),
    /// A point in time.
    Time(Timestamp),
}

/// Writes the periods that are not among those already `written`.
pub(super) async fn put_new(
    store: &Store,
    life: NodeIncarnation,
    replication: &replication::Handle,
    written: &mut BTreeSet<OrphanPeriod>,
) -> Result<()> {
    for period in replication.orphan_periods().await? {
        if !written.contains(&period) {
            let moments = [period.start].into_iter().chain(period.end);
            let name: Vec<_> = moments.map(|(lsn, time)| format!("{}={}", lsn.0, time.0)).collect();
            store.put(&format!("{}/{}", folder(life), name.join("=")), Vec::new()).await?;
            written.insert(period);
        }
    }
    Ok(())
}

/// Refuses a target at which the node contained orphans.
///
/// # Errors
/// The node contained orphans at the target, or the store does not respond.
pub async fn check(store: &Store, life: NodeIncarnation, target: &Target) -> Result<()> {
    let follows = |(lsn, time): WalPoint| match target {
        Target::Position(at) => *at > lsn,
        Target::Time(at) => *at >= time,
    };
    for OrphanPeriod { start, end } in list(store, life).await? {
        if follows(start) && !end.is_some_and(follows) {
            let after = end.map(|(_, time)| format!(" or after {}", sql_time(time)));
            bail!(
                "at the recovery target, node {}, the source of this backup, contained transactions that the cluster \
                 did not accept after a failover. Restore to a time before {}{}, or from a backup of another node",
                life.0,
                sql_time(start.1),
                after.unwrap_or_default()
            );
        }
    }
    Ok(())
}

/// The recorded periods. A period is stored once when it starts, and again with its end.
pub(super) async fn list(store: &Store, life: NodeIncarnation) -> Result<Vec<OrphanPeriod>> {
    let listed = store.list(&folder(life)).await?;
    let mut periods: Vec<_> = listed.iter().filter_map(|(name, _)| parse(name)).collect();
    periods.sort_by_key(|period| (period.start, period.end.is_none()));
    periods.dedup_by_key(|period| period.start);
    Ok(periods)
}

fn folder((node, incarnation): NodeIncarnation) -> String {
    format!("orphans/{node}-{incarnation}")
}

fn parse(name: &str) -> Option<OrphanPeriod> {
    let mut numbers = name.rsplit('/').next()?.split('=');
    let mut moment =
        || Some((Lsn(numbers.next()?.parse().ok()?), Timestamp(numbers.next()?.parse().ok()?)));
    Some(OrphanPeriod { start: moment()?, end: moment() })
}
