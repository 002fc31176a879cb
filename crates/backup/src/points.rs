//! Restore points: positions in the archived WAL at which the archiving node had applied everything that any node had
//! committed.
//!
//! The name of an object holds all the data of a restore point, so one list request returns all restore points.

use anyhow::{Result, ensure};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use time::OffsetDateTime;

use super::store::Store;

/// The directory of a cluster's restore points.
const POINTS: &str = "points";
/// The maximum length of a restore point's name. Longer names would exceed the server's limit.
const NAME_LENGTH_MAX: usize = 50;
/// The name prefix of the restore points that the cluster creates automatically.
pub const OWN: &str = "auto-";

/// A restore point.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Point {
    /// The restore point's name.
    pub name: String,
    /// Everything that any node had committed by this time precedes the restore point.
    pub at: OffsetDateTime,
    /// The node whose WAL contains the restore point.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// The position in that node's WAL.
    pub lsn: Lsn,
}

impl Point {
    fn object(&self) -> String {
        let micros = self.at.unix_timestamp_nanos() / 1000;
        let Self { name, node, incarnation, lsn, .. } = self;
        format!("{POINTS}/{name}={micros}={node}={incarnation}={:016X}", lsn.0)
    }

    fn read(object: &str) -> Option<Self> {
        let mut parts = object.rsplit('/').next()?.split('=');
        let name = parts.next()?.to_owned();
        let micros: i128 = parts.next()?.parse().ok()?;
        Some(Self {
            name,
            at: OffsetDateTime::from_unix_timestamp_nanos(micros * 1000).ok()?,
            node: NodeId::new(parts.next()?.parse().ok()?)?,
            incarnation: Incarnation(parts.next()?.parse().ok()?),
            lsn: Lsn(u64::from_str_radix(parts.next()?, 16).ok()?),
        })
    }
}

/// The restore points, the newest first.
pub async fn all(store: &Store) -> Result<Vec<Point>> {
    let listed = store.list(POINTS).await?;
    let mut points: Vec<_> = listed.iter().filter_map(|(name, _)| Point::read(name)).collect();
    points.sort_by_key(|point| std::cmp::Reverse(point.at));
    Ok(points)
}

/// The restore point of this name.
pub async fn find(store: &Store, name: &str) -> Result<Option<Point>> {
    Ok(all(store).await?.into_iter().find(|point| point.name == name))
}

pub(super) async fn write(store: &Store, point: &Point) -> Result<()> {
    store.put(&point.object(), Vec::new()).await
}

pub(super) async fn remove(store: &Store, point: &Point) -> Result<()> {
    store.delete(&point.object()).await
}

/// Rejects an invalid restore point name.
pub fn check(name: &str) -> Result<()> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    ensure!(
        (1..=NAME_LENGTH_MAX).contains(&name.len())
            && name.chars().all(is_plain)
            && name.starts_with(|letter: char| letter.is_ascii_alphanumeric()),
        "invalid restore point name {name:?}: use up to {NAME_LENGTH_MAX} letters, digits and the characters . _ -, \
         starting with a letter or digit. No restore point was created"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_restore_point_round_trips_through_its_object_name() {
        let point = Point {
            name: "before-2.0_x".to_owned(),
            at: OffsetDateTime::from_unix_timestamp_nanos(1_766_447_223_123_456_000).unwrap(),
            node: NodeId::new(2).unwrap(),
            incarnation: Incarnation(3),
            lsn: Lsn(0x1_0300_1978),
        };
        assert_eq!(Point::read(&point.object()), Some(point));
        for name in ["", "a/b", "a=b", "-a", "a b", "ä"] {
            assert!(check(name).is_err(), "{name}");
        }
    }
}
