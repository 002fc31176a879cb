//! Queries the replication positions of the members that a session depends on. One query of a member serves all
//! requests that preceded its start, so a thousand sessions cost no more than one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use synapsedb_cluster::gossip::MemberState;
use synapsedb_cluster::replication_service::Position;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::Routes;
use super::cluster::Cluster;
use super::token::ReadState;
use super::visibility::{PollError, Positions};
use crate::config::Consistency;

/// A member whose heartbeats have stopped gets only this part of the time for an answer.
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
    /// the session's previous node and the origins of its token suffice, provided that they all respond.
    pub(crate) async fn query_positions(self: &Rc<Self>, reading: &ReadState) -> Positions {
        let members: BTreeSet<NodeId> =
            self.cluster.state.borrow().present().map(|(node, _)| node).collect();
        let needed: BTreeSet<NodeId> = match reading.consistency {
            Consistency::Global => members.clone(),
            Consistency::Eventual | Consistency::Session => {
                reading.token.iter().map(|(origin, _)| origin).chain(reading.home).collect()
            }
        };
        let query =
            |node: NodeId| async move { (node, self.query_member(&reading.database, node).await) };
        let responses = join_all(members.intersection(&needed).copied().map(query)).await;
        let mut positions: Positions = responses.into_iter().collect();
        if !needed.iter().all(|node| positions.get(node).is_some_and(Result::is_ok)) {
            positions.extend(join_all(members.difference(&needed).copied().map(query)).await);
        }
        positions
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

/// Why it is of no use to ask a member.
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
