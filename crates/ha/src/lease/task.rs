//! The loop: while this node is the primary, it takes over and then renews its lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_cluster::gossip;
use synapsedb_cluster::gossip::Fault;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lease::{self, EXTENSION_MAX_MS, Grant, Lease};
use synapsedb_core::state::ClusterState;
use synapsedb_router::Permit;
use tokio::sync::watch;

use super::member::{Member, RENEW, Renewal, RenewalResponse};
use super::unlogged::UnloggedTables;
use super::{gaps, takeover, term};
use crate::failover;

/// The number of renewals per lease duration.
const RENEWALS: u32 = 8;
/// How long a node that the routers could not reach is excluded as a candidate. No router connects to it meanwhile.
const UNREACHED_FOR: Duration = Duration::from_secs(10);

/// The results of the primary's renewal requests.
struct RenewalState {
    lease: Lease,
    cannot_reach: BTreeSet<NodeId>,
}

/// Tracks the cluster state until `stop`.
pub(super) async fn run(
    member: Arc<Member>,
    gossip: gossip::Handle,
    failover: failover::Handle,
    mut unlogged: UnloggedTables,
    stop: Shutdown,
) -> Result<()> {
    let (mut states, mut taken) = (member.raft.watch(), None);
    loop {
        let state = states.borrow_and_update().clone();
        member.held_up.send_replace(None);
        let work = async {
            if state.primary != Some(member.me) {
                return follow(&member, &gossip, &mut unlogged).await;
            }
            if taken != Some(state.epoch) {
                let news = takeover::run(&member, state.epoch).await;
                gaps::admit(&member, &gossip).await;
                if let Some(news) = news {
                    tracing::info!("{news}");
                    failover.note(news);
                }
                unlogged.prepare(&member, state.epoch).await;
                for replication in member.replications() {
                    replication.expect_stragglers(state.epoch);
                }
                taken = Some(state.epoch);
                member.held_up.send_replace(None);
            }
            let replications = member.replications();
            tokio::join!(
                hold(&member, &state, &gossip),
                join_all(
                    replications.iter().map(synapsedb_replication::Handle::outlast_stragglers)
                ),
                term::maintain(&member, state.epoch),
            );
        };
        // `work` itself changes the terms, so a change of only the terms must not restart it.
        let changed =
            async { states.wait_for(|new| !new.equals_but_for_terms(&state)).await.is_ok() };
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            true = changed => {}
            () = work => {}
        }
    }
}

fn pause(member: &Member) -> Duration {
    Duration::from_millis(member.config.lease_ms) / RENEWALS
}

/// Runs while another node is the primary. Never returns.
async fn follow(member: &Member, gossip: &gossip::Handle, unlogged: &mut UnloggedTables) {
    let begun = Instant::now();
    loop {
        if member.raft.has_current_state()
            && member.raft.state().primary.is_some_and(|node| node != member.me)
        {
            unlogged.invalidate();
        }
        if member.has_older_peer() {
            member.router.permit().give_unlimited();
        }
        if begun.elapsed() > UNREACHED_FOR {
            gossip.report(Fault::Unreached, false);
        }
        tick::rest(pause(member)).await;
    }
}

/// Renews the lease with each member independently, so that an unresponsive member delays no other. Never returns.
async fn hold(member: &Member, state: &ClusterState, gossip: &gossip::Handle) {
    let lease = Lease::new(member.me, state.active_nodes().collect(), member.config.lease_ms);
    let answers = watch::Sender::new(RenewalState { lease, cannot_reach: BTreeSet::new() });
    let others: Vec<_> =
        state.present().map(|(node, _)| node).filter(|node| *node != member.me).collect();
    let renewing = join_all(others.into_iter().map(|node| renew(member, state, node, &answers)));
    let following = async {
        let mut answered = answers.subscribe();
        loop {
            {
                let RenewalState { lease, cannot_reach } = &*answered.borrow_and_update();
                let now_ms = Permit::now_ms();
                let until_ms = lease.until_ms(now_ms);
                // Both sides use only this node's lease clock and configuration.
                assert!(
                    until_ms <= now_ms.saturating_add(member.config.lease_ms + EXTENSION_MAX_MS),
                    "the primary's permit must not last longer than the lease duration"
                );
                member.permit(state.epoch, member.me, until_ms);
                gossip.report(
                    Fault::Unreached,
                    cannot_reach.len() > state.active_nodes().count() / 2,
                );
            }
            // Also wake up without a response: the policy for a lost majority may have changed.
            let _ = tokio::time::timeout(2 * pause(member), answered.changed()).await;
        }
    };
    tokio::join!(renewing, following);
}

async fn renew(
    member: &Member,
    state: &ClusterState,
    node: NodeId,
    answers: &watch::Sender<RenewalState>,
) {
    let epoch = state.epoch;
    let mut is_silent = false;
    loop {
        let (asked, asked_ms) = (Instant::now(), Permit::now_ms());
        // Promise nothing to an unresponsive member, because the next primary would have to wait for the promise.
        let (here_ms, until_ms) = match (is_silent, &answers.borrow().lease) {
            (true, _) => (0, 0),
            (false, lease) => (lease.until_ms(asked_ms), lease.until_at_ms(node, asked_ms)),
        };
        if !member.promise(epoch, node, here_ms) {
            return;
        }
        let extension_ms =
            lease::extension_ms(state, member.peers.network_delay().as_millis() as u64);
        // The member ignores an expiry time beyond this length, and the extension may just have shrunk.
        let length_ms =
            (member.config.lease_ms + extension_ms).max(here_ms.saturating_sub(asked_ms));
        let (renewal, limit) =
            (Renewal { epoch, length_ms, until_ms }, Duration::from_millis(length_ms));
        let answer = member.peers.call_json(node, RENEW, &renewal, limit).await;
        is_silent = answer.is_err();
        if let Ok(RenewalResponse { clock_ms, cannot_reach }) = answer {
            let answered_ms = Permit::now_ms();
            answers.send_modify(|answers| {
                let grant = Grant { asked_ms, its_clock_ms: clock_ms, answered_ms };
                answers.lease.granted_with_extension(node, grant, extension_ms);
                answers.cannot_reach.remove(&node);
                answers.cannot_reach.extend(cannot_reach.then_some(node));
            });
            // The member's clients are waiting for a permit that can be granted now.
            if until_ms <= clock_ms
                && answers.borrow().lease.until_ms(answered_ms) > answered_ms + length_ms / 2
            {
                continue;
            }
        }
        tick::rest(pause(member)).await;
        // Each request that reaches the member delays the next primary, even if its response is lost.
        while member.peers.is_silent_since(node, asked) {
            tick::rest(pause(member)).await;
        }
    }
}
