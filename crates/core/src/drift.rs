//! Schema drift: which objects differ between nodes, and which nodes deviate from the majority.
//!
//! The inventories must have been taken while all nodes had applied the same DDL.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// The objects of one node, by type and qualified name.
pub type Inventory = BTreeMap<String, Fingerprint>;

/// The properties of one object on one node, such as `column id` and `owner`.
pub type Definition = BTreeMap<String, String>;

/// The state of one object on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// A hash of the object's name and definition.
    pub hash: i64,
    /// Whether the object is in a state that is not replicated, like an index during a concurrent build.
    pub is_unstable: bool,
}

/// An object that is not the same on all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The object's type and qualified name.
    pub object: String,
    /// The hash of its definition on each node; `None` if the node does not have the object.
    pub hashes: BTreeMap<NodeId, Option<i64>>,
}

impl Difference {
    /// The nodes that agree with each other, if they are more than half of the compared nodes. Otherwise none.
    pub fn majority(&self) -> Vec<NodeId> {
        let agreeing = |hash: &Option<i64>| -> Vec<NodeId> {
            self.hashes.iter().filter(|(_, other)| *other == hash).map(|(node, _)| *node).collect()
        };
        let mut groups = self.hashes.values().map(agreeing);
        groups.find(|nodes| nodes.len() * 2 > self.hashes.len()).unwrap_or_default()
    }

    /// The nodes outside the majority, which are all nodes if there is no majority.
    pub fn deviating(&self) -> Vec<NodeId> {
        let majority = self.majority();
        self.hashes.keys().copied().filter(|node| !majority.contains(node)).collect()
    }
}

/// A digest of an inventory. Nodes with equal digests have no differences.
pub fn digest(inventory: &Inventory) -> i64 {
    inventory.values().fold(0, |sum, object| sum.wrapping_add(object.hash))
}

/// The objects that differ, in order of their names. An object that is unstable on any node is not compared.
pub fn differences(inventories: &BTreeMap<NodeId, Inventory>) -> Vec<Difference> {
    let objects: BTreeSet<&String> = inventories.values().flat_map(Inventory::keys).collect();
    let compare = |object: &String| {
        let mut hashes = BTreeMap::new();
        for (node, inventory) in inventories {
            match inventory.get(object) {
                Some(Fingerprint { is_unstable: true, .. }) => return None,
                found => hashes.insert(*node, found.map(|found| found.hash)),
            };
        }
        let distinct: BTreeSet<_> = hashes.values().copied().collect();
        (distinct.len() > 1).then(|| Difference { object: object.clone(), hashes })
    };
    objects.into_iter().filter_map(compare).collect()
}

/// The properties whose values differ between the nodes that have an object.
pub fn differing_properties(definitions: &BTreeMap<NodeId, Definition>) -> Vec<String> {
    let properties: BTreeSet<&String> = definitions.values().flat_map(Definition::keys).collect();
    let differs = |property: &&String| {
        let values: BTreeSet<_> = definitions.values().map(|of| of.get(*property)).collect();
        values.len() > 1
    };
    properties.into_iter().filter(differs).cloned().collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn nodes(numbers: &[u16]) -> Vec<NodeId> {
        numbers.iter().map(|number| NodeId::new(*number).unwrap()).collect()
    }

    /// Compares one object. Zero means that a node lacks it, and a negative hash that it is unstable.
    fn compare(hashes: &[i64]) -> Option<Difference> {
        let inventory = |&hash: &i64| -> Inventory {
            let object = ("table t".to_owned(), Fingerprint { hash, is_unstable: hash < 0 });
            (hash != 0).then_some(object).into_iter().collect()
        };
        let inventories = nodes(&[1, 2, 3, 4]).into_iter().zip(hashes.iter().map(inventory));
        differences(&inventories.collect()).pop()
    }

    #[test]
    fn nodes_outside_the_majority_deviate() {
        assert_eq!(compare(&[7, 7, 7]), None);
        assert_eq!(compare(&[7, 8, 7]).unwrap().deviating(), nodes(&[2]));
        assert_eq!(compare(&[0, 7, 7]).unwrap().deviating(), nodes(&[1]));
        assert_eq!(compare(&[0, 0, 7]).unwrap().deviating(), nodes(&[3]));
    }

    #[test]
    fn without_a_majority_all_nodes_deviate() {
        assert_eq!(compare(&[7, 8]).unwrap().deviating(), nodes(&[1, 2]));
        assert_eq!(compare(&[7, 8, 0]).unwrap().deviating(), nodes(&[1, 2, 3]));
        assert_eq!(compare(&[7, 7, 8, 8]).unwrap().majority(), nodes(&[]));
    }

    #[test]
    fn an_unstable_object_is_not_compared() {
        assert_eq!(compare(&[-1, 0, 0]), None);
        assert_eq!(compare(&[7, 7, -1]), None);
    }

    #[test]
    fn only_differing_properties_are_listed() {
        let definition = |properties: &[(&str, &str)]| -> Definition {
            properties.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
        };
        let first = definition(&[("column id", "integer"), ("column v", "integer")]);
        let second =
            definition(&[("column id", "integer"), ("column v", "text"), ("column w", "date")]);
        let differing =
            differing_properties(&nodes(&[1, 2]).into_iter().zip([first, second]).collect());
        assert_eq!(differing, ["column v", "column w"]);
    }
}
