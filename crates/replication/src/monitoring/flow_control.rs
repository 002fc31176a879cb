//! Measures this node's backlog, reports it to the other nodes, and derives the delay that this node's routers add to
//! commits. The rules are in [`synapsedb_core::flow`]. Nothing is sent while apply keeps up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::failover::candidates;
use synapsedb_core::flow::{Backlog, INTERVAL_MS, Meter, Sample, Throttle, commit_delay_us};
use synapsedb_core::ids::NodeId;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;

/// The call that delivers a node's [`Backlog`].
const REPORT: &str = "replication.backlog";
const INTERVAL: Duration = Duration::from_millis(INTERVAL_MS);
/// How long a report counts.
const REPORT_AGE_MAX: Duration = Duration::from_millis(1_250);
/// How often an idle database is sampled, because a blocked apply worker reports no writes.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The flow control of one database.
#[derive(Default)]
pub(crate) struct FlowControl {
    reports: Mutex<BTreeMap<NodeId, (Backlog, Instant)>>,
    delay_us: AtomicU64,
    /// The sum of the commits' delays before rounding.
    total_delay_us: AtomicU64,
    catch_up_ms: AtomicU64,
    delay_metric: Gauge<f64, AtomicU64>,
}

impl FlowControl {
    pub(crate) fn new(registry: &mut Registry) -> Arc<Self> {
        let flow = Self::default();
        registry.register(
            "synapsedb_replication_flow_control_delay_seconds",
            "The delay of each commit through this node's endpoints while all possible successors fall behind",
            flow.delay_metric.clone(),
        );
        Arc::new(flow)
    }

    /// The delay of one commit.
    pub(crate) fn delay(&self) -> Duration {
        let delay_us = self.delay_us.load(Ordering::Relaxed);
        if delay_us == 0 {
            return Duration::ZERO;
        }
        let total_us = self.total_delay_us.fetch_add(delay_us, Ordering::Relaxed);
        Duration::from_micros(commit_delay_us(total_us, delay_us))
    }

    pub(crate) fn catch_up_ms(&self) -> u64 {
        self.catch_up_ms.load(Ordering::Relaxed)
    }

    /// Runs until `stop`.
    pub(crate) async fn run(
        self: Arc<Self>,
        recent: Arc<RecentWrites>,
        stop: Shutdown,
    ) -> Result<()> {
        recent.node.peers.serve_json(REPORT, &self, async |flow, from, backlog| {
            flow.reports.lock().insert(from, (backlog, Instant::now()));
            Ok(())
        });
        stop.run_until_cancelled(self.regulate(&recent)).await;
        Ok(())
    }

    async fn regulate(&self, recent: &RecentWrites) {
        let node = &recent.node;
        let delay_max_us = node.config.flow_control_delay_max_ms.saturating_mul(1_000);
        let mut meters = BTreeMap::<NodeId, Meter>::new();
        let (mut throttle, mut writes) = (Throttle::default(), node.writes.watch());
        let mut has_reported = false;
        loop {
            tokio::select! {
                () = writes.due() => {}
                () = tick::rest(IDLE_INTERVAL) => {}
            }
            let at_ms = tick::lease_clock_ms();
            let (tails, applied) = (recent.spools.tails(), node.applied.visible());
            let origins = tails.iter().filter(|(origin, _)| *origin != node.identity.node);
            let backlogs = origins.filter_map(|(origin, received)| {
                let sample = Sample { at_ms, received, applied: applied.get(origin) };
                let backlog = meters.entry(origin).or_default().record(sample);
                // Slowing the writers cannot reduce a lag that is caused by the origin's clock being ahead.
                backlog.filter(|_| !node.activity.has_waited_for_clock(origin, INTERVAL))
            });
            let backlog = backlogs.max();
            let of_primary = node.raft.state().primary.and_then(|primary| meters.get(&primary));
            let backlog = backlog.or_else(|| of_primary?.long_stall());
            let catch_up_ms = of_primary.map_or(0, Meter::catch_up_ms);
            self.catch_up_ms.store(catch_up_ms, Ordering::Relaxed);
            let had_reported = std::mem::replace(&mut has_reported, backlog.is_some());
            let report = async {
                if has_reported || had_reported {
                    self.report(node, backlog.unwrap_or_default()).await;
                }
            };
            tokio::join!(report, tick::rest(INTERVAL));
            let delay_us = throttle.update(self.successor_reports(node), delay_max_us);
            self.delay_us.store(delay_us, Ordering::Relaxed);
            self.delay_metric.set(Duration::from_micros(delay_us).as_secs_f64());
            writes.repeat_if(delay_us > 0 || has_reported || catch_up_ms > 0);
        }
    }

    async fn report(&self, node: &ThisNode, backlog: Backlog) {
        self.reports.lock().insert(node.identity.node, (backlog, Instant::now()));
        // The next report replaces one that is lost. Agents of earlier releases refuse the call.
        let send = |peer| node.peers.call_json::<()>(peer, REPORT, &backlog, INTERVAL);
        join_all(node.peers.others().into_iter().map(send)).await;
    }

    /// The current report of each node that could replace the primary.
    fn successor_reports(&self, node: &ThisNode) -> Vec<Option<Backlog>> {
        let (state, view) = (node.raft.state(), node.gossip.view());
        let working = state.active_nodes().filter(|&member| {
            state.gaps.is_complete(member) && (member == node.identity.node || node.is_up(member))
        });
        let working = working.map(|member| {
            let facts = view.members.get(&member).and_then(|member| member.facts.as_ref());
            (member, facts.is_some_and(|facts| facts.short_of_space))
        });
        let successors = candidates(&state, working).into_iter();
        let mut reports = self.reports.lock();
        reports.retain(|_, (_, received)| received.elapsed() <= REPORT_AGE_MAX);
        successors.map(|member| reports.get(&member).map(|(backlog, _)| *backlog)).collect()
    }
}
