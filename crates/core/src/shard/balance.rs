//! Plans the transfers that spread the shards evenly.

use std::collections::BTreeSet;

use super::placement::Assignment;
use super::{COUNT, ShardSet, Transfer};
use crate::ids::NodeId;
use crate::state::ClusterState;

/// The next transfer toward an even distribution over `nodes`; `None` once it is reached. No shard moves twice.
pub fn next_transfer(state: &ClusterState, nodes: &BTreeSet<NodeId>) -> Option<Transfer> {
    let count = usize::from(COUNT);
    let target = |node| match nodes.iter().position(|other| *other == node) {
        Some(place) => count / nodes.len() + usize::from(place < count % nodes.len()),
        None => 0,
    };
    let surplus = |node| state.shards_of(node).len().saturating_sub(target(node));
    let deficit = |node| target(node).saturating_sub(state.shards_of(node).len());
    let leaving = state.shards.owners().find(|node| !nodes.contains(node));
    let from = leaving.or_else(|| state.active_nodes().find(|node| surplus(*node) > 0))?;
    let to = nodes.iter().copied().max_by_key(|node| deficit(*node))?;
    let shards = state.shards_of(from).iter().take(surplus(from).min(deficit(to))).collect();
    Some(Transfer { shards, from, to })
}

/// Like [`next_transfer`], where each node can own only the shards that it stores. The primary gets those that no node
/// stores. Unless `must_balance`, only the shards of unsuitable owners move.
pub fn next_transfer_among(
    state: &ClusterState,
    replicas: &Assignment,
    must_balance: bool,
) -> Option<Transfer> {
    let primary = state.primary?;
    let owners: Vec<_> = state.shards.owners().chain([primary]).collect();
    let mut planned: Assignment = replicas
        .iter()
        .map(|(node, stored)| (*node, state.shards_of(*node).within(*stored)))
        .collect();
    for moves_placed in [false, must_balance] {
        for shard in ShardSet::ALL.iter() {
            let one = ShardSet::from_iter([shard]);
            let owner = planned
                .iter()
                .find(|(_, owned)| owned.contains(shard))
                .map(|(node, owned)| (*node, *owned));
            let candidates =
                replicas.iter().filter(|(_, stored)| stored.contains(shard)).map(|(node, _)| *node);
            let best = candidates.min_by_key(|node| planned[node].len()).unwrap_or(primary);
            let share = planned.get(&best).copied().unwrap_or_default();
            if owner.is_none_or(|(_, owned)| moves_placed && owned.len() > share.len() + 1) {
                planned.extend(owner.map(|(node, owned)| (node, owned.without(one))));
                planned.insert(best, share.with(one));
            }
        }
    }
    let mut transfers = owners.iter().flat_map(|from| {
        planned.iter().map(|(to, shards)| Transfer {
            shards: shards.within(state.shards_of(*from)),
            from: *from,
            to: *to,
        })
    });
    transfers.find(|transfer| transfer.from != transfer.to && !transfer.shards.is_empty()).or_else(
        || {
            let from = state.shards.owners().find(|node| !replicas.contains_key(node))?;
            Some(Transfer { shards: ShardSet::default(), from, to: primary })
        },
    )
}
