//! What every part of replication is doing, put together, and whether this node is ready.

use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;
use synapsedb_core::state::MemberStatus;

use super::api::{LaneBody, PublisherBody, StatusBody};
use super::{Parts, lag};
use crate::gossip::MemberState;
use crate::replication::this_node::board::{LaneState, NotedLane, QUARANTINED_COUNTED_MAX};
use crate::replication::this_node::{ThisNode, clock};

/// How long after its start a node waits for the probes of all members, also of those that gossip does not know yet.
const GATHERING: Duration = Duration::from_secs(10);

/// How old what readers here see is: the age of the newest probe row of that member whose is oldest. Of members that do
/// not live, or whose server is away, nothing new can come.
pub(crate) fn lag_ms(node: &ThisNode) -> u64 {
    let (view, inner) = (node.gossip.view(), node.board.lock());
    let lives = |member: &NodeId| {
        view.members.get(member).is_some_and(|member| {
            let alive = match member.state {
                MemberState::Alive => true,
                MemberState::Suspect | MemberState::Down | MemberState::Left => false,
            };
            alive && member.facts.as_ref().is_some_and(|facts| facts.postgres_ready)
        })
    };
    let others = node.peers.others().into_iter().filter(lives);
    others.filter_map(|member| inner.probe_age_ms(member)).max().unwrap_or(0)
}

/// The whole status.
pub(crate) fn collect(parts: &Parts) -> StatusBody {
    let Parts { recent, durability, .. } = parts;
    let node = &recent.node;
    let visible = node.applied.visible();
    let spools = recent.spools.all();
    let view = node.gossip.view();
    let durability = durability.status();
    let inner = node.board.lock();
    let lanes = node.peers.others().into_iter().map(|origin| {
        let starting = NotedLane::default();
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
            lag_bytes: lag::bytes(member, visible.get(origin)),
            applied_commit_time: inner.applied_time(origin).map(clock::rfc3339),
            heartbeat_age_ms: member.and_then(|member| member.heartbeat_age_ms),
        }
    });
    StatusBody {
        node: node.identity.node.get(),
        incarnation: node.identity.incarnation.0,
        prepared: node.board.is_prepared(),
        publisher: PublisherBody {
            running: inner.publishing,
            read_lsn: inner.read.to_string(),
            confirmed_lsn: inner.confirmed.to_string(),
            error: inner.publish_error.clone(),
        },
        lanes: lanes.collect(),
        durability,
        not_replicated: inner.not_replicated.clone().into(),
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
        LaneState::Waiting(cause, lsn) => {
            ("waiting", Some(format!("for transaction {lsn} of node {cause}, which it had seen")))
        }
        LaneState::ClockSkew(us) => {
            ("clock_skew", Some(format!("the origin's clock is {} ms ahead", us / 1000)))
        }
        LaneState::Blocked(lsn, reason) => {
            ("blocked", Some(format!("transaction {lsn}: {reason}")))
        }
    }
}

/// What is wrong though this node does its work.
pub(crate) fn warnings(parts: &Parts) -> Vec<String> {
    let mut warnings = Vec::new();
    let (quarantined, unsettled) = {
        let noted = parts.recent.node.board.lock();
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
            "{count} changes of other nodes could not be applied and wait in quarantine: see \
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
            "{first}{others} differed between the nodes when they were compared last: see `synapsedb verify`"
        ));
    }
    warnings
}

/// Up to which age a probe row shows that its node's rows arrive.
pub(super) fn fresh_ms(this: &ThisNode) -> u64 {
    this.config.probe_interval_ms.saturating_mul(3) + 1000
}

/// Why this node is not ready; nothing when it is.
pub(crate) fn not_ready(parts: &Parts) -> Option<String> {
    let this = &parts.recent.node;
    let view = this.gossip.view();
    let inner = this.board.lock();
    if !this.board.is_prepared() {
        let why = inner.publish_error.as_deref().unwrap_or("the server is not prepared yet");
        return Some(format!("replication has not begun: {why}"));
    }
    if !inner.publishing {
        let why = inner.publish_error.as_deref().unwrap_or("starting");
        return Some(format!("the own WAL is not being read: {why}"));
    }
    if let Some(behind) = this.clock.behind() {
        return Some(format!(
            "the clock was set back: it is {} ms behind what was committed here, and catches up",
            behind.as_millis()
        ));
    }
    if let Some(reason) = parts.durability.not_in_force() {
        return Some(reason);
    }
    let gathering = this.board.started.elapsed() < GATHERING;
    let fresh_ms = fresh_ms(this);
    let state = this.raft.state();
    let partial = |node: NodeId| {
        state.members.get(&node).is_some_and(|member| member.status != MemberStatus::Active)
    };
    for node in this.peers.others().into_iter().filter(|node| !partial(*node)) {
        let alive = view.members.get(&node).is_some_and(|member| match member.state {
            MemberState::Alive => true,
            MemberState::Suspect | MemberState::Down | MemberState::Left => false,
        });
        match inner.probe_age_ms(node) {
            None => return Some(format!("no row of node {node} has arrived here yet")),
            Some(age_ms) if age_ms > fresh_ms && (alive || gathering) => {
                return Some(format!(
                    "the newest row of node {node} that arrived here is {age_ms} ms old"
                ));
            }
            Some(_) => {}
        }
    }
    None
}
