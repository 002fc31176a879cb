//! Finds a node that has applied the changes that a transaction must see, waiting for one until the deadline.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use tokio::time::{Instant, timeout};

use super::Routes;
use super::choose::RouteError;
use super::token::{self, ReadState};
use super::visibility::{self, PollError, Positions};
use crate::config::Consistency;
use crate::servers::dial::Address;

/// The preferred node is queried this much earlier than the others.
const HEAD_START: Duration = Duration::from_millis(20);
/// How many sessions of one worker can wait at other nodes concurrently; further sessions queue.
pub(crate) const WAITS_MAX: usize = 24;

/// The nodes on which a transaction may begin.
pub(crate) enum Placement {
    /// This node, or any other readable node.
    Preferred(Rc<Address>),
    /// This node only.
    Only(Rc<Address>),
}

/// The node for a transaction with visibility requirements: the first that has applied all required changes.
///
/// # Errors
/// No node catches up in time, or a required member does not respond.
pub(crate) async fn find(
    routes: &Rc<Routes>,
    reading: &ReadState,
    place: Placement,
    deadline: Instant,
) -> Result<Rc<Address>, RouteError> {
    let mut positions = routes.query_positions(reading).await;
    // The previous node also reports commits that it has not sent yet. If it fails, no other node can apply them.
    if let Some(home) = reading.home.filter(|home| positions.get(home).is_some_and(Result::is_ok)) {
        tokio::select! {
            biased;
            found = find_at(routes, reading, &place, &positions, deadline) => return found,
            () = routes.await_away(home) => {}
        }
        positions = routes.query_positions(reading).await;
    }
    find_at(routes, reading, &place, &positions, deadline).await
}

async fn find_at(
    routes: &Rc<Routes>,
    reading: &ReadState,
    place: &Placement,
    positions: &Positions,
    deadline: Instant,
) -> Result<Rc<Address>, RouteError> {
    let (preferred, mut others) = match place {
        Placement::Preferred(address) => {
            let mut others = routes.readers_but(address.node, &reading.database);
            others.retain(|other| routes.check_sound(reading, other.node).is_ok());
            (Rc::clone(address), others)
        }
        Placement::Only(address) => (Rc::clone(address), Vec::new()),
    };
    let sight = RequiredPositions::new(routes, reading, positions)?;
    let first = preferred.node;
    if sight.at(preferred.node).is_empty() {
        return Ok(preferred);
    }
    let ask = |address: Rc<Address>| {
        let target = sight.at(address.node);
        async move {
            let outcome =
                wait_for_position(routes, &reading.database, address.node, target, deadline).await;
            outcome.map(|()| Rc::clone(&address)).map_err(|why| (address.node, why.to_string()))
        }
    };
    let mut asked = FuturesUnordered::new();
    asked.push(ask(preferred));
    let mut lacking = Vec::new();
    loop {
        let next = match others.is_empty() {
            true => asked.next().await,
            false => match timeout(HEAD_START, asked.next()).await {
                Ok(Some(Ok(address))) => return Ok(address),
                Ok(Some(Err(why))) => {
                    lacking.push(why);
                    asked.extend(std::mem::take(&mut others).into_iter().map(ask));
                    continue;
                }
                Ok(None) | Err(_) => {
                    asked.extend(std::mem::take(&mut others).into_iter().map(ask));
                    continue;
                }
            },
        };
        match next {
            Some(Ok(address)) => {
                routes.record_fallback(first, address.node);
                return Ok(address);
            }
            Some(Err(why)) => lacking.push(why),
            None => {
                lacking.sort();
                return Err(RouteError::Stale(token::to_text(&sight.at(first)), lacking));
            }
        }
    }
}

/// The commit positions that a transaction must see.
struct RequiredPositions {
    /// The positions required by the session's token.
    token: VersionVector,
    /// The session's previous node, and the positions that it can have seen there.
    left: Option<(NodeId, VersionVector)>,
    /// The commits that were acknowledged to any client.
    acknowledged: VersionVector,
}

impl RequiredPositions {
    fn new(
        routes: &Routes,
        reading: &ReadState,
        positions: &Positions,
    ) -> Result<Self, RouteError> {
        let acknowledged = match reading.consistency {
            Consistency::Eventual | Consistency::Session | Consistency::Fresh => {
                VersionVector::new()
            }
            Consistency::Global => {
                let writers = visibility::writers(&routes.cluster.state.borrow());
                visibility::everything(&writers, positions).map_err(RouteError::PositionsUnknown)?
            }
        };
        let left = reading.home.map(|home| (home, visibility::seen_at(home, positions)));
        // Heartbeats carry only the positions of the main database.
        let view = match routes.cluster.additional(&reading.database) {
            Some(_) => std::sync::Arc::default(),
            None => routes.cluster.view.borrow().clone(),
        };
        let token = visibility::in_commits(&reading.token, positions, &view);
        Ok(Self { token, left, acknowledged })
    }

    /// The positions that a node must reach. Commits acknowledged or seen on that node are already visible there.
    fn at(&self, node: NodeId) -> VersionVector {
        let mut target = self.acknowledged.clone();
        target.remove(node);
        target.merge(&self.token);
        if let Some((_, seen)) = self.left.as_ref().filter(|(home, _)| *home != node) {
            target.merge(seen);
        }
        target
    }
}

/// Waits until a node has reached the target positions.
pub(super) async fn wait_for_position(
    routes: &Routes,
    database: &str,
    node: NodeId,
    target: VersionVector,
    deadline: Instant,
) -> anyhow::Result<()> {
    let Some(replication) = routes.cluster.replication_of(database) else {
        anyhow::bail!(PollError::NoReplication);
    };
    let _place = match node == routes.cluster.own {
        true => None,
        // The semaphore is never closed.
        false => routes.waits.acquire().await.ok(),
    };
    let timeout = deadline.saturating_duration_since(Instant::now());
    Ok(replication.wait_for_position(node, target, timeout).await?)
}
