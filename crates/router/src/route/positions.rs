//! Queries the replication positions of the members that a session depends on. One query of a member serves all
//! requests that preceded its start, so a thousand sessions cost no more than one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::gossip::MemberState;
use synapsedb_cluster::replication_service::Position;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::Routes;
use super::cluster::Cluster;
use super::token::ReadState;
use super::visibility::{PollError, Positions, are_sufficient};
use crate::config::Consistency;

/// A member whose heartbeats have stopped gets only this fraction of the timeout to respond.
const SILENT_PART: u32 = 20;

/// A worker's running pollers, by database and member.
pub(crate) type PositionPollers = RefCell<BTreeMap<(String, NodeId), Rc<PositionPoller>>>;

/// The position queries for one database on one member.
#[derive(Default)]
pub(crate) struct PositionPoller {
    /// The number of requests.
    requested: Cell<u64>,
    /// The number of requests that the last response serves.
    served: watch::Sender<u64>,
    last: RefCell<Option<Result<Position, PollError>>>,
}

impl Routes {
    /// The positions that determine what a session must see, as of some time after this call. Below level `global`,
    /// the session's previous node and the origins of its token are queried first, and only necessary responses are
    /// awaited.
    pub(crate) async fn query_positions(self: &Rc<Self>, reading: &ReadState) -> Positions {
        let members: BTreeSet<NodeId> =
            self.cluster.state.borrow().present().map(|(node, _)| node).collect();
        let needed: BTreeSet<NodeId> = match reading.consistency {
            Consistency::Global => members.clone(),
            Consistency::Eventual | Consistency::Session | Consistency::Fresh => {
                reading.token.iter().map(|(origin, _)| origin).chain(reading.home).collect()
            }
        };
        let query =
            |node: NodeId| async move { (node, self.query_member(&reading.database, node).await) };
        let (first, others): (Vec<NodeId>, Vec<NodeId>) =
            members.into_iter().partition(|node| needed.contains(node));
        let mut positions = Positions::new();
        for round in [first, others] {
            let mut responses: FuturesUnordered<_> = round.into_iter().map(query).collect();
            while !are_sufficient(reading, &positions)
                && let Some((node, response)) = responses.next().await
            {
                positions.insert(node, response);
            }
        }
        positions
    }

    /// Returns once a member can no longer be queried.
    pub(super) async fn await_away(&self, node: NodeId) {
        let mut view = self.cluster.view.clone();
        while away(&self.cluster, node).is_none() {
            if view.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn query_member(
        self: &Rc<Self>,
        database: &str,
        node: NodeId,
    ) -> Result<Position, PollError> {
        let key = (database.to_owned(), node);
        let poller = Rc::clone(self.pollers.borrow_mut().entry(key.clone()).or_default());
        let own = poller.requested.get() + 1;
        poller.requested.set(own);
        let mut served = poller.served.subscribe();
        if own == 1 {
            self.servers.events.spawn(Rc::clone(self).run_poller(key, Rc::clone(&poller)));
        }
        // The sender lives as long as the poller, which we hold.
        let _ = served.wait_for(|served| *served >= own).await;
        poller.last.borrow().clone().unwrap_or(Err(PollError::NotQueried))
    }

    /// Queries a member until no request is waiting.
    async fn run_poller(self: Rc<Self>, key: (String, NodeId), poller: Rc<PositionPoller>) {
        let mut served = 0;
        while served < poller.requested.get() {
            served = poller.requested.get();
            let response = request_position(&self, &key.0, key.1).await;
            *poller.last.borrow_mut() = Some(response);
            poller.served.send_replace(served);
        }
        self.pollers.borrow_mut().remove(&key);
    }
}

async fn request_position(
    routes: &Routes,
    database: &str,
    node: NodeId,
) -> Result<Position, PollError> {
    if let Some(why) = away(&routes.cluster, node) {
        return Err(why);
    }
    let timeout = Duration::from_millis(routes.servers.config().position_timeout_ms);
    let replication = routes.cluster.replication_of(database).ok_or(PollError::NoReplication)?;
    tokio::select! {
        position = replication.position_of(node, timeout) => {
            position.map_err(|error| PollError::Request(error.to_string()))
        }
        () = async {
            tokio::time::sleep(timeout / SILENT_PART).await;
            routes.given_up(node).await;
        } => Err(PollError::NoResponse),
    }
}

/// The reason, if any, why querying a member is pointless.
pub(crate) fn away(cluster: &Cluster, node: NodeId) -> Option<PollError> {
    if node == cluster.own {
        return None;
    }
    match cluster.view.borrow().members.get(&node).map(|member| member.state) {
        Some(MemberState::Alive | MemberState::Suspect) => None,
        Some(MemberState::Down) => Some(PollError::Down),
        Some(MemberState::Left) => Some(PollError::Stopped),
        None => Some(PollError::Unseen),
    }
}
