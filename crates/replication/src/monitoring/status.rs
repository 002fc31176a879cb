//! Collects the status of all parts of replication, and determines whether this node is ready.

use std::time::{Duration, Instant};

use synapsedb_cluster::gossip::{MemberState, MemberView};
use synapsedb_core::ids::NodeId;
use synapsedb_core::readiness::{self, Peer};
use synapsedb_core::state::MemberStatus;
use synapsedb_replica::this_node::activity::{LaneActivity, LaneState, QUARANTINED_COUNTED_MAX};
use synapsedb_replica::this_node::{ThisNode, clock};

use super::api::{LaneBody, PublisherBody, StatusBody};
use super::{Subsystems, lag};

/// How long after startup a node waits for the probes of all members, including members unknown to gossip.
const GATHERING: Duration = Duration::from_secs(10);

/// The staleness of local reads: the greatest age among the members' newest probe rows. Members whose agent or server
/// is down are ignored, because they commit nothing new.
pub(crate) fn lag_ms(node: &ThisNode) -> u64 {
    let (view, inner) = (node.gossip.view(), node.activity.lock());
    let lives = |member: &NodeId| view.members.get(member).and_then(reported_lag_ms).is_some();
    let others = node.peers.others().into_iter().filter(lives);
    others.filter_map(|member| inner.probe_age_ms(member)).max().unwrap_or(0)
}

/// The whole status.
pub(crate) fn collect(parts: &Subsystems) -> StatusBody {
    let Subsystems { recent, durability, .. } = parts;
    let node = &recent.node;
    let visible = node.applied.visible();
    let spools = recent.spools.all();
    let view = node.gossip.view();
    let durability = durability.status();
    let inner = node.activity.lock();
    let lanes = node.peers.others().into_iter().map(|origin| {
        let starting = LaneActivity::default();
        let lane = inner.lanes.get(&origin).unwrap_or(&starting);
        let received = spools.get(&origin).map(|(_, spool)| *spool.tail_watch().borrow());
        let (state, detail) = match &lane.lock_wait {
            Some(wait) if wait.applied == visible.get(origin) && Instant::now() < wait.until => {
                ("blocked", Some(format!("by a lock of {}", wait.holder)))
            }
            _ => describe(&lane.state),
        };
        let member = view.members.get(&origin);
        let probe_age_ms = inner.probe_age_ms(origin);
        let rare_ms = node.config.probe_interval_ms.saturating_mul(2);
        LaneBody {
            origin: origin.get(),
            source: lane.source.map(NodeId::get),
            fetch_error: lane.fetch_error.clone(),
            state,
            detail,
            workers: 0,
            worker_transactions: 0,
            received_lsn: received.unwrap_or_default().to_string(),
            applied_lsn: visible.get(origin).to_string(),
            lag_ms: lag::estimate_ms(lane.delay_ms, probe_age_ms, rare_ms),
            probe_age_ms,
            lag_bytes: lag::bytes(&view, member, visible.get(origin)),
            applied_commit_time: inner.applied_time(origin).map(clock::rfc3339),
            heartbeat_age_ms: member.and_then(|member| member.heartbeat_age_ms),
        }
    });
    StatusBody {
        node: node.identity.node.get(),
        incarnation: node.identity.incarnation.0,
        prepared: node.activity.is_prepared(),
        publisher: PublisherBody {
            running: inner.publishing,
            read_lsn: inner.read.to_string(),
            confirmed_lsn: inner.confirmed.to_string(),
            error: inner.publish_error.clone(),
        },
        lanes: lanes.collect(),
        durability,
        gaps: node.gaps.stored().into_iter().map(|gap| gap.cause).collect(),
        verification: parts.comparisons.journal.status(),
        not_replicated: inner.not_replicated.clone().into(),
        pending_ddl: node.background_ddl.pending.lock().iter().map(Into::into).collect(),
        applied: visible.iter().map(|(node, lsn)| (node.to_string(), lsn.to_string())).collect(),
        spool_bytes: spools
            .iter()
            .map(|(node, (_, spool))| (node.to_string(), spool.bytes()))
            .collect(),
    }
}

fn describe(state: &LaneState) -> (&'static str, Option<String>) {
    match state {
        LaneState::Starting => ("starting", None),
        LaneState::Flowing => ("flowing", None),
        LaneState::Waiting(cause, lsn) => (
            "waiting",
            Some(format!(
                "for transaction {lsn} of node {cause}, on which the next transaction depends"
            )),
        ),
        LaneState::WaitingForDdl(statement) => {
            ("waiting", Some(format!("for {statement}, on which the next transaction depends")))
        }
        LaneState::ClockSkew(us) => {
            ("clock_skew", Some(format!("the origin's clock is {} ms ahead", us / 1000)))
        }
        LaneState::Blocked(lsn, reason) => {
            ("blocked", Some(format!("transaction {lsn}: {reason}")))
        }
    }
}

/// The warnings that do not affect readiness.
pub(crate) fn warnings(parts: &Subsystems) -> Vec<String> {
    let mut warnings = Vec::from_iter(synapsedb_verification::gaps::warning(&parts.recent.node));
    warnings.extend(synapsedb_verification::verify::differences::warnings(&parts.recent.node));
    let (quarantined, unsettled) = {
        let noted = parts.recent.node.activity.lock();
        (noted.quarantined, noted.unsettled.clone())
    };
    warnings.extend(unsettled);
    warnings.extend(parts.recent.node.space.told());
    if quarantined > 0 {
        let count = match quarantined >= QUARANTINED_COUNTED_MAX {
            true => format!("{QUARANTINED_COUNTED_MAX} or more"),
            false => quarantined.to_string(),
        };
        warnings.push(format!(
            "{count} changes could not be applied or published and are in quarantine: see \
             `synapsedb repl quarantine`"
        ));
    }
    let different = parts.comparisons.different_tables();
    if let Some(first) = different.first() {
        let others = match different.len() {
            1 => String::new(),
            count => format!(" and {} more tables", count - 1),
        };
        warnings.push(format!(
            "{first}{others} differed between the nodes in the last verification: see `synapsedb verify`"
        ));
    }
    warnings
}

/// The maximum age at which a probe row shows that replication from its node works.
pub(super) fn fresh_ms(this: &ThisNode) -> u64 {
    this.config.probe_interval_ms.saturating_mul(3) + 1000
}

/// The reason why this node is not ready; `None` if it is ready.
pub(crate) fn not_ready(parts: &Subsystems) -> Option<String> {
    let this = &parts.recent.node;
    if let Some(failure) = this.activity.decoding_failure() {
        return Some(failure);
    }
    let inner = this.activity.lock();
    if !this.activity.is_prepared() {
        let why = inner.publish_error.as_deref().unwrap_or("the server is not prepared yet");
        return Some(format!("replication has not started: {why}"));
    }
    if let Err(recovering) = this.scope.server.check_recovered() {
        return Some(recovering.to_string());
    }
    if !inner.publishing {
        let why = inner.publish_error.as_deref().unwrap_or("starting");
        return Some(format!("the local WAL is not being read: {why}"));
    }
    if let Some(behind) = this.clock.behind() {
        return Some(format!(
            "the clock was set back: it is {} ms behind the latest local commit and is catching up",
            behind.as_millis()
        ));
    }
    if let Some(reason) = parts.durability.not_in_force() {
        return Some(reason);
    }
    drop(inner);
    let peers: Vec<_> = peers(this).into_iter().map(|(_, peer)| peer).collect();
    readiness::lags_behind_majority(&peers, fresh_ms(this), is_starting(this))
        .then(|| lag_warnings(parts).into_iter().next())
        .flatten()
}

/// One warning for each member whose transactions this node has not caught up with. A member that is down is not
/// listed, unless nothing has ever arrived from it.
pub(crate) fn lag_warnings(parts: &Subsystems) -> Vec<String> {
    let this = &parts.recent.node;
    let describe = |(node, peer): (NodeId, Peer)| {
        let Some(age_ms) = peer.probe_age_ms else {
            return Some(format!("no transaction from node {node} has been applied yet"));
        };
        let is_expected = peer.reported_lag_ms.is_some() || is_starting(this);
        (is_expected && !peer.is_fresh(fresh_ms(this)))
            .then(|| format!("replication from node {node} lags by {age_ms} ms"))
    };
    peers(this).into_iter().filter_map(describe).collect()
}

/// Whether the transactions of every running member arrive in time.
pub(crate) fn follows_running_members(parts: &Subsystems) -> bool {
    let this = &parts.recent.node;
    let is_expected = |peer: &Peer| peer.reported_lag_ms.is_some() || is_starting(this);
    peers(this).iter().all(|(_, peer)| !is_expected(peer) || peer.is_fresh(fresh_ms(this)))
}

fn is_starting(this: &ThisNode) -> bool {
    this.activity.started.elapsed() < GATHERING
}

/// The other members, except those that are joining or leaving.
fn peers(this: &ThisNode) -> Vec<(NodeId, Peer)> {
    let (view, state) = (this.gossip.view(), this.raft.state());
    let is_active = |node: &NodeId| {
        state.members.get(node).is_none_or(|member| member.status == MemberStatus::Active)
    };
    let others = this.peers.others();
    let noted = this.activity.lock();
    let peer = |node: NodeId| {
        let reported_lag_ms = view.members.get(&node).and_then(reported_lag_ms);
        (node, Peer { probe_age_ms: noted.probe_age_ms(node), reported_lag_ms })
    };
    others.into_iter().filter(is_active).map(peer).collect()
}

/// An upper bound for a member's own replication lag; `None` if its agent or its server is down.
fn reported_lag_ms(member: &MemberView) -> Option<u64> {
    let facts = member.facts.as_ref()?;
    (member.state == MemberState::Alive && facts.server_is_up())
        .then(|| facts.lag_ms.saturating_add(member.heartbeat_age_ms.unwrap_or(0)))
}
