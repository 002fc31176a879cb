//! Makes a read on a replica wait for the commits that the primary has acknowledged.
//!
//! While this router's write permit names a primary, no other node acknowledges commits. The primary's positions,
//! obtained under the permit and after a read has arrived, therefore include everything that the read must see. One
//! request serves all reads that arrived before it was sent. Commits never wait for readers.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use tokio::sync::Mutex;

use super::{Routes, catch_up};

/// Beyond this number, the positions of databases without waiting reads are forgotten.
const DATABASES_MAX: usize = 10_000;

/// Whether a read may run on its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The node has every acknowledged commit.
    Fresh,
    /// The node has not caught up in time, so the read must run on the primary.
    Lagging,
    /// There is no primary that could report the acknowledged commits.
    Unknown,
}

/// A worker's knowledge of positions, by database.
#[derive(Default)]
pub(super) struct FreshReads(RefCell<HashMap<String, Rc<DatabasePositions>>>);

#[derive(Default)]
struct DatabasePositions {
    /// Locked during a request to the primary.
    acknowledged: Mutex<Option<Report>>,
    replicas: RefCell<HashMap<NodeId, Rc<Replica>>>,
    /// Since when no primary has reported, and when a read last noticed that.
    outage: Cell<Option<(Instant, Instant)>>,
}

#[derive(Default)]
struct Replica {
    reached: RefCell<Option<Report>>,
    /// Locked during a request to the replica.
    turn: Mutex<()>,
}

/// Positions, and when the request for them was sent.
struct Report {
    positions: VersionVector,
    requested: Instant,
}

impl FreshReads {
    fn of(&self, database: &str) -> Rc<DatabasePositions> {
        let mut databases = self.0.borrow_mut();
        if let Some(known) = databases.get(database) {
            return Rc::clone(known);
        }
        if databases.len() >= DATABASES_MAX {
            databases.retain(|_, known| Rc::strong_count(known) > 1);
        }
        Rc::clone(databases.entry(database.to_owned()).or_default())
    }
}

impl Replica {
    /// A crash can undo applied commits. It also ends all connections, so a report holds for those that are older.
    fn shows(&self, target: &VersionVector, opened: Instant) -> bool {
        let reached = self.reached.borrow();
        reached.as_ref().is_some_and(|it| it.requested >= opened && it.positions.covers(target))
    }
}

impl Routes {
    /// Waits until a connection to `node`, which was `opened` at that time, can see every commit that was acknowledged
    /// before this call. The node may take `lag_max` to catch up.
    pub(crate) async fn await_fresh(
        &self,
        database: &str,
        (node, opened): (NodeId, Instant),
        lag_max: Duration,
    ) -> Freshness {
        if self.cluster.replication.is_none() || self.leased_primary() == Some(node) {
            return Freshness::Fresh;
        }
        let known = self.fresh_reads.of(database);
        let (primary, mut target) = match self.await_acknowledged(database, &known).await {
            Some(found) => found,
            None if self.leased_primary().is_some() => return Freshness::Lagging,
            None => return Freshness::Unknown,
        };
        // The node's own commits are visible there once they have been acknowledged.
        target.remove(node);
        let replica = Rc::clone(known.replicas.borrow_mut().entry(node).or_default());
        if primary == node || replica.shows(&target, opened) {
            return Freshness::Fresh;
        }
        let deadline = tokio::time::Instant::now() + lag_max;
        let caught_up = tokio::time::timeout_at(deadline, async {
            let _turn = replica.turn.lock().await;
            if replica.shows(&target, opened) {
                return anyhow::Ok(());
            }
            // The latest report also serves the reads that wait for their turn.
            if let Ok(latest) = known.acknowledged.try_lock() {
                latest.iter().for_each(|report| target.merge(&report.positions));
                target.remove(node);
            }
            let requested = Instant::now();
            catch_up::wait_for_position(self, database, node, target.clone(), deadline).await?;
            replica.reached.replace(Some(Report { positions: target, requested }));
            Ok(())
        });
        match Box::pin(caught_up).await {
            Ok(Ok(())) => Freshness::Fresh,
            Ok(Err(_)) | Err(_) => Freshness::Lagging,
        }
    }

    fn leased_primary(&self) -> Option<NodeId> {
        self.cluster.state.borrow().primary.filter(|node| self.cluster.permit.allows(*node))
    }

    /// The primary and its positions. All reads together wait for a primary for at most `router.read_wait_ms`.
    async fn await_acknowledged(
        &self,
        database: &str,
        known: &DatabasePositions,
    ) -> Option<(NodeId, VersionVector)> {
        let arrived = Instant::now();
        loop {
            if let Some(found) = self.acknowledged_since(arrived, database, known).await {
                known.outage.set(None);
                return Some(found);
            }
            let config = self.servers.config();
            let patience = Duration::from_millis(config.read_wait_ms);
            let ongoing = known.outage.get().filter(|(_, noticed)| noticed.elapsed() < patience);
            let since = ongoing.map_or(arrived, |(since, _)| since);
            known.outage.set(Some((since, Instant::now())));
            if since.elapsed() >= patience {
                return None;
            }
            let (mut permit, pause) =
                (self.cluster.permit.watch(), Duration::from_millis(config.retry_ms));
            drop(config);
            _ = Box::pin(tokio::time::timeout(pause, permit.changed())).await;
        }
    }

    /// Makes one attempt, unless a request that was sent after `arrived` has succeeded.
    async fn acknowledged_since(
        &self,
        arrived: Instant,
        database: &str,
        known: &DatabasePositions,
    ) -> Option<(NodeId, VersionVector)> {
        let (permit, replication) = (&self.cluster.permit, self.cluster.replication_of(database)?);
        let mut latest = known.acknowledged.lock().await;
        let (generation, primary) = (permit.generation(), self.leased_primary()?);
        if let Some(report) = latest.as_ref().filter(|report| report.requested >= arrived) {
            return Some((primary, report.positions.clone()));
        }
        let requested = Instant::now();
        let timeout = Duration::from_millis(self.servers.config().position_timeout_ms);
        let positions = replication.acknowledged_by(primary, timeout).await.ok()?;
        if !permit.allows(primary) || permit.generation() != generation {
            return None;
        }
        *latest = Some(Report { positions: positions.clone(), requested });
        Some((primary, positions))
    }
}
