//! Deletes the transactions that the spools no longer need, and enforces their size limit.

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::spool_limit::{self, Facts, Member};
use synapsedb_core::state::MemberStatus;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::ThisNode;

/// Trims the transactions that every member has applied and that are `stable`, and those beyond the size limit that
/// [`spool_limit::deletable`] permits.
pub(crate) fn trim(recent: &RecentWrites, stable: &VersionVector) -> Result<()> {
    for (origin, (_, spool)) in recent.spools.all() {
        let facts = facts(&recent.node, origin, spool.first_available());
        // Writes that may still conflict with a concurrent write are read again at the next start.
        let unneeded = facts.applied_by_all().min(stable.get(origin));
        let is_alone = origin == recent.node.identity.node && facts.others.is_empty();
        if unneeded > Lsn::ZERO && !is_alone {
            spool.trim(unneeded)?;
        }
        if let Some(gone) = spool.enforce_limit(spool_limit::deletable(&facts))?
            && gone > facts.applied_by_all()
        {
            tracing::error!(%origin, through = %gone, "the spool exceeded its size limit \
                (replication.spool.bytes_max): its oldest transactions were deleted. A member that has not applied \
                them must be re-seeded");
        }
    }
    Ok(())
}

/// The progress of all members in the transactions of `origin`.
fn facts(node: &ThisNode, origin: NodeId, trimmed: Lsn) -> Facts {
    let (state, view, local) = (node.raft.state(), node.gossip.view(), node.identity.node);
    let member = |id: NodeId| {
        let (recorded, seen) = (state.members.get(&id), view.members.get(&id));
        // The applied positions of an earlier incarnation do not hold for the copy that replaces it.
        let current =
            seen.filter(|seen| recorded.is_none_or(|it| it.incarnation == seen.incarnation));
        let (applied, received) = match current.and_then(|seen| seen.facts.as_ref()) {
            _ if id == origin => (Lsn(u64::MAX), Lsn::ZERO),
            _ if id == local => (node.applied.durable().get(origin), Lsn::ZERO),
            Some(facts) => (facts.applied.get(origin), facts.received.get(origin)),
            None => (Lsn::ZERO, Lsn::ZERO),
        };
        let down = seen.filter(|_| id != local && !view.may_be_running(id));
        Member {
            applied,
            needs_after: applied.max(received),
            down_ms: down.map_or(0, |seen| seen.since_ms),
            is_joining: recorded.is_none_or(|it| it.status == MemberStatus::Joining),
        }
    };
    Facts {
        local: member(local),
        others: node.peers.others().into_iter().map(member).collect(),
        trimmed,
        is_short_of_space: node.space.told().is_some(),
    }
}
