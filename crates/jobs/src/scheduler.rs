//! On the Raft leader, assigns steps and takes them from lost nodes. On every node, counts the jobs for the metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use synapsedb_cluster::gossip::{Facts, View};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::job::{self, Availability};
use tokio::time::Instant;

use crate::handle::Handle;

/// How often the nodes are checked while a job is unfinished.
const INTERVAL: Duration = Duration::from_millis(500);
/// A node gets no steps if its last heartbeat is older than this.
const HEARTBEAT_AGE_MS_MAX: u64 = 2_000;
/// A node loses its steps after it has not been running for this long. A restart of its agent takes less.
const LOST_AFTER: Duration = Duration::from_secs(10);

pub(crate) type Gauges = Family<[(&'static str, &'static str); 1], Gauge>;

/// Runs until the future is dropped.
pub(crate) async fn run(handle: &Handle, gauges: &Gauges) {
    let (cluster, mut changes) = (&handle.shared.cluster, handle.watch());
    let mut down_since = BTreeMap::new();
    loop {
        let jobs = changes.borrow_and_update().clone();
        for (state, count) in jobs.counts() {
            gauges.get_or_create(&[("state", state.word())]).set(count as i64);
        }
        let is_idle = jobs.unfinished().is_empty();
        if is_idle {
            down_since.clear();
        } else {
            let nodes = availability(&cluster.gossip.view(), &mut down_since);
            if cluster.raft.is_leader() && cluster.raft.has_current_state() {
                let actions = job::plan(&jobs, &cluster.raft.state(), &nodes);
                let proposals = actions.into_iter().map(|(id, action)| propose(handle, id, action));
                join_all(proposals).await;
            }
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = tick::rest(INTERVAL), if !is_idle => {}
            // Raft has stopped, and with it the agent.
            else => return,
        }
    }
}

async fn propose(handle: &Handle, id: String, action: job::Action) {
    if let Err(error) = handle.propose(&id, action).await {
        tracing::debug!(job = id, "could not schedule the job: {error}");
    }
}

fn availability(view: &View, down_since: &mut BTreeMap<NodeId, Instant>) -> Availability {
    let mut nodes = Availability::default();
    for (&node, seen) in &view.members {
        let is_recent = seen.heartbeat_age_ms.is_some_and(|age| age <= HEARTBEAT_AGE_MS_MAX);
        if is_recent && seen.facts.as_ref().is_some_and(Facts::server_is_up) {
            down_since.remove(&node);
            nodes.running.insert(node);
            continue;
        }
        let silence = Duration::from_millis(seen.heartbeat_age_ms.unwrap_or(seen.since_ms));
        if down_since.entry(node).or_insert_with(Instant::now).elapsed().max(silence) >= LOST_AFTER
        {
            nodes.lost.insert(node);
        }
    }
    nodes
}
