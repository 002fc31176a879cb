//! Prepares the sequences of a new primary before it accepts writes.
//!
//! Every reachable member checks its sequences and returns its reservations, so that no `setval()` goes unnoticed. The
//! former primary also hands over its short sequences, and the positions of those that are not divided. If it
//! does not respond, the new primary skips all values that it can have generated since its last recorded check.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::gossip::MemberView;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::sequence::Run;
use synapsedb_replica::this_node::ThisNode;

use super::allocator::{Allocator, ClusterView, Extent};
use super::server::{CheckRecord, Mark, MarkKey, Name, Scan, Sequence, Server};
use super::used_values;

pub(super) const SERVICE: &str = "sequences.handover";
/// How long a healthy member may take to respond.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A member that has sent or received no heartbeat for this long is not waited for.
const HEARTBEAT_AGE_MS_MAX: u64 = 500;
/// The heartbeat age limit after the request is sent. It is higher so that a busy member is not considered failed.
const PENDING_HEARTBEAT_AGE_MS_MAX: u64 = 3000;
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long writes wait for the new primary to announce its runs.
const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(50);

/// Where the new primary continues a sequence.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Transfer {
    Run(Run),
    Undivided { value: i64, is_called: bool },
}

/// A member's response to the new primary.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Response {
    marks: Vec<(MarkKey, Mark)>,
    transfers: Vec<(Name, Transfer)>,
}

/// Responds to the primary of `epoch`.
pub(super) async fn respond(allocator: &mut Allocator, epoch: Epoch) -> Result<Response> {
    let (server, mut response) = (allocator.server().await?, Response::default());
    let sequences = server.scan(None).await?.sequences;
    allocator.check(&sequences, None, Extent::All).await?;
    // An additional database may have been suspended since this node was the primary.
    let state = allocator.node.raft.state();
    let recorded = state
        .databases
        .existing
        .get(&allocator.node.database())
        .and_then(|database| database.sequence_primary);
    if allocator.primary_in.take_if(|last| last.0 + 1 == epoch.0).is_some()
        || recorded == Some(allocator.node.identity.node)
    {
        let view = allocator.view(None).await?;
        let is_handed_over = |sequence: &&Sequence| {
            view.allocation(sequence).is_none_or(|allocation| allocation.is_handed_over())
        };
        let selected: Vec<_> =
            sequences.iter().filter(is_handed_over).map(|sequence| sequence.oid).collect();
        for sequence in server.scan(Some(&selected)).await?.sequences {
            let transfer = hand_over(&server, &view, &sequence).await?;
            response.transfers.extend(transfer.map(|transfer| (sequence.name, transfer)));
        }
        // Writes are paused, and this node may be handing over because its disk is slow.
        if !selected.is_empty() {
            server.flush().await?;
        }
    }
    let me = allocator.node.identity.node;
    response.marks.extend(server.marks(None).await?);
    response.marks.retain(|(key, mark)| key.reservation(*mark).is_some_and(|own| own.node == me));
    Ok(response)
}

async fn hand_over(
    server: &Server,
    view: &ClusterView,
    sequence: &Sequence,
) -> Result<Option<Transfer>> {
    if view.allocation(sequence).is_none() {
        return Ok(Some(Transfer::Undivided {
            value: sequence.value,
            is_called: sequence.is_called,
        }));
    }
    let mut transfer = None;
    if let Some(sequence) = server.lock(sequence).await?
        && let Some(allocation) = view.allocation(&sequence)
        && let Some((run, plan)) = allocation.hand_over()
        && server.execute(&sequence, &allocation, &plan).await?
    {
        transfer = Some(Transfer::Run(run));
    }
    server.unlock().await?;
    Ok(transfer)
}

/// Makes this node's sequences continue after those of the earlier primaries.
pub(super) async fn take_over(allocator: &mut Allocator, epoch: Epoch) -> Result<()> {
    let (node, server) = (allocator.node.clone(), allocator.server().await?);
    let members: Vec<_> = node.other_members().into_keys().collect();
    let requests = join_all(members.iter().map(|member| request(&node, *member, epoch)));
    let (responses, scan) = tokio::join!(requests, server.scan(None));
    let (Scan { sequences, locked }, replicated) = (scan?, server.marks(None).await?);
    let mut transfers = BTreeMap::new();
    allocator.received.clear();
    let silent = members.iter().zip(&responses).filter(|(_, response)| response.is_none());
    let silent: Vec<_> = silent.map(|(member, _)| *member).collect();
    let records = replicated.iter().filter_map(CheckRecord::of);
    let last = records.filter(|record| record.epoch <= epoch).max_by_key(|record| record.epoch);
    let has_failed =
        |it: NodeId| it != node.identity.node && (silent.contains(&it) || !members.contains(&it));
    allocator.unchecked_bytes = last
        .filter(|last| has_failed(last.node))
        .and_then(|last| node.applied.visible().get(last.node).0.checked_sub(last.wal.0));
    let failed = silent.first().copied();
    for response in responses.into_iter().flatten() {
        transfers.extend(response.transfers);
        for (key, mark) in response.marks {
            let overridden = replicated.get(&key).copied();
            allocator
                .received
                .extend((overridden != Some(mark)).then_some((key, (mark, overridden))));
        }
    }
    let primary = Some(node.identity.node);
    let (view, mut remaining) = (allocator.view(primary).await?, Vec::new());
    for sequence in sequences {
        match transfers.remove(&sequence.name) {
            Some(transfer) if accept(&server, &view, &sequence, transfer).await? => {}
            None if view.allocation(&sequence).is_none() => {
                if server.continue_undivided(&sequence).await? && failed.is_some() {
                    allocator.overruns.record_unknown_position(&sequence);
                }
            }
            _ => remaining.push(sequence),
        }
    }
    if let Some(failed) = failed {
        used_values::reserve(allocator, &view, &remaining, failed, &replicated).await?;
    }
    allocator.unmoved = remaining.iter().map(|sequence| sequence.oid).chain(locked).collect();
    let (wal, extent) =
        (server.wal_position().await?, Extent::Until(Instant::now() + ANNOUNCEMENT_TIME));
    let mut unfinished = allocator.check(&remaining, primary, extent).await?.changed;
    unfinished.retain(|oid| allocator.unmoved.contains(oid));
    if !unfinished.is_empty() {
        allocator.check(&server.scan(Some(&unfinished)).await?.sequences, primary, extent).await?;
    }
    allocator.record_check(epoch, wal).await
}

/// Returns whether the sequence now continues where the former primary stopped.
async fn accept(
    server: &Server,
    view: &ClusterView,
    sequence: &Sequence,
    transfer: Transfer,
) -> Result<bool> {
    let run = match transfer {
        Transfer::Undivided { value, is_called } => {
            return server.set(sequence, value, is_called).await.map(|()| true);
        }
        // A setval() within a node's own run looks like nextval(). Only the imported rows reveal it.
        Transfer::Run(run) if server.is_in_use(sequence, run).await? => return Ok(false),
        Transfer::Run(run) => run,
    };
    let mut is_accepted = false;
    if let Some(sequence) = server.lock(sequence).await?
        && let Some(allocation) = view.allocation(&sequence)
        && let Some(plan) = allocation.take_over(run)
    {
        is_accepted = server.execute(&sequence, &allocation, &plan).await?;
    }
    server.unlock().await?;
    Ok(is_accepted)
}

/// Requests a member's response. Returns `None` if the member is down or runs an earlier release, in which case its
/// replicated reservations apply.
async fn request(node: &ThisNode, member: NodeId, epoch: Epoch) -> Option<Response> {
    let is_healthy = |age_ms_max: u64| {
        let view = node.gossip.view();
        view.members
            .get(&member)
            .is_some_and(|seen| can_respond(seen, view.age_limit_ms(age_ms_max)))
    };
    let failure = async {
        let mut age_ms_max = HEARTBEAT_AGE_MS_MAX;
        while is_healthy(age_ms_max) {
            age_ms_max = PENDING_HEARTBEAT_AGE_MS_MAX;
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        }
    };
    let response = tokio::select! {
        biased;
        () = failure => Err(anyhow!("the node is not healthy")),
        response = node.peers.call_json(member, SERVICE, &epoch, TIMEOUT) => response,
    };
    response
        .inspect_err(|error| {
            tracing::info!(
                "continuing the sequences without their positions on node {member}: {error:#}"
            );
        })
        .ok()
}

/// Whether a member is healthy, and has both sent and received heartbeats recently. A member that can send but not
/// receive would never get the request.
fn can_respond(member: &MemberView, age_ms_max: u64) -> bool {
    let Some(silent_ms) = member.heartbeat_age_ms else { return false };
    let received_ms =
        member.hears.keys().filter_map(|&node| member.reported_age_ms(node)).min().unwrap_or(0);
    silent_ms.max(received_ms) <= age_ms_max
        && member.facts.as_ref().is_some_and(|facts| facts.server_is_up() && facts.fault.is_none())
}

#[cfg(test)]
mod tests {
    use synapsedb_cluster::gossip::{Facts, MemberState};
    use synapsedb_core::ids::Incarnation;

    use super::*;

    #[test]
    fn a_member_is_awaited_only_while_it_sends_and_receives_heartbeats() {
        for (silent_ms, received_ms, expected) in [
            (50, &[100, 100][..], true),
            (50, &[], true),
            (50, &[100, 9_000], true),
            (450, &[550, 550], true),
            (50, &[900, 900], false),
            (900, &[950, 950], false),
        ] {
            let member = MemberView {
                state: MemberState::Alive,
                incarnation: Incarnation::FIRST,
                heartbeat_age_ms: Some(silent_ms),
                facts: Some(Facts { postgres_ready: true, ..Facts::default() }),
                hears: (1..=2).filter_map(NodeId::new).zip(received_ms.iter().copied()).collect(),
                since_ms: 0,
            };
            assert_eq!(can_respond(&member, HEARTBEAT_AGE_MS_MAX), expected, "{member:?}");
        }
    }
}
