//! Strongly connected components, by Kosaraju's algorithm. It uses no recursion, because lock queues can be long.

use std::collections::{BTreeMap, BTreeSet};

/// The successors of each vertex.
pub(super) type Edges<T> = BTreeMap<T, Vec<T>>;

/// The strongly connected components that contain a cycle.
pub(super) fn cyclic<T: Copy + Ord>(edges: &Edges<T>) -> Vec<BTreeSet<T>> {
    let mut reversed = Edges::new();
    for (from, successors) in edges {
        for to in successors {
            reversed.entry(*to).or_default().push(*from);
        }
    }
    let (mut visited, mut assigned) = (BTreeSet::new(), BTreeSet::new());
    let order: Vec<T> =
        edges.keys().flat_map(|root| postorder(edges, *root, &mut visited)).collect();
    let mut components = Vec::new();
    for root in order.into_iter().rev() {
        let component = BTreeSet::from_iter(postorder(&reversed, root, &mut assigned));
        if successors(edges, root).iter().any(|to| component.contains(to)) {
            components.push(component);
        }
    }
    components
}

/// The unvisited vertices that are reachable from `root`, in the order in which a depth-first search leaves them.
pub(super) fn postorder<T: Copy + Ord>(
    edges: &Edges<T>,
    root: T,
    visited: &mut BTreeSet<T>,
) -> Vec<T> {
    let (mut order, mut path) = (Vec::new(), Vec::new());
    if visited.insert(root) {
        path.push((root, successors(edges, root).iter()));
    }
    while let Some((vertex, remaining)) = path.last_mut() {
        if let Some(&next) = remaining.find(|next| visited.insert(**next)) {
            path.push((next, successors(edges, next).iter()));
        } else {
            order.push(*vertex);
            path.pop();
        }
    }
    order
}

/// The successors of a vertex, which need not be a key of `edges`.
pub(super) fn successors<T: Ord>(edges: &Edges<T>, vertex: T) -> &[T] {
    edges.get(&vertex).map_or(&[], Vec::as_slice)
}
