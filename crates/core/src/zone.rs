//! The zone and the failover priority of each node. Neither affects a quorum.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::state::ClusterState;

/// The priority of a node for which none is configured.
pub const DEFAULT_PRIORITY: u8 = 100;
/// The maximum length of a zone name, which is that of a Kubernetes label.
const NAME_BYTES_MAX: usize = 63;

/// The name of a group of nodes that can fail together, such as an availability zone or a rack.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Zone(String);

/// A string that is not a valid zone name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid zone name {0:?}: expected 1 to 63 letters, digits, hyphens, underscores or periods"
)]
pub struct InvalidZone(String);

/// The zones of the members that have one.
pub type Zones = BTreeMap<NodeId, Zone>;

/// The settings that a node publishes in the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// `node.zone`.
    pub zone: Option<Zone>,
    /// `node.priority`.
    pub priority: u8,
}

impl Default for Labels {
    fn default() -> Self {
        Self { zone: None, priority: DEFAULT_PRIORITY }
    }
}

impl FromStr for Zone {
    type Err = InvalidZone;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed);
        if is_valid { Ok(Self(name.to_owned())) } else { Err(InvalidZone(name.to_owned())) }
    }
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl ClusterState {
    /// The zone of a node, if it has one.
    pub fn zone(&self, node: NodeId) -> Option<&Zone> {
        self.labels.get(&node)?.zone.as_ref()
    }

    /// The failover priority of a node. A higher value is preferred, but even the lowest value does not exclude the
    /// node.
    pub fn priority(&self, node: NodeId) -> u8 {
        self.labels.get(&node).map_or(DEFAULT_PRIORITY, |labels| labels.priority)
    }

    /// The zones of the members that have one.
    pub fn zones(&self) -> Zones {
        self.labels
            .iter()
            .filter_map(|(node, labels)| Some((*node, labels.zone.clone()?)))
            .collect()
    }

    /// Whether `own` has a zone, and `node` is not in that zone.
    pub fn is_outside_zone_of(&self, own: NodeId, node: NodeId) -> bool {
        self.zone(own).is_some_and(|zone| self.zone(node) != Some(zone))
    }

    /// Sets a node's labels, and returns whether the state has changed. Default labels are not stored.
    pub(crate) fn set_labels(&mut self, node: NodeId, labels: &Labels) -> bool {
        if *labels == Labels::default() {
            return self.labels.remove(&node).is_some();
        }
        self.labels.insert(node, labels.clone()).as_ref() != Some(labels)
    }
}
