//! Takeover: before a new primary accepts writes, it waits for the previous primary's lease to expire and catches up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lease::TakeoverReports;
use synapsedb_core::version::VersionVector;
use synapsedb_router::Permit;
use tokio::time::{sleep, timeout};

use super::databases::DatabaseReports;
use super::member::{CLOSE, CloseResponse, Member, SPOOLED};
use super::term;

/// The timeout of each attempt. All members are then queried again, because the most advanced one may have failed.
const ATTEMPT: Duration = Duration::from_secs(1);
/// The delay between attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How often sessions that block the apply workers are terminated once `failover.catch_up_ms` has passed.
const BLOCKERS_ENDED_EVERY: Duration = Duration::from_millis(200);
/// How long a takeover may last before `ALLOW_CONNECTIONS false` is overridden.
const REOPEN_AFTER: Duration = Duration::from_secs(3);

const NO_WRITES_YET: &str = "this node is the primary but does not accept writes yet";
const GLOBAL_TRANSACTIONS_MISSING: &str =
    "it has not committed all decided global transactions (see `synapsedb txn ls`)";

/// Waits until this node may accept the writes of its epoch. Returns a history entry if there is anything to record.
pub(super) async fn run(member: &Member, epoch: Epoch) -> Option<String> {
    while let Err(reason) = member.replication.check_recovered() {
        member.held_up.send_replace(Some(format!("{NO_WRITES_YET}: {reason}")));
        sleep(5 * PAUSE).await;
    }
    let patience = Duration::from_millis(member.config.catch_up_ms);
    // A standby cancels conflicting queries in the same way.
    let end_blockers = async {
        sleep(patience).await;
        loop {
            member.replication.end_blockers_of("synapsedb apply %").await;
            sleep(BLOCKERS_ENDED_EVERY).await;
        }
    };
    let reopen_databases = async {
        loop {
            // The time that a starting agent waits for a majority does not count.
            let is_current = member.raft.has_current_state();
            sleep(REOPEN_AFTER).await;
            if is_current {
                member.databases.allow_connections().await;
            }
        }
    };
    let taken_over = async {
        let news = take_over(member, epoch, patience).await?;
        await_global_transactions(member).await;
        let take_over_globals = async {
            // The privileges and settings of a database can name a new role.
            member.replication.take_over_roles().await;
            member.databases.take_over_properties().await;
        };
        tokio::join!(take_over_sequences(member, epoch), take_over_globals);
        Some(news)
    };
    tokio::select! {
        news = taken_over => news,
        never = end_blockers => never,
        never = reopen_databases => never,
    }
}

/// Waits until the global transactions that Raft has decided to commit are committed here. They may lie beyond the end
/// of the previous term, and are never orphans, so `failover.catch_up_ms` does not limit the wait.
async fn await_global_transactions(member: &Member) {
    let mut caught_up = std::pin::pin!(async {
        for replication in member.replications() {
            replication.transactions_are_caught_up().await;
        }
    });
    if timeout(ATTEMPT, &mut caught_up).await.is_err() {
        member
            .held_up
            .send_replace(Some(format!("{NO_WRITES_YET}: {GLOBAL_TRANSACTIONS_MISSING}")));
        caught_up.await;
    }
}

async fn take_over_sequences(member: &Member, epoch: Epoch) {
    while let Err(error) = member.replication.take_over_sequences(epoch).await {
        member.held_up.send_replace(Some(format!(
            "{NO_WRITES_YET}: could not advance the sequences: {error:#}"
        )));
        sleep(5 * PAUSE).await;
    }
}

async fn take_over(member: &Member, epoch: Epoch, patience: Duration) -> Option<String> {
    let (begun, me) = (Instant::now(), member.me);
    // The positions received when the timeout expired. They are always applied before the first write.
    let mut received = None;
    while !member.has_older_peer() {
        let (mut lacking, may_begin) = match close(member, epoch).await {
            // This node was already the primary; only its agent has restarted.
            Some(closed) if closed.values().any(|closed| closed.last == Some((epoch, me))) => break,
            Some(closed) => match catch_up(member, epoch, &closed).await {
                Ok(()) => {
                    let ms = begun.elapsed().as_millis();
                    return Some(format!(
                        "node {me} has caught up and accepts writes after {ms} ms"
                    ));
                }
                Err(error) => (
                    format!("{error:#}"),
                    !member.replication.promises_quorum() && !term::is_wanted(member),
                ),
            },
            // Of two members, the other one may have acknowledged commits that this node lacks.
            None => (
                "no majority responds".to_owned(),
                !member.needs_majority() && !member.replication.promises_quorum(),
            ),
        };
        if begun.elapsed() >= patience && may_begin {
            let received = received.get_or_insert_with(|| member.replication.spooled()).clone();
            let applied = member
                .replication
                .wait_for_position(me, received, ATTEMPT)
                .await
                .map_err(anyhow::Error::from);
            match applied.and(check_no_orphans(member).await) {
                Err(error) => lacking = format!("{error:#}"),
                Ok(()) => {
                    return Some(format!(
                        "node {me} accepts writes although {lacking} (failover.catch_up_ms)"
                    ));
                }
            }
        }
        if begun.elapsed() >= patience.min(ATTEMPT) {
            member.held_up.send_replace(Some(format!("{NO_WRITES_YET}: {lacking}")));
        }
        sleep(PAUSE).await;
    }
    None
}

/// Closes the earlier epochs and waits until their writes are no longer forwarded; `None` if no majority responds.
async fn close(member: &Member, epoch: Epoch) -> Option<BTreeMap<NodeId, CloseResponse>> {
    let ask = |node: NodeId| async move {
        loop {
            let answer = match node == member.me {
                true => member.close(epoch).await.map_err(anyhow::Error::from),
                false => member.peers.call_json(node, CLOSE, &epoch, ATTEMPT).await,
            };
            match answer {
                Ok(closed) => return (node, closed),
                Err(_) => sleep(PAUSE).await,
            }
        }
    };
    let state = member.raft.state();
    // A joining or leaving member has a router but no vote.
    let voters: Vec<_> = state.active_nodes().collect();
    let mut asked: FuturesUnordered<_> = state.present().map(|(node, _)| node).map(ask).collect();
    let (mut closings, mut answers) = (TakeoverReports::default(), BTreeMap::new());
    loop {
        let free_at_ms = closings.free_at_ms(&voters);
        let left =
            free_at_ms.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(Permit::now_ms())));
        tokio::select! {
            Some((node, closed)) = asked.next() => {
                closings.closed(node, &closed.left_ms, Permit::now_ms());
                answers.insert(node, closed);
            }
            () = sleep(left.unwrap_or(ATTEMPT)) => {
                let closed = voters.iter().filter(|node| answers.contains_key(*node)).count();
                assert!(
                    left.is_none() || closed > voters.len() / 2,
                    "the previous lease must not count as ended before a majority has closed its epoch"
                );
                return left.map(|_| answers);
            }
        }
    }
}

/// Records the end of the previous term, and waits until this node has applied everything that the responding members
/// have from the previous primary. The error describes what is missing.
async fn catch_up(
    member: &Member,
    epoch: Epoch,
    closed: &BTreeMap<NodeId, CloseResponse>,
) -> Result<()> {
    let state = member.raft.state();
    let last: Vec<_> = closed.values().map(|closed| closed.last.map(|(_, node)| node)).collect();
    // An agent that has restarted since does not know which node was the primary.
    let may_have_been = |node: &NodeId| last.contains(&Some(*node)) || last.contains(&None);
    let mut origins: Vec<_> = state.present().map(|(node, _)| node).filter(may_have_been).collect();
    origins.extend(state.open_terms().map(|term| term.node));
    origins.sort();
    origins.dedup();
    origins.retain(|node| *node != member.me);
    let ask = async |node: &NodeId| match *node == member.me {
        true => Ok((*node, member.spooled(&origins).await)),
        false => Ok((*node, member.peers.call_json(*node, SPOOLED, &origins, ATTEMPT).await?)),
    };
    let answers: Result<BTreeMap<NodeId, VersionVector>> =
        join_all(closed.keys().map(ask)).await.into_iter().collect();
    let answers = answers?;
    let databases =
        DatabaseReports::collect(member, closed.keys().copied().collect(), &origins, ATTEMPT)
            .await?;
    let mut target = VersionVector::new();
    answers.values().for_each(|spooled| target.merge(spooled));
    if !term::has_begun(&state, epoch) && may_hold_stranded_transactions(member).await? {
        // Once the term has begun, a stranded transaction commits within it, so its conflicts must be detected first.
        let mut early = target.clone();
        for term in state.terms.open().filter(|_| state.active_nodes().count() > 3) {
            // With more than three nodes, the end of that stream cannot be applied before its term has ended.
            drop(member.replication.wait_for_position(member.me, target.clone(), ATTEMPT).await);
            early.remove(term.node);
        }
        member.replication.wait_for_position(member.me, early, ATTEMPT).await?;
        let caught_up = timeout(ATTEMPT, member.replication.transactions_are_caught_up()).await;
        caught_up.map_err(|_| anyhow!(GLOBAL_TRANSACTIONS_MISSING))?;
    }
    check_no_orphans(member).await?;
    if !term::is_wanted(member) {
        term::abandon(member).await?;
    } else if !term::has_begun(&state, epoch) {
        term::begin(member, epoch, &answers, &databases).await?;
        // A late transaction of this node's earlier term may have been stamped meanwhile.
        check_no_orphans(member).await?;
    }
    member.databases.wait_for(member.me, &databases.target(member, &origins), ATTEMPT).await?;
    let state = member.raft.state();
    for term in state.terms.ended().filter(|term| member.replication.follows(term)) {
        // Nothing after the term's end affects the endpoint, and the former primary may keep accepting direct writes.
        if term::has_begun(&state, epoch) {
            target.remove(term.node);
        }
        target.advance(term.node, term.end.unwrap_or_default());
    }
    member
        .replication
        .wait_for_position(member.me, target, ATTEMPT)
        .await
        .map_err(anyhow::Error::from)
}

/// Whether a user's transaction may still be prepared here from an earlier term of this node.
async fn may_hold_stranded_transactions(member: &Member) -> Result<bool> {
    let has_ended_term = member.raft.state().terms.ended().any(|term| term.node == member.me);
    Ok(has_ended_term && timeout(ATTEMPT, member.replication.count_prepared_by_users()).await?? > 0)
}

async fn check_no_orphans(member: &Member) -> Result<()> {
    member.databases.check_no_orphans(ATTEMPT).await?;
    member.replication.check_no_orphans(ATTEMPT).await.map_err(|error| anyhow!("{error:#}"))
}
