//! Finds a node that shows what a transaction must see, and waits for one as long as there is time.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_core::ids::NodeId;
use synapsedb_core::version::VersionVector;
use tokio::time::{Instant, timeout};

use super::Routes;
use super::choose::Why;
use super::must_see::{self, Positions};
use super::token::{self, Reading};
use crate::config::Consistency;
use crate::servers::dial::Address;

/// So much earlier than all others the node that is preferred is asked.
const HEAD_START: Duration = Duration::from_millis(20);
/// How many sessions of one worker wait at other nodes at once; the others wait for one of these.
pub(crate) const WAITS_MAX: usize = 24;

/// Where a transaction may begin.
pub(crate) enum Where {
    /// At this node, or at any other that may be read from.
    Rather(Rc<Address>),
    /// At this node only.
    There(Rc<Address>),
}

/// The node for a transaction that may not begin anywhere: the first that shows all that must be seen.
///
/// # Errors
/// None shows it within the time, or a member that must be heard says nothing.
pub(crate) async fn find(
    routes: &Rc<Routes>,
    reading: &Reading,
    place: Where,
    deadline: Instant,
) -> Result<Rc<Address>, Why> {
    let told = routes.survey().await;
    let (preferred, mut others) = match place {
        Where::Rather(address) => {
            let others = routes.readers_but(address.node);
            (address, others)
        }
        Where::There(address) => (address, Vec::new()),
    };
    let sight = MustSee::new(routes, reading, &told)?;
    let first = preferred.node;
    if sight.at(preferred.node).is_empty() {
        return Ok(preferred);
    }
    let ask = |address: Rc<Address>| {
        let target = sight.at(address.node);
        async move {
            let outcome = reach(routes, address.node, target, deadline).await;
            outcome.map(|()| Rc::clone(&address)).map_err(|why| (address.node, why))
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
            Some(Ok(address)) => return Ok(address),
            Some(Err(why)) => lacking.push(why),
            None => {
                lacking.sort();
                return Err(Why::Stale(token::to_text(&sight.at(first)), lacking));
            }
        }
    }
}

/// What must be seen, in commits.
struct MustSee {
    /// By the session's token.
    token: VersionVector,
    /// Where the session was, and what it can have seen there.
    left: Option<(NodeId, VersionVector)>,
    /// Because somebody was told of it.
    acknowledged: VersionVector,
}

impl MustSee {
    fn new(routes: &Routes, reading: &Reading, told: &Positions) -> Result<Self, Why> {
        let acknowledged = match reading.consistency {
            Consistency::Eventual | Consistency::Session => VersionVector::new(),
            Consistency::Global => {
                let writers = must_see::writers(&routes.cluster.state.borrow());
                must_see::everything(&writers, told).map_err(Why::Unheard)?
            }
        };
        let left = reading.home.map(|home| (home, must_see::seen_at(home, told)));
        let token = must_see::in_commits(&reading.token, told, &routes.cluster.view.borrow());
        Ok(Self { token, left, acknowledged })
    }

    /// As a node must show it. What was acknowledged there is visible there, and so is what was seen there.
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

/// Waits until a node shows all of the target.
async fn reach(
    routes: &Routes,
    node: NodeId,
    target: VersionVector,
    deadline: Instant,
) -> Result<(), String> {
    let Some(replication) = &routes.cluster.replication else {
        return Err("this router knows of no replication".to_owned());
    };
    let _place = match node == routes.cluster.own {
        true => None,
        // It is never closed.
        false => routes.waits.acquire().await.ok(),
    };
    let timeout = deadline.saturating_duration_since(Instant::now());
    replication.wait_for_position(node, target, timeout).await.map_err(|error| error.to_string())
}
