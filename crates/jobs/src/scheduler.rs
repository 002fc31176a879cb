//! On the Raft leader, assigns steps and takes them from lost nodes. On every node, counts the jobs for the metrics.

use std::time::Duration;

use futures_util::future::join_all;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::job;

use crate::handle::Handle;
use crate::liveness::Liveness;

/// How often the nodes are checked while a job is unfinished.
const INTERVAL: Duration = Duration::from_millis(500);

pub(crate) type Gauges = Family<[(&'static str, &'static str); 1], Gauge>;

/// Runs the scheduler until the future is dropped.
pub(crate) async fn run(handle: &Handle, gauges: &Gauges) {
    let (cluster, mut changes) = (&handle.shared.cluster, handle.watch());
    let mut liveness = Liveness::default();
    loop {
        let jobs = changes.borrow_and_update().clone();
        for (state, count) in jobs.counts() {
            gauges.get_or_create(&[("state", state.word())]).set(count as i64);
        }
        let is_idle = jobs.unfinished().is_empty();
        if is_idle {
            liveness = Liveness::default();
        } else {
            let nodes = liveness.observe(&cluster.gossip.view());
            if cluster.raft.is_leader() && cluster.raft.has_current_state() {
                let actions = job::plan(&jobs, &cluster.raft.state(), &nodes);
                let proposals = actions.into_iter().map(|(id, action)| propose(handle, id, action));
                join_all(proposals).await;
            }
        }
        tokio::select! {
            Ok(()) = changes.changed() => {}
            () = tick::rest(INTERVAL), if !is_idle => {}
            // Raft has stopped, so the agent is stopping too.
            else => return,
        }
    }
}

async fn propose(handle: &Handle, id: String, action: job::Action) {
    if let Err(error) = handle.propose(&id, action).await {
        tracing::debug!(job = id, "could not schedule the job: {error}");
    }
}
