//! Tracks which cluster settings are in effect on a node, and decides what to roll back when the node does not start.
//!
//! The node first falls back locally, which needs no majority. Once it runs again, the change is also removed from the
//! cluster configuration, unless another node already runs with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::stored::{Configuration, Rollback, Settings, assign, differing};
use crate::ids::NodeId;

/// The progress of the cluster configuration on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The settings with which the node has run.
    pub in_effect: Settings,
    /// The changes with which the node does not start. `None` is the removal of a key.
    pub rejected: BTreeMap<String, Option<String>>,
    /// The error that caused the most recent rejection.
    pub reason: String,
    /// A startup error that persisted with the previous settings.
    pub unrelated_error: Option<String>,
}

impl Rollout {
    /// The settings to use: the desired ones, with the previous value in place of each rejected change.
    pub fn usable(&self, desired: &Settings) -> Settings {
        let mut settings = desired.clone();
        for (key, value) in &self.rejected {
            if desired.get(key) == value.as_ref() {
                assign(&mut settings, key, self.in_effect.get(key));
            }
        }
        settings
    }

    /// The keys whose usable values have not yet been in effect on the node.
    pub fn untested(&self, desired: &Settings) -> BTreeSet<String> {
        differing(&self.usable(desired), &self.in_effect)
    }

    /// Discards the rejections of values that are no longer desired.
    pub fn prune(&mut self, desired: &Settings) {
        self.rejected.retain(|key, value| desired.get(key) == value.as_ref());
    }

    /// Records that the node cannot use the desired value of a key.
    pub fn reject(&mut self, desired: &Settings, key: &str, reason: &str) {
        self.rejected.insert(key.to_owned(), desired.get(key).cloned());
        reason.clone_into(&mut self.reason);
    }

    /// Records a failed start, and rejects the untested changes that can have caused it.
    pub fn start_failed(
        &mut self,
        desired: &Settings,
        error: &str,
        is_suspect: impl Fn(&str) -> bool,
    ) {
        if self.unrelated_error.as_deref() == Some(error) {
            return;
        }
        let suspects: Vec<_> =
            self.untested(desired).into_iter().filter(|key| is_suspect(key)).collect();
        if suspects.is_empty() && !self.rejected.is_empty() && self.reason == error {
            self.rejected.clear();
            self.unrelated_error = Some(error.to_owned());
        }
        for key in suspects {
            self.reject(desired, &key, error);
        }
    }

    /// Records that the node runs with its usable settings, except for those that await a restart.
    pub fn running(&mut self, desired: &Settings, is_pending: impl Fn(&str) -> bool) {
        for key in self.untested(desired).iter().filter(|key| !is_pending(key)) {
            assign(&mut self.in_effect, key, desired.get(key));
        }
        self.unrelated_error = None;
    }

    /// The configuration without the changes that `node` has rejected, if any of them can be rolled back. `others` are
    /// the settings in effect on the other nodes.
    pub fn roll_back(
        &self,
        configuration: &Configuration,
        node: NodeId,
        others: &BTreeMap<NodeId, Settings>,
    ) -> Option<Configuration> {
        let (mut next, desired) = (configuration.successor(), configuration.of(node));
        for key in &differing(&desired, &self.usable(&desired)) {
            let previous = self.in_effect.get(key);
            let is_unaffected = |(other, in_effect): (&NodeId, &Settings)| {
                configuration.is_overridden(*other, key) || in_effect.get(key) == previous
            };
            if configuration.is_overridden(node, key) {
                next.set(
                    Some(node),
                    key,
                    previous.filter(|_| previous != configuration.settings.get(key)),
                );
            } else if others.iter().all(is_unaffected) {
                next.set(None, key, previous);
            }
        }
        let keys: Vec<_> = differing(&desired, &next.of(node)).into_iter().collect();
        if keys.is_empty() {
            return None;
        }
        next.rollback =
            Some(Rollback { version: next.version, node, keys, reason: self.reason.clone() });
        Some(next)
    }
}
