//! Obtains the DDL lock when a local transaction waits for it, and keeps it until another node requests it.
//!
//! The node asks the holder to release the lock, records the grant in Raft, waits until no earlier lease can be valid,
//! and applies all earlier DDL. Only the first step differs if the holder is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::runtime::tick::{self, lease_clock_ms};
use synapsedb_core::ddl_lock::{DdlLock, LEASE_MS, Progress};
use synapsedb_core::deadlock::DdlBlocker;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lease::{Grant, Lease, TakeoverReports};
use synapsedb_core::state::Command;
use synapsedb_core::version::VersionVector;
use tokio::time::{sleep, timeout};

use super::agent::{ATTEMPT, Agent, PAUSE, UNRESPONSIVE_AFTER};
use super::gate;
use super::member::{self, Closed, Positions, Release};

const RENEWAL_INTERVAL: Duration = Duration::from_millis(LEASE_MS / 4);

/// Never returns.
pub(super) async fn run(agent: &Agent) {
    let (mut requests, mut states) = (agent.requests.subscribe(), agent.cluster.raft.watch());
    let mut released = agent.released.subscribe();
    loop {
        set_progress(agent, Progress::Waiting, BTreeSet::new());
        drop(requests.wait_for(|requests| !requests.is_empty()).await);
        let epoch = tokio::select! {
            epoch = obtain_grant(agent) => epoch,
            true = async { requests.wait_for(Vec::is_empty).await.is_ok() } => continue,
        };
        let hold = async {
            tokio::select! {
                () = take_over(agent, epoch) => {}
                true = async { requests.wait_for(Vec::is_empty).await.is_ok() } => return,
            }
            agent.acquisitions.inc();
            tracing::debug!(%epoch, "obtained the global DDL lock");
            renew(agent, epoch).await;
        };
        tokio::select! {
            () = hold => {}
            true = async { states.wait_for(|state| state.ddl_lock.epoch != epoch).await.is_ok() } => {}
            true = async { released.wait_for(|released| *released >= epoch).await.is_ok() } => {}
        }
    }
}

fn set_progress(agent: &Agent, progress: Progress, blockers: BTreeSet<DdlBlocker>) {
    *agent.lock_blockers.lock() = blockers;
    agent.progress.send_if_modified(|known| std::mem::replace(known, progress) != progress);
}

/// Notes that the next step needs a majority.
fn need_majority(agent: &Agent) {
    if !matches!(*agent.progress.borrow(), Progress::NeedsMajority { .. }) {
        let since_ms = lease_clock_ms();
        set_progress(agent, Progress::NeedsMajority { since_ms }, BTreeSet::new());
    }
}

/// Returns the epoch of a grant to this node.
async fn obtain_grant(agent: &Agent) -> Epoch {
    let raft = &agent.cluster.raft;
    loop {
        let DdlLock { holder, epoch } = raft.state().ddl_lock;
        match holder {
            Some(holder) if holder != agent.node => await_release(agent, holder, epoch).await,
            Some(_) if *agent.released.borrow() < epoch => return epoch,
            // The node that requested the lock has its turn first.
            Some(_) => {
                let mut states = raft.watch();
                let moved = states.wait_for(|state| state.ddl_lock.epoch != epoch);
                drop(timeout(2 * ATTEMPT, moved).await);
            }
            None => {}
        }
        if raft.state().ddl_lock.epoch != epoch {
            continue;
        }
        need_majority(agent);
        if gate::is_supported(agent) {
            let grant = Command::GrantDdlLock { node: agent.node, expected: epoch };
            if let Err(error) = raft.propose(grant).await {
                tracing::debug!("could not request the DDL lock: {error}");
            }
        }
        if raft.state().ddl_lock.epoch == epoch {
            sleep(PAUSE).await;
        }
    }
}

/// Returns when the holder has released its grant, or is lost.
async fn await_release(agent: &Agent, holder: NodeId, epoch: Epoch) {
    let mut responded = Instant::now();
    loop {
        match agent.cluster.peers.call_json(holder, member::RELEASE, &epoch, ATTEMPT).await {
            Ok(Release::Released) => return,
            Ok(Release::Busy(pids)) => {
                let blockers = pids.iter().map(|&pid| DdlBlocker::Session { node: holder, pid });
                set_progress(agent, Progress::Waiting, blockers.collect());
                responded = Instant::now();
            }
            Err(_) if !agent.is_running(holder) || responded.elapsed() > UNRESPONSIVE_AFTER => {
                return;
            }
            Err(_) => {}
        }
        sleep(PAUSE).await;
    }
}

async fn take_over(agent: &Agent, epoch: Epoch) {
    need_majority(agent);
    while !outlast_leases(agent, epoch).await {}
    let started = Instant::now();
    loop {
        let Some(target) = collect_positions(agent, started.elapsed() < UNRESPONSIVE_AFTER).await
        else {
            sleep(PAUSE).await;
            continue;
        };
        // While the node catches up, a waiter that blocks an apply worker fails, so avoid a needless report.
        let lagging = agent.lagging_workers(&target);
        if lagging.is_empty() {
            return set_progress(agent, Progress::Waiting, lagging);
        }
        set_progress(agent, Progress::CatchingUp, lagging);
        // The positions are collected again, because the only node that had a transaction may have failed since.
        if agent.apply(&target, ATTEMPT).await.is_empty() {
            return;
        }
    }
}

/// Closes the earlier grants and waits until no gate is open under them. Returns false if no majority responds.
async fn outlast_leases(agent: &Agent, epoch: Epoch) -> bool {
    let close = |node: NodeId| async move {
        loop {
            let response = match node == agent.node {
                true => member::close(agent, epoch).await,
                false => agent.cluster.peers.call_json(node, member::CLOSE, &epoch, ATTEMPT).await,
            };
            match response {
                Ok(closed) => return (node, closed),
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    let state = agent.cluster.raft.state();
    let voters: Vec<_> = state.active_nodes().collect();
    let mut calls: FuturesUnordered<_> = state.present().map(|(node, _)| node).map(close).collect();
    let (mut reports, mut open_until_ms) = (TakeoverReports::default(), 0);
    loop {
        let free_at_ms = reports.free_at_ms(&voters).map(|at_ms| at_ms.max(open_until_ms));
        let left = free_at_ms.map(|at| Duration::from_millis(at.saturating_sub(lease_clock_ms())));
        if left == Some(Duration::ZERO) {
            return true;
        }
        tokio::select! {
            Some((node, Closed { left_ms, open_ms })) = calls.next() => {
                reports.closed(node, &left_ms, lease_clock_ms());
                if open_ms > 0 {
                    open_until_ms = open_until_ms.max(lease_clock_ms() + open_ms);
                }
            }
            () = sleep(left.unwrap_or(2 * ATTEMPT)) => return left.is_some(),
        }
    }
}

/// Positions that include all DDL that a running node has committed, and everything that has arrived from the other
/// nodes. Returns `None` without a majority, or if `needs_all` and a running node did not report its DDL.
async fn collect_positions(agent: &Agent, needs_all: bool) -> Option<VersionVector> {
    let state = agent.cluster.raft.state();
    let report = async |node: NodeId| {
        let limit = if agent.is_running(node) { 2 * ATTEMPT } else { ATTEMPT / 4 };
        let response = agent.cluster.peers.call_json(node, member::POSITIONS, &(), limit).await;
        response.ok().map(|positions: Positions| (node, positions))
    };
    let others: Vec<_> =
        state.present().map(|(node, _)| node).filter(|node| *node != agent.node).collect();
    let reports: BTreeMap<_, _> =
        join_all(others.iter().copied().map(report)).await.into_iter().flatten().collect();
    let is_counted = |node: &NodeId| *node == agent.node || reports.contains_key(node);
    if 2 * state.active_nodes().filter(is_counted).count() <= state.active_nodes().count() {
        need_majority(agent);
        return None;
    }
    let mut received = agent.replication.spooled();
    reports.values().for_each(|report| received.merge(&report.received));
    let position = |node: NodeId| match reports.get(&node).and_then(|report| report.own_ddl) {
        Some(lsn) => Some((node, lsn)),
        None if needs_all && state.active(node).is_some() && agent.is_running(node) => None,
        None => Some((node, received.get(node))),
    };
    others.iter().copied().map(position).collect()
}

/// Never returns.
async fn renew(agent: &Agent, epoch: Epoch) {
    let (mut until_ms, mut lapsed_ms) = (0, lease_clock_ms());
    loop {
        let voters = agent.cluster.raft.state().active_nodes().collect();
        let (mut lease, asked_ms) = (Lease::new(agent.node, voters, LEASE_MS), lease_clock_ms());
        let call = |node: NodeId| async move {
            let peers = &agent.cluster.peers;
            (node, peers.call_json::<()>(node, member::RENEW, &epoch, ATTEMPT).await)
        };
        let mut calls: FuturesUnordered<_> = agent.peers().into_iter().map(call).collect();
        while lease.until_ms(asked_ms) == 0
            && let Some((node, response)) = calls.next().await
        {
            if response.is_ok() {
                lease.granted(node, Grant { asked_ms, its_clock_ms: 0, answered_ms: asked_ms });
            }
        }
        drop(calls);
        until_ms = lease.until_ms(asked_ms).max(until_ms);
        lapsed_ms = lapsed_ms.max(until_ms);
        let is_valid = until_ms > lease_clock_ms();
        let progress = match is_valid {
            true => Progress::Held { epoch, until_ms },
            false => Progress::NeedsMajority { since_ms: lapsed_ms },
        };
        set_progress(agent, progress, BTreeSet::new());
        tick::rest(if is_valid { RENEWAL_INTERVAL } else { 4 * PAUSE }).await;
    }
}
