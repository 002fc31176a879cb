//! Asks all members together how far they are. One survey that begins after a request serves all who have asked by
//! then, so that a thousand sessions cost no more than one.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use synapsedb_cluster::gossip::MemberState;
use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

use super::Routes;
use super::cluster::Cluster;
use super::must_see::Positions;

/// A member whose heartbeats have stopped gets only this part of the time for an answer.
const SILENT_PART: u32 = 20;

/// The surveys of one worker.
pub(crate) struct Surveys {
    /// How many have asked, and how many of them the surveys that have begun serve.
    asked: Cell<u64>,
    begun: Cell<u64>,
    running: Cell<bool>,
    last: RefCell<Rc<Positions>>,
    ended: watch::Sender<u64>,
}

impl Default for Surveys {
    fn default() -> Self {
        Self {
            asked: Cell::new(0),
            begun: Cell::new(0),
            running: Cell::new(false),
            last: RefCell::default(),
            ended: watch::Sender::new(0),
        }
    }
}

impl Routes {
    /// What the members say of themselves, asked after this was called.
    pub(crate) async fn survey(self: &Rc<Self>) -> Rc<Positions> {
        let surveys = &self.surveys;
        let own = surveys.asked.get() + 1;
        surveys.asked.set(own);
        let mut ended = surveys.ended.subscribe();
        if !surveys.running.replace(true) {
            self.servers.events.spawn(Rc::clone(self).run_surveys());
        }
        // The sender lives as long as the worker, which we hold.
        let _ = ended.wait_for(|ended| *ended >= own).await;
        Rc::clone(&surveys.last.borrow())
    }

    /// Surveys until nobody waits for one.
    async fn run_surveys(self: Rc<Self>) {
        let surveys = &self.surveys;
        while surveys.begun.get() < surveys.asked.get() {
            let serves = surveys.asked.get();
            surveys.begun.set(serves);
            let told = ask_all(&self).await;
            *surveys.last.borrow_mut() = Rc::new(told);
            surveys.ended.send_replace(serves);
        }
        surveys.running.set(false);
    }
}

/// All members at once; who is known to be away is not asked.
async fn ask_all(routes: &Routes) -> Positions {
    let patience = Duration::from_millis(routes.servers.config().position_timeout_ms);
    let members: Vec<NodeId> =
        routes.cluster.state.borrow().present().map(|(node, _)| node).collect();
    let answers = members.into_iter().map(|node| async move {
        let answer = match (away(&routes.cluster, node), &routes.cluster.replication) {
            (Some(why), _) => Err(why.to_owned()),
            (None, None) => Err("this router knows of no replication".to_owned()),
            (None, Some(replication)) => tokio::select! {
                position = replication.position_of(node, patience) => position.map_err(|error| error.to_string()),
                () = async {
                    tokio::time::sleep(patience / SILENT_PART).await;
                    routes.given_up(node).await;
                } => Err("its agent is silent".to_owned()),
            },
        };
        (node, answer)
    });
    futures_util::future::join_all(answers).await.into_iter().collect()
}

/// Why it is of no use to ask a member.
fn away(cluster: &Cluster, node: NodeId) -> Option<&'static str> {
    if node == cluster.own {
        return None;
    }
    match cluster.view.borrow().members.get(&node).map(|member| member.state) {
        Some(MemberState::Alive | MemberState::Suspect) => None,
        Some(MemberState::Down) => Some("its agent is down"),
        Some(MemberState::Left) => Some("its agent has stopped"),
        None => Some("it was not heard of yet"),
    }
}
