//! Plans the transfers that spread the shards evenly.

use std::collections::BTreeSet;

use super::{COUNT, Transfer};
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
