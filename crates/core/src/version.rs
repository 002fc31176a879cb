//! Version vectors and row versions: what a node or a transaction has seen of every origin.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;

/// Per origin, the commit LSN up to which (and including which) its transactions have been seen. An origin that is
/// absent has been seen up to [`Lsn::ZERO`]. (Mattern 1989; Parker et al. 1983, with LSNs as the counters.)
///
/// A vector can also [include](Self::include) single later transactions, which only [`Self::includes`] takes into
/// account. They are local knowledge, and are neither serialized nor merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VersionVector(BTreeMap<NodeId, Lsn>, #[serde(skip)] Vec<(NodeId, Lsn)>);

/// The causal order of two version vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Causality {
    /// Both vectors have seen the same transactions.
    Equal,
    /// The left has seen less than the right.
    Before,
    /// The left has seen more than the right.
    After,
    /// Each has seen something that the other has not.
    Concurrent,
}

impl VersionVector {
    /// An empty vector.
    pub fn new() -> Self {
        Self::default()
    }

    /// The position up to which `origin` was seen.
    pub fn get(&self, origin: NodeId) -> Lsn {
        self.0.get(&origin).copied().unwrap_or(Lsn::ZERO)
    }

    /// Whether the transaction of `origin` with this commit LSN was seen.
    pub fn includes(&self, origin: NodeId, lsn: Lsn) -> bool {
        lsn <= self.get(origin) || self.1.contains(&(origin, lsn))
    }

    /// Records that one transaction was seen without its predecessors, as a copy in another stream.
    pub fn include(&mut self, origin: NodeId, lsn: Lsn) {
        if !self.includes(origin, lsn) {
            self.1.push((origin, lsn));
        }
    }

    /// The transactions that were added with [`Self::include`].
    pub fn included(&self) -> &[(NodeId, Lsn)] {
        &self.1
    }

    /// Advances the position of `origin` to `lsn`; never lowers it. Returns whether the position changed.
    pub fn advance(&mut self, origin: NodeId, lsn: Lsn) -> bool {
        if lsn <= self.get(origin) {
            return false;
        }
        self.0.insert(origin, lsn);
        true
    }

    /// Removes the entry of `origin`.
    pub fn remove(&mut self, origin: NodeId) {
        self.0.remove(&origin);
    }

    /// The least vector that covers both (the join of the lattice).
    pub fn merge(&mut self, other: &Self) {
        for (&origin, &lsn) in &other.0 {
            self.advance(origin, lsn);
        }
    }

    /// Whether everything that `other` has seen has been seen here too.
    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(&origin, &lsn)| self.get(origin) >= lsn)
    }

    /// The causal order of this vector relative to `other`.
    pub fn compare(&self, other: &Self) -> Causality {
        match (self.covers(other), other.covers(self)) {
            (true, true) => Causality::Equal,
            (true, false) => Causality::After,
            (false, true) => Causality::Before,
            (false, false) => Causality::Concurrent,
        }
    }

    /// The entries in the order of the nodes.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Lsn)> + '_ {
        self.0.iter().map(|(&origin, &lsn)| (origin, lsn))
    }

    /// The number of origins with an entry.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the vector has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<(NodeId, Lsn)> for VersionVector {
    fn from_iter<I: IntoIterator<Item = (NodeId, Lsn)>>(entries: I) -> Self {
        let mut vector = Self::new();
        for (origin, lsn) in entries {
            vector.advance(origin, lsn);
        }
        vector
    }
}

impl fmt::Display for VersionVector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (origin, lsn)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{origin}: {lsn}")?;
        }
        f.write_str("}")
    }
}

/// The version of a row: its last writer and commit time. The derived order (commit time, then origin, then LSN) is
/// total and the same on every node, because it depends on the *writer* and never on the applying node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RowVersion {
    /// When the writing transaction committed at its origin.
    pub commit_time: Timestamp,
    /// The node on which it committed.
    pub origin: NodeId,
    /// The transaction's commit LSN on that node.
    pub lsn: Lsn,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn vectors() -> impl Strategy<Value = VersionVector> {
        proptest::collection::btree_map(1u16..=3, 0u64..4, 0..=3).prop_map(|entries| {
            let entry = |(number, lsn)| (NodeId::new(number).unwrap(), Lsn(lsn));
            entries.into_iter().map(entry).collect()
        })
    }

    fn merged(a: &VersionVector, b: &VersionVector) -> VersionVector {
        let mut both = a.clone();
        both.merge(b);
        both
    }

    #[test]
    fn entries_only_advance_and_zero_is_not_stored() {
        let node = NodeId::new(2).unwrap();
        let mut vector = VersionVector::new();
        assert!(!vector.advance(node, Lsn::ZERO) && vector.is_empty());
        assert!(vector.advance(node, Lsn(5)) && !vector.advance(node, Lsn(4)));
        assert_eq!((vector.get(node), vector.len()), (Lsn(5), 1));
        assert_eq!(vector.to_string(), "{2: 0/5}");
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(
            a in vectors(), b in vectors(), c in vectors(),
        ) {
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert_eq!(merged(&a, &a), a);
        }

        #[test]
        fn covers_is_a_partial_order(a in vectors(), b in vectors(), c in vectors()) {
            prop_assert!(a.covers(&a));
            prop_assert!(!(a.covers(&b) && b.covers(&a)) || a == b);
            prop_assert!(!(a.covers(&b) && b.covers(&c)) || a.covers(&c));
        }

        #[test]
        fn the_merge_is_the_least_vector_that_covers_both(
            a in vectors(), b in vectors(), c in vectors(),
        ) {
            let both = merged(&a, &b);
            prop_assert!(both.covers(&a) && both.covers(&b));
            prop_assert!(!(c.covers(&a) && c.covers(&b)) || c.covers(&both));
            prop_assert_eq!(a.covers(&b), both == a);
        }

        #[test]
        fn swapping_the_operands_reverses_the_comparison(a in vectors(), b in vectors()) {
            let mirror = match b.compare(&a) {
                Causality::Equal => Causality::Equal,
                Causality::Before => Causality::After,
                Causality::After => Causality::Before,
                Causality::Concurrent => Causality::Concurrent,
            };
            prop_assert_eq!(a.compare(&b), mirror);
        }

        #[test]
        fn json_round_trips(a in vectors()) {
            let json = serde_json::to_string(&a).unwrap();
            prop_assert_eq!(serde_json::from_str::<VersionVector>(&json).unwrap(), a);
        }
    }
}
