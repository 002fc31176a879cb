//! On the Raft leader, collects the members' progress and proposes to prune the decisions that are no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use synapsedb_cluster::gossip::{Facts, MemberView, View};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{self, Command, Gid, Pruning, Status, Sweep};
use synapsedb_core::version::VersionVector;
use synapsedb_replica::this_node::clock;

use crate::member::{Member, Progress, REPORT_TIMEOUT};

const INTERVAL: Duration = Duration::from_secs(1);
/// A decision is retained for at least this long. It exceeds the vote timeout plus the allowed clock skew.
const RETENTION_US: i64 = 15_000_000;
/// How many transactions one call queries.
const BATCH: usize = 2_048;
/// How many batches one round examines. The next round continues after them.
const BATCHES_MAX: usize = 4;
/// A member counts as down if its last heartbeat is older than this.
const HEARTBEAT_AGE_MS_MAX: u64 = 5_000;

struct Pruner<'a> {
    member: &'a Member,
    /// The last transaction of the previous batch.
    cursor: Option<Gid>,
    /// For commits with substitutes that every member has committed, positions at or after all their copies.
    stream_ends: BTreeMap<Gid, VersionVector>,
    /// The members for which `stream_ends` was determined.
    members: BTreeMap<NodeId, Incarnation>,
}

/// Prunes until the future is dropped.
pub(crate) async fn run(member: &Member) {
    let mut decisions = member.cluster.raft.decisions();
    let mut pruner =
        Pruner { member, cursor: None, stream_ends: BTreeMap::new(), members: BTreeMap::new() };
    loop {
        // An error means that Raft has stopped, and with it the agent.
        let _ = decisions.wait_for(|log| log.retained() > 0).await;
        tick::rest(INTERVAL).await;
        pruner.stream_ends.retain(|gid, _| decisions.borrow().decision(gid).is_some());
        if !member.cluster.raft.is_leader() {
            continue;
        }
        for _ in 0..BATCHES_MAX {
            if let Err(error) = pruner.prune_batch().await {
                tracing::debug!("could not prune decisions: {error:#}");
                break;
            }
            if pruner.cursor.is_none() {
                break;
            }
        }
    }
}

impl Pruner<'_> {
    async fn prune_batch(&mut self) -> Result<()> {
        let raft = &self.member.cluster.raft;
        let (decisions, horizon) = (raft.decisions(), clock::now().plus_us(-RETENTION_US));
        // The main database also prunes the decisions of dropped databases, which no member needs.
        let state = raft.state();
        let is_dropped = |gid: &Gid| state.databases.dropped.contains(&DatabaseId::of_gid(gid));
        let gids: Vec<Gid> = {
            let log = decisions.borrow();
            let old =
                log.decided_after(self.cursor.as_ref()).take_while(|gid| gid.time() < horizon);
            old.filter(|gid| DatabaseId::of_gid(gid) == raft.database() || is_dropped(gid))
                .take(BATCH)
                .cloned()
                .collect()
        };
        self.cursor = gids.get(BATCH - 1).cloned();
        if gids.is_empty() {
            return Ok(());
        }
        let view = self.member.cluster.gossip.view();
        let (sweep, progress) = self.survey(&gids, horizon, &view).await?;
        let mut unmeasured = Vec::new();
        for (index, gid) in gids.into_iter().enumerate() {
            let has_committed =
                |node| is_dropped(&gid) || progress.get(&node).is_some_and(|p| p.committed[index]);
            let pruning = sweep.decide(&gid, decisions.borrow().status(&gid), has_committed);
            let command: Command = match (pruning, self.stream_ends.get(&gid)) {
                (Pruning::Now(command), _) => command,
                (Pruning::AfterCopies(command), Some(ends))
                    if sweep.have_all_passed(ends, |node| self.applied(&view, node)) =>
                {
                    command
                }
                (Pruning::AfterCopies(_), None) => {
                    unmeasured.push(gid);
                    continue;
                }
                (Pruning::AfterCopies(_) | Pruning::Keep, _) => continue,
            };
            raft.propose_decision(command.into());
        }
        self.measure_streams(unmeasured).await
    }

    /// Queries the members that are up about `gids`. Fails unless all of them respond.
    async fn survey(
        &mut self,
        gids: &[Gid],
        horizon: Timestamp,
        view: &View,
    ) -> Result<(Sweep, BTreeMap<NodeId, Progress>)> {
        let (member, state) = (self.member, self.member.cluster.raft.state());
        let members = state.present().map(|(node, member)| (node, member.incarnation)).collect();
        if self.members != members {
            self.members = members;
            self.stream_ends.clear();
        }
        let members: BTreeSet<NodeId> = self.members.keys().copied().collect();
        let up: Vec<NodeId> = members
            .iter()
            .copied()
            .filter(|node| view.members.get(node).is_some_and(is_up))
            .collect();
        let calls: Vec<_> = up.iter().map(|node| member.progress(*node, gids)).collect();
        let reports = try_join_all(calls).await?;
        let mut oldest_undecided = BTreeMap::new();
        for (&origin, &time) in reports.iter().flat_map(|report| &report.oldest_undecided) {
            let oldest = oldest_undecided.entry(origin).or_insert(time);
            *oldest = time.min(*oldest);
        }
        let voters = two_phase::voters(&state).into_keys().collect();
        let sweep =
            Sweep { horizon, oldest_undecided, members, voters, up: up.iter().copied().collect() };
        Ok((sweep, up.into_iter().zip(reports).collect()))
    }

    /// Records where the streams of the transactions' publishers end. Every member has committed the transactions, so
    /// all copies lie before those positions.
    async fn measure_streams(&mut self, gids: Vec<Gid>) -> Result<()> {
        if gids.is_empty() {
            return Ok(());
        }
        let (member, mut ends) = (self.member, VersionVector::new());
        for &node in self.members.keys() {
            let position = member.replication.position_of(node, REPORT_TIMEOUT).await;
            let position = position.with_context(|| format!("node {node}"))?;
            ends.advance(node, position.published);
            // A removed publisher's stream ends at the last transaction that a member can forward.
            ends.merge(&position.received);
        }
        let decisions = member.cluster.raft.decisions();
        for gid in gids {
            let log = decisions.borrow();
            let Status::Committed(commit) = log.status(&gid) else { continue };
            let of_publishers =
                ends.iter().filter(|(node, _)| commit.is_publisher(&gid, *node)).collect();
            self.stream_ends.insert(gid, of_publishers);
        }
        Ok(())
    }

    /// The positions that the current incarnation of a member has durably applied.
    fn applied<'v>(&self, view: &'v View, node: NodeId) -> Option<&'v VersionVector> {
        let seen = view.members.get(&node)?;
        let facts =
            seen.facts.as_ref().filter(|_| self.members.get(&node) == Some(&seen.incarnation));
        facts.map(|facts| &facts.applied)
    }
}

fn is_up(seen: &MemberView) -> bool {
    let is_recent = seen.heartbeat_age_ms.is_some_and(|age| age <= HEARTBEAT_AGE_MS_MAX);
    is_recent && seen.facts.as_ref().is_some_and(Facts::server_is_up)
}
