//! Exchanges the facts of the active databases, which would not fit into heartbeats. From them, the Raft leader
//! suspends a database that no node uses and whose transactions all running nodes have applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::gossip::{Facts, MemberState};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::{Change, DatabaseId, reconcile};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::version::VersionVector;
use tokio::time::{sleep, timeout};

use super::archive_hold;
use super::entry::{Entry, Instance};
use super::instances::{IDLE_MIN, Manager, POLL, WAIT_MAX};
use super::lag::{LagMonitor, Lags};

const SERVICE: &str = "databases.report";
const INTERVAL: Duration = Duration::from_millis(250);
/// How long the positions must be unchanged before a suspension.
const QUIET_PERIOD: Duration = Duration::from_millis(750);
/// How long a running node may take to resume a database before its sequences are taken over as after a failure.
const HANDOVER_WAIT: Duration = Duration::from_secs(15);

#[derive(Serialize, Deserialize)]
struct Report {
    is_busy: bool,
    /// Whether the archiver delays the suspension. Unlike `is_busy`, this lets the streams become idle.
    awaits_archiver: bool,
    /// Absent until the instance publishes.
    facts: Option<Facts>,
}

type NodeReport = (Incarnation, BTreeMap<DatabaseId, Report>);

/// The observations of one active database.
struct Activity {
    since: Instant,
    quiet: Option<(Instant, VersionVector)>,
}

pub(super) fn serve(manager: &Arc<Manager>) {
    manager
        .cluster
        .peers
        .serve_json(SERVICE, manager, async |manager, _, (): ()| Ok(own_report(&manager)));
}

/// Never returns.
pub(super) async fn run(manager: &Arc<Manager>) {
    let (mut states, mut active) =
        (manager.cluster.raft.watch(), BTreeMap::<DatabaseId, Activity>::new());
    let mut lag = LagMonitor::default();
    loop {
        // Checked before the state is read.
        lag.set_outdated((!manager.cluster.raft.has_current_state()).then(|| manager.here()));
        let state = Arc::clone(&states.borrow_and_update());
        let ids: Vec<_> = state.databases.active().collect();
        lag.prune(&state);
        for id in active.keys().filter(|id| !ids.contains(id)) {
            manager.entry(*id).is_ready.store(false, Ordering::Relaxed);
        }
        active.retain(|id, _| ids.contains(id));
        let stale_nodes = lag.stale(&state);
        if ids.is_empty() && stale_nodes.is_empty() {
            *manager.lags.lock() = Lags::default();
            if states.changed().await.is_err() {
                sleep(INTERVAL).await;
            }
            continue;
        }
        let (reports, ()) = tokio::join!(
            async { if ids.is_empty() { BTreeMap::new() } else { collect(manager).await } },
            query_stale_nodes(manager, &stale_nodes, &mut lag)
        );
        let mut pause = INTERVAL;
        let lags = lag.measure(&state, &manager.cluster.gossip.view(), |id, node| {
            reports.get(&node)?.1.get(&id)?.facts.as_ref()
        });
        *manager.lags.lock() = lags;
        for id in ids {
            let (entry, activity) = (
                manager.entry(id),
                active.entry(id).or_insert_with(|| Activity { since: Instant::now(), quiet: None }),
            );
            if let Some(positions) = evaluate(manager, &entry, activity, &reports)
                && manager.cluster.raft.is_leader()
            {
                drop(timeout(IDLE_MIN, manager.propose(id, Change::Suspend(positions))).await);
            }
            if !entry.is_ready.load(Ordering::Relaxed) && activity.since.elapsed() < WAIT_MAX {
                pause = 2 * POLL;
            } else if manager.state().awaits_sequences(id) {
                pause = 2 * POLL;
                if let Ok(Err(error)) =
                    timeout(IDLE_MIN, take_over_sequences(manager, &entry, activity.since)).await
                {
                    tracing::info!(
                        "could not take over the sequences of a database, retrying: {error:#}"
                    );
                    pause = INTERVAL;
                }
            }
        }
        tokio::select! {
            () = tick::rest(pause) => {}
            Ok(()) = states.changed(), if active.is_empty() => {}
        }
    }
}

/// Queries the applied positions of stale nodes, because a node's report omits the databases whose replication does not
/// run there.
async fn query_stale_nodes(
    manager: &Manager,
    nodes: &BTreeMap<NodeId, Vec<DatabaseId>>,
    lag: &mut LagMonitor,
) {
    let mut calls = Vec::new();
    for (&node, ids) in nodes {
        if manager.node().is_up(node) {
            calls.push(async move { (node, manager.applied_by(node, ids, 2 * INTERVAL).await) });
        }
    }
    for (node, applied) in join_all(calls).await {
        lag.record_applied(node, &applied.unwrap_or_default());
    }
}

/// Takes over the sequences on the primary, once all running nodes can hand them over.
/// The endpoints hold writes until then.
async fn take_over_sequences(
    manager: &Manager,
    entry: &Entry,
    resumed: Instant,
) -> anyhow::Result<()> {
    if let Some(instance) =
        entry.instance().filter(|instance| instance.replication.parts.recent.terms.takes_writes())
        && (resumed.elapsed() > HANDOVER_WAIT
            || manager.running_peers().into_iter().all(|node| instance.node().is_up(node)))
    {
        instance.replication.take_over_sequences(manager.state().epoch).await?;
        manager.propose(entry.id, Change::TakeOverSequences(manager.here())).await?;
    }
    Ok(())
}

async fn collect(manager: &Manager) -> BTreeMap<NodeId, NodeReport> {
    let (view, mut peers) = (manager.cluster.gossip.view(), manager.cluster.peers.others());
    peers.retain(|node| {
        view.members.get(node).is_some_and(|member| member.state == MemberState::Alive)
    });
    let calls = peers.iter().map(|node| {
        manager.cluster.peers.call_json::<NodeReport>(*node, SERVICE, &(), 2 * INTERVAL)
    });
    let responses = join_all(calls.collect::<Vec<_>>()).await;
    let reports = peers
        .into_iter()
        .zip(responses)
        .filter_map(|(node, response)| Some((node, response.ok()?)));
    reports.chain([(manager.here(), own_report(manager))]).collect()
}

/// Passes the reports on to the instance. Returns the positions at which the database can be suspended, if it can.
fn evaluate(
    manager: &Manager,
    entry: &Entry,
    activity: &mut Activity,
    reports: &BTreeMap<NodeId, NodeReport>,
) -> Option<VersionVector> {
    let facts = |node: &NodeId| reports.get(node)?.1.get(&entry.id)?.facts.as_ref();
    let of_database = || reports.values().filter_map(|(_, report)| report.get(&entry.id));
    let is_busy = of_database().any(|report| report.is_busy);
    if let Some(instance) = entry.instance() {
        instance.node().scope.is_quiet.store(!is_busy, Ordering::Relaxed);
        for (node, (incarnation, _)) in reports.iter().filter(|(node, _)| **node != manager.here())
        {
            if let Some(facts) = facts(node) {
                instance.node().gossip.learn(*node, *incarnation, facts.clone());
            }
        }
    }
    let state = manager.state();
    let members: Vec<_> = state.present().map(|(node, _)| node).collect();
    let running = members.iter().filter(|node| manager.node().is_up(**node));
    let positions: Option<BTreeMap<_, _>> = running
        .map(|node| {
            facts(node).map(|facts| (*node, (facts.received.clone(), facts.applied.clone())))
        })
        .collect();
    // Without a majority, a client's first commit would wait, and delay the commits of all other databases.
    let can_commit = state.primary.as_ref().and_then(facts).is_some()
        && 2 * members.iter().filter_map(facts).count() > members.len();
    let has_waited = activity.since.elapsed() > if can_commit { 2 * IDLE_MIN } else { WAIT_MAX };
    let can_route = !manager.node().is_up(manager.here())
        || entry
            .instance()
            .is_some_and(|instance| instance.node().scope.is_sharded.lock().is_some());
    entry.is_ready.store(positions.is_some() && can_route || has_waited, Ordering::Relaxed);
    let quiet = activity.quiet.take();
    let positions =
        positions.filter(|nodes| !is_busy && 2 * nodes.len() > state.active_nodes().count())?;
    let common = reconcile::common_positions(&positions, &members)?;
    let since = quiet
        .filter(|(_, earlier)| *earlier == common)
        .map_or_else(Instant::now, |(since, _)| since);
    activity.quiet = Some((since, common.clone()));
    (since.elapsed() >= QUIET_PERIOD && !of_database().any(|report| report.awaits_archiver))
        .then_some(common)
}

fn own_report(manager: &Manager) -> NodeReport {
    let configured = Duration::from_millis(manager.node().config.database_idle_ms);
    let idle = if manager.is_crowded() { IDLE_MIN } else { configured.max(IDLE_MIN) };
    // Under load, the surveys that notice an open write transaction can be more than `idle` apart.
    let (survey, is_up) = (manager.last_survey(), manager.node().is_up(manager.here()));
    let report = |id| {
        let entry = manager.entry(id);
        let instance = entry.instance().filter(|instance| instance.node().activity.is_publishing());
        let has_work = instance.as_ref().is_some_and(|instance| has_work(&entry, instance))
            || is_up && survey.get(id).is_some_and(|found| found.is_written)
            || manager.is_recovering(id);
        let awaits_archiver = instance
            .as_ref()
            .is_some_and(|instance| archive_hold::is_held(manager, &instance.replication));
        let facts = instance.and_then(|instance| {
            instance.node().gossip.view().members.get(&manager.here())?.facts.clone()
        });
        (id, Report { is_busy: has_work || entry.is_used_within(idle), awaits_archiver, facts })
    };
    (manager.cluster.identity.incarnation, manager.state().databases.active().map(report).collect())
}

/// Whether an instance must keep running although no client uses it.
fn has_work(entry: &Entry, instance: &Instance) -> bool {
    let (node, recent) = (instance.node(), &instance.replication.parts.recent);
    let published = instance
        .replication
        .published_transactions()
        .saturating_sub(node.scope.probes.load(Ordering::SeqCst));
    if instance.published.fetch_max(published, Ordering::Relaxed) < published {
        entry.touch();
    }
    let has_ended_terms = node.raft.state().terms.ended().next().is_some();
    has_ended_terms && instance.started.elapsed() < WAIT_MAX
        || !entry.is_copy_expected() && instance.started.elapsed() < IDLE_MIN
        || *node.scope.is_sharded.lock() == Some(true)
        || !recent.terms.is_checked()
        || instance.defect().is_some()
        || node.gaps.cause().is_some()
        || node.is_blocked()
        || !recent.rechecks.are_done()
        || !recent.branches.is_empty()
        || !node.background_ddl.pending.lock().is_empty()
        || !node.activity.lock().unsettled.is_empty()
        || node.raft.decisions().borrow().decided().any(|gid| DatabaseId::of_gid(gid) == entry.id)
}
