//! Waits that depend on the work of the nodes. All nodes are observed, because a node also waits for the recovery and
//! the decoding of its peers.

use std::time::{Duration, Instant};

use synapsedb_cluster::runtime::wait::{Expired, REPORT_INTERVAL, Timeout, Wait};
use synapsedb_core::stall::Work;

use super::{api, health};
use crate::layout::{Cluster, Node};

/// The route at which an agent reports its work.
pub(crate) const ROUTE: &str = "/operations/progress";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A wait that polls the agents for their progress.
pub struct ClusterWait {
    wait: Wait,
    nodes: Vec<Node>,
    polled: Instant,
    work: Work,
}

impl ClusterWait {
    /// Starts a wait.
    pub fn new(cluster: &Cluster, timeout: Timeout) -> Self {
        let (wait, nodes) = (Wait::new(timeout), cluster.nodes.clone());
        Self { wait, nodes, polled: Instant::now(), work: Work::default() }
    }

    /// Polls the agents if that is due. Blocks.
    ///
    /// # Errors
    /// The timeout has expired.
    pub fn check(&mut self) -> Result<(), Expired> {
        if self.polled.elapsed() >= REPORT_INTERVAL {
            self.work = work_of_all(&self.nodes);
            self.polled = Instant::now();
        }
        self.wait.check(&self.work, |_| {})
    }

    /// Appends the current work of the nodes to a message.
    pub fn describe(&self, message: &str) -> String {
        self.work.summary().map_or_else(|| message.to_owned(), |work| format!("{message} ({work})"))
    }
}

fn work_of_all(nodes: &[Node]) -> Work {
    std::thread::scope(|scope| {
        let requests: Vec<_> =
            nodes.iter().map(|node| scope.spawn(move || work_of(node))).collect();
        let mut all = Work::default();
        for (node, request) in nodes.iter().zip(requests) {
            all.include(
                &format!("node {}", node.id),
                request.join().ok().flatten().unwrap_or_default(),
            );
        }
        all
    })
}

/// Agents of earlier releases report no work.
fn work_of(node: &Node) -> Option<Work> {
    let started = Instant::now();
    match api::get_within(node, ROUTE, REQUEST_TIMEOUT) {
        Ok(body) => serde_json::from_value(body).ok(),
        Err(_) if started.elapsed() >= REQUEST_TIMEOUT => None,
        Err(_) => {
            // A task responds in place of the stopped agent, and each new description is a step.
            let reason = health::ready(node).err()?.to_string();
            let step = reason.strip_prefix("operation:")?.to_owned();
            Some(Work { counters: [(step, 1)].into(), ..Work::default() })
        }
    }
}
