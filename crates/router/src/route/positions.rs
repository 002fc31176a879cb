//! Queries the replication positions of all members concurrently. One round serves all requests that preceded its
//! start, so a thousand sessions cost no more than one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use synapsedb_cluster::gossip::MemberState;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::Routes;
use super::cluster::Cluster;
use super::visibility::{PollError, Positions};

/// A member whose heartbeats have stopped gets only this part of the time for an answer.
const SILENT_PART: u32 = 20;

/// A worker's pollers that are running, by database.
pub(crate) type PositionPollers = RefCell<BTreeMap<String, Rc<PositionPoller>>>;

/// The position queries for one database.
#[derive(Default)]
pub(crate) struct PositionPoller {
    /// How many have asked, and how many of them the surveys that have begun serve.
    asked: Cell<u64>,
    begun: Cell<u64>,

    last: RefCell<Rc<Positions>>,
    ended: watch::Sender<u64>,
}

impl Routes {
    /// What the members say of themselves, asked after this was called.
    pub(crate) async fn query_positions(self: &Rc<Self>, database: &str) -> Rc<Positions> {
        let poller = Rc::clone(self.pollers.borrow_mut().entry(database.to_owned()).or_default());
        let own = poller.asked.get() + 1;
        poller.asked.set(own);
        let mut ended = poller.ended.subscribe();
        if own == 1 {
            self.servers
                .events
                .spawn(Rc::clone(self).run_poller(database.to_owned(), Rc::clone(&poller)));
        }
        // The sender lives as long as the poller, which we hold.
        let _ = ended.wait_for(|ended| *ended >= own).await;
        Rc::clone(&poller.last.borrow())
    }

    /// Surveys until nobody waits for one.
    async fn run_poller(self: Rc<Self>, database: String, poller: Rc<PositionPoller>) {
        while poller.begun.get() < poller.asked.get() {
            let serves = poller.asked.get();
            poller.begun.set(serves);
            let positions = ask_all(&self, &database).await;
            *poller.last.borrow_mut() = Rc::new(positions);
            poller.ended.send_replace(serves);
        }
        self.pollers.borrow_mut().remove(&database);
    }
}

/// All members at once; who is known to be away is not asked.
async fn ask_all(routes: &Routes, database: &str) -> Positions {
    let timeout = Duration::from_millis(routes.servers.config().position_timeout_ms);
    let members: Vec<NodeId> =
        routes.cluster.state.borrow().present().map(|(node, _)| node).collect();
    let answers = members.into_iter().map(|node| async move {
        let answer = match (away(&routes.cluster, node), routes.cluster.replication_of(database)) {
            (Some(why), _) => Err(why),
            (None, None) => Err(PollError::NoReplication),
            (None, Some(replication)) => tokio::select! {
                position = replication.position_of(node, timeout) => {
                    position.map_err(|error| PollError::Request(error.to_string()))
                }
                () = async {
                    tokio::time::sleep(timeout / SILENT_PART).await;
                    routes.given_up(node).await;
                } => Err(PollError::NoResponse),
            },
        };
        (node, answer)
    });
    futures_util::future::join_all(answers).await.into_iter().collect()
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
