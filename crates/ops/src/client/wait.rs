//! Waits that depend on the work of the nodes. All nodes are observed, because a node also waits for the recovery and
//! the decoding of its peers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use synapsedb_cluster::runtime::wait::{Expired, REPORT_INTERVAL, Timeout, Wait};
use synapsedb_core::ids::NodeId;
use synapsedb_core::stall::Work;

use super::{api, health};
use crate::layout::{Cluster, Node};

/// The route at which an agent reports its work.
pub(crate) const ROUTE: &str = "/operations/progress";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The response of [`ROUTE`].
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct ProgressBody {
    #[serde(flatten)]
    pub(crate) work: Work,
    /// The copies of this node, by copying node. They are not part of `work`, or a copy would extend its own waits.
    #[serde(default)]
    pub(crate) copies: BTreeMap<NodeId, Work>,
}

/// A wait that polls the agents for their progress.
pub struct ClusterWait {
    wait: Wait,
    nodes: Vec<Node>,
    /// The joining node whose copy counts as progress.
    copying: Option<NodeId>,
    polled: Instant,
    work: Work,
    displayed: Displayed,
}

/// The progress message, and when it was replaced.
struct Displayed {
    text: String,
    since: Instant,
}

impl ClusterWait {
    /// Starts a wait.
    pub fn new(cluster: &Cluster, timeout: Timeout) -> Self {
        let (wait, nodes) = (Wait::new(timeout), cluster.nodes.clone());
        let displayed = Displayed { text: String::new(), since: Instant::now() };
        Self {
            wait,
            nodes,
            copying: None,
            polled: Instant::now(),
            work: Work::default(),
            displayed,
        }
    }

    /// Also observes the copy that another process is taking for `node`.
    pub(crate) fn including_copy_for(self, node: NodeId) -> Self {
        Self { copying: Some(node), ..self }
    }

    /// Polls the agents if that is due. Blocks.
    ///
    /// # Errors
    /// The timeout has expired.
    pub fn check(&mut self) -> Result<(), Expired> {
        if self.polled.elapsed() >= REPORT_INTERVAL {
            self.work = work_of_all(&self.nodes, self.copying);
            self.polled = Instant::now();
        }
        self.wait.check(&self.work, |_| {})
    }

    /// Appends the current work of the nodes to a message.
    pub fn describe(&self, message: &str) -> String {
        self.work.summary().map_or_else(|| message.to_owned(), |work| format!("{message} ({work})"))
    }

    /// Like [`Self::describe`], for display at every poll. Its numbers change once per [`REPORT_INTERVAL`].
    pub fn progress(&mut self, message: &str) -> String {
        let text = self.describe(message);
        self.displayed.update(text, Instant::now()).to_owned()
    }
}

impl Displayed {
    fn update(&mut self, text: String, now: Instant) -> &str {
        let words =
            |text: &str| text.replace(|it: char| matches!(it, '0'..='9' | 'A'..='F' | '.'), "");
        if words(&text) != words(&self.text) || now >= self.since + REPORT_INTERVAL {
            *self = Self { text, since: now };
        }
        &self.text
    }
}

fn work_of_all(nodes: &[Node], copying: Option<NodeId>) -> Work {
    std::thread::scope(|scope| {
        let requests: Vec<_> =
            nodes.iter().map(|node| scope.spawn(move || report_of(node))).collect();
        let mut all = Work::default();
        for (node, request) in nodes.iter().zip(requests) {
            let mut report = request.join().ok().flatten().unwrap_or_default();
            if let Some((id, copy)) = copying.and_then(|id| report.copies.remove_entry(&id)) {
                all.include(&format!("node {id}"), copy);
            }
            all.include(&format!("node {}", node.id), report.work);
        }
        all
    })
}

/// Queries the progress of a node. Agents of earlier releases report no work.
fn report_of(node: &Node) -> Option<ProgressBody> {
    let started = Instant::now();
    match api::get_within(node, ROUTE, REQUEST_TIMEOUT) {
        Ok(body) => serde_json::from_value(body).ok(),
        Err(_) if started.elapsed() >= REQUEST_TIMEOUT => None,
        Err(_) => {
            // A task responds in place of the stopped agent, and each new description is a step.
            let reason = health::ready(node).err()?.to_string();
            let step = reason.strip_prefix("operation:")?.to_owned();
            let work = Work { counters: [(step, 1)].into(), ..Work::default() };
            Some(ProgressBody { work, ..ProgressBody::default() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_text_that_differs_only_in_numbers_is_updated_once_per_interval() {
        let since = Instant::now();
        let mut displayed = Displayed { text: "12 ms at 0/1A".to_owned(), since };
        assert_eq!(displayed.update("9 ms at 0/2F0".to_owned(), since), "12 ms at 0/1A");
        assert_eq!(
            displayed.update("8 ms at 0/300".to_owned(), since + REPORT_INTERVAL),
            "8 ms at 0/300"
        );
        assert_eq!(displayed.update("down".to_owned(), since + REPORT_INTERVAL), "down");
    }
}
