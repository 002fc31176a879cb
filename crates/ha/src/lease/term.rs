//! Records the primary's term in Raft, together with the end of the term before it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use synapsedb_cluster::runtime::tick;
use synapsedb_core::database::DatabasePositions;
use synapsedb_core::ids::{Epoch, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, Command, Level, Outcome};
use synapsedb_core::term::may_end_at;
use synapsedb_core::version::VersionVector;
use tokio::time::timeout;

use super::databases::DatabaseReports;
use super::member::Member;

/// How long one step may take before the takeover collects the positions again.
const STEP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the new primary waits for the rest of the stream; the member that had it may have failed since.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often the primary checks that the open term matches the configuration.
const INTERVAL: Duration = Duration::from_millis(200);

/// Whether failover is atomic: writes need a majority, and every agent knows terms.
pub(super) fn is_wanted(member: &Member) -> bool {
    member.needs_majority()
        && (member.raft.state().level >= Level::TERMS || may_raise(member, Level::TERMS))
}

/// Whether the protocol level may be raised to `level`. The level is not raised while a node is drained, because a
/// rolling update may still return that node to the previous version.
fn may_raise(member: &Member, level: Level) -> bool {
    let state = member.raft.state();
    let supports = |node| node == member.me || member.peers.level_of(node) >= Some(level);
    state.maintenance.is_empty() && state.present().all(|(node, _)| supports(node))
}

/// Whether this node's term is recorded for `epoch`.
pub(super) fn has_begun(state: &ClusterState, epoch: Epoch) -> bool {
    state.terms.open().any(|term| term.epoch == epoch)
}

/// Ends the previous primary's term at the highest of the `received` positions, which a majority reported after the
/// previous lease had ended, and begins this node's term. The terms of the remaining shard owners are
/// confirmed up to such a position. Returns why that is not possible yet.
pub(super) async fn begin(
    member: &Member,
    epoch: Epoch,
    received: &BTreeMap<NodeId, VersionVector>,
    databases: &DatabaseReports,
) -> Result<()> {
    let state = member.raft.state();
    let mut ends = BTreeMap::new();
    for term in state.open_terms().filter(|term| term.node != member.me) {
        if ends.contains_key(&term.node) {
            continue;
        }
        if !member.replication.follows(term) {
            if state
                .present()
                .any(|(node, known)| (node, known.incarnation) == (term.node, term.incarnation))
            {
                bail!("the spool of node {} is not open yet", term.node);
            }
            continue;
        }
        let mut positions: BTreeMap<_, _> =
            received.iter().map(|(node, spooled)| (*node, spooled.get(term.node))).collect();
        let end = positions.values().copied().max().unwrap_or_default();
        // Opening a stream and receiving from it takes four round trips.
        let limit = RECEIVE_TIMEOUT + 4 * member.peers.network_delay();
        let own = member.replication.receive(term, end, limit).await;
        positions.insert(member.me, own);
        let voters: Vec<_> = state.active_nodes().collect();
        if own < end || !may_end_at(end, term.node, &voters, &positions) {
            bail!("a majority has not yet received node {} up to {end}", term.node);
        }
        ends.insert(term.node, end);
    }
    let databases = databases.ends(member, ends.keys().copied().collect())?;
    record(member, epoch, ends, databases).await
}

/// Keeps a term open exactly while one is wanted: the cluster can be updated, grow or shrink. Never returns.
pub(super) async fn maintain(member: &Member, epoch: Epoch) {
    loop {
        let done = match is_wanted(member) {
            true if has_begun(&member.raft.state(), epoch) => raise_level(member).await,
            true => record(member, epoch, BTreeMap::new(), BTreeMap::new()).await,
            false => abandon(member).await,
        };
        if let Err(error) = done {
            tracing::debug!("could not update the primary's term: {error:#}");
        }
        tick::rest(INTERVAL).await;
    }
}

/// Raises the protocol level before it is needed, because it cannot rise while a member is down.
async fn raise_level(member: &Member) -> Result<()> {
    for level in [Level::CONTAINMENT, Level::GAPS] {
        if member.raft.state().level < level && may_raise(member, level) {
            return propose(member, Command::RaiseLevel { level }).await;
        }
    }
    Ok(())
}

/// Prunes the open terms. Their transactions are then applied under the rules for direct writes.
pub(super) async fn abandon(member: &Member) -> Result<()> {
    let state = member.raft.state();
    // Without terms there can be only one writer.
    if let Some(owner) = state.all_owners().pop_first() {
        let change = synapsedb_core::shard::Change::Evict(owner);
        return propose(member, Command::Shards { expected: state.shards.version, change }).await;
    }
    for term in state.terms.open() {
        propose(member, Command::PruneTerm { id: term.id, end: None }).await?;
    }
    Ok(())
}

async fn record(
    member: &Member,
    epoch: Epoch,
    ends: BTreeMap<NodeId, Lsn>,
    databases: DatabasePositions,
) -> Result<()> {
    propose(member, Command::BeginTerm { node: member.me, epoch, ends, databases }).await?;
    // The publisher stamps transactions according to the local state.
    let mut states = member.raft.watch();
    let applied = async { states.wait_for(|state| has_begun(state, epoch)).await.is_ok() };
    match timeout(STEP_TIMEOUT + member.raft.commit_delay(), applied).await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => {
            Err(anyhow!("the new primary term has not been applied on this node yet"))
        }
    }
}

async fn propose(member: &Member, command: Command) -> Result<()> {
    match timeout(STEP_TIMEOUT + member.raft.commit_delay(), member.raft.propose(command)).await {
        Ok(Ok(Outcome::Applied | Outcome::Unchanged)) => Ok(()),
        Ok(Ok(Outcome::Refused(refusal))) => Err(refusal.into()),
        Ok(Err(error)) => Err(anyhow!("could not record the primary term: {error}")),
        Err(_) => Err(anyhow!("could not record the primary term in time")),
    }
}
