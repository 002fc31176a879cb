//! The cluster configuration as Raft stores it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// Values in TOML syntax by dotted key, such as `router.pool_size`.
pub type Settings = BTreeMap<String, String>;

/// The settings that take precedence over the nodes' configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// Increases with every change; 0 before the first one.
    pub version: u64,
    /// The settings of all nodes.
    pub settings: Settings,
    /// The settings of individual nodes, which take precedence.
    pub overrides: BTreeMap<NodeId, Settings>,
    /// Set if the most recent change was an automatic rollback.
    pub rollback: Option<Rollback>,
}

/// An automatic rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The version that the rollback created.
    pub version: u64,
    /// The node that did not start.
    pub node: NodeId,
    /// The keys that have their previous values again.
    pub keys: Vec<String>,
    /// The node's error.
    pub reason: String,
}

impl Configuration {
    /// Whether the configuration has never been changed.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// The settings of a node, with its overrides.
    pub fn of(&self, node: NodeId) -> Settings {
        let mut settings = self.settings.clone();
        settings.extend(self.overrides.get(&node).cloned().unwrap_or_default());
        settings
    }

    /// Whether a node has its own value for a key.
    pub fn is_overridden(&self, node: NodeId, key: &str) -> bool {
        self.overrides.get(&node).is_some_and(|own| own.contains_key(key))
    }

    /// A copy with the next version.
    pub fn successor(&self) -> Self {
        Self { version: self.version + 1, rollback: None, ..self.clone() }
    }

    /// Sets or removes a key, for one node or for all.
    pub fn set(&mut self, node: Option<NodeId>, key: &str, value: Option<&String>) {
        match node {
            Some(node) => assign(self.overrides.entry(node).or_default(), key, value),
            None => assign(&mut self.settings, key, value),
        }
        self.overrides.retain(|_, own| !own.is_empty());
    }

    /// Discards the overrides of a node that has left the cluster.
    pub fn remove_node(&mut self, node: NodeId) {
        self.version += u64::from(self.overrides.remove(&node).is_some());
    }

    /// Replaces the configuration unless another change came first. Returns whether it was replaced.
    pub fn replace(&mut self, expected: u64, next: &Self) -> bool {
        let follows = self.version == expected && next.version > expected;
        if follows {
            self.clone_from(next);
        }
        follows
    }
}

impl fmt::Display for Rollback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, Self { node, reason, .. }) = (self.keys.join(", "), self);
        write!(
            f,
            "the change of {keys} was rolled back because node {node} could not start with it: {reason}"
        )
    }
}

/// Sets a key, or removes it if there is no value.
pub fn assign(settings: &mut Settings, key: &str, value: Option<&String>) {
    match value {
        Some(value) => settings.insert(key.to_owned(), value.clone()),
        None => settings.remove(key),
    };
}

/// The keys that have different values, or that only one side has.
pub fn differing(one: &Settings, other: &Settings) -> BTreeSet<String> {
    one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key)).cloned().collect()
}
