//! Detects that an account's name no longer belongs to the role that its clients authenticated as.
//!
//! A role has a different OID on each node, and a node can apply DROP ROLE and CREATE ROLE together as ALTER ROLE.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use synapsedb_core::ids::NodeId;

/// The role that has the account's name on one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRole {
    pub(crate) oid: u32,
    pub(crate) verifier: Option<String>,
}

/// A change to a role's identity, in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IdentityChange {
    Unchanged,
    /// The role was dropped or renamed, or has a new OID and the same verifier, as on a reseeded node.
    Removed,
    /// The name belongs to a new role, whose password the account's clients have not proved.
    Replaced,
}

/// The last known role on each node.
#[derive(Debug, Default)]
pub(crate) struct RoleIdentity {
    nodes: BTreeMap<NodeId, NodeRole>,
    /// The nodes on which the role was missing at the last lookup.
    missing: BTreeSet<NodeId>,
    /// The start of the lookup of the latest login.
    pub(crate) login: Option<Instant>,
    /// The verifier of the latest login.
    pub(crate) verifier: Option<String>,
    /// The start of the latest lookup.
    observed: Option<Instant>,
    /// The start of the latest lookup that found a new role, and that role's verifier.
    replacement: Option<(Instant, Option<String>)>,
}

impl RoleIdentity {
    pub(crate) fn oid_on(&self, node: NodeId) -> Option<u32> {
        self.nodes.get(&node).map(|role| role.oid)
    }

    /// Records an OID that the previous agent process has handed over.
    pub(crate) fn inherit(&mut self, node: NodeId, oid: u32) {
        self.nodes.entry(node).or_insert(NodeRole { oid, verifier: None });
    }

    /// Whether a lookup that began at `started` and found `verifier` describes a former role.
    pub(crate) fn is_outdated(&self, started: Instant, verifier: Option<&str>) -> bool {
        self.replacement
            .as_ref()
            .is_some_and(|(found, new)| *found > started && new.as_deref() != verifier)
    }

    /// Records the responses to a lookup, unless a later lookup has been recorded.
    pub(crate) fn observe(
        &mut self,
        started: Instant,
        responses: impl IntoIterator<Item = (NodeId, Option<NodeRole>)>,
    ) -> IdentityChange {
        if self.observed >= Some(started) {
            return IdentityChange::Unchanged;
        }
        self.observed = Some(started);
        let changes = responses.into_iter().map(|(node, role)| self.observe_node(node, role));
        changes.max().unwrap_or(IdentityChange::Unchanged)
    }

    fn observe_node(&mut self, node: NodeId, role: Option<NodeRole>) -> IdentityChange {
        let change = match (self.nodes.get(&node), &role) {
            (None, _) => IdentityChange::Unchanged,
            (Some(_), None) if self.missing.insert(node) => IdentityChange::Removed,
            (Some(_), None) => IdentityChange::Unchanged,
            (Some(old), Some(new)) if old.oid == new.oid => IdentityChange::Unchanged,
            (Some(old), Some(new))
                if new.verifier.is_some()
                    && (new.verifier == old.verifier || new.verifier == self.verifier) =>
            {
                IdentityChange::Removed
            }
            (Some(_), Some(new)) => {
                self.replacement = self.observed.map(|started| (started, new.verifier.clone()));
                IdentityChange::Replaced
            }
        };
        if let Some(role) = role {
            self.missing.remove(&node);
            self.nodes.insert(node, role);
        }
        change
    }
}

/// The OID with which the `defaults` of a role lookup begin.
pub(crate) fn oid_in(defaults: &str) -> Option<u32> {
    defaults.split_once(':')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::IdentityChange::{Removed, Replaced, Unchanged};
    use super::*;
    use crate::testing::node;

    #[test]
    fn a_role_counts_as_replaced_only_if_both_its_oid_and_its_verifier_change() {
        let (mut identity, start) = (RoleIdentity::default(), Instant::now());
        for (second, role, expected) in [
            (1, None, Unchanged),
            (2, Some((7, "first")), Unchanged),
            (3, Some((7, "second")), Unchanged),
            (4, Some((8, "second")), Removed),
            (5, None, Removed),
            (7, Some((9, "third")), Replaced),
            (6, Some((8, "second")), Unchanged),
            (8, Some((9, "third")), Unchanged),
        ] {
            let role = role.map(|(oid, text)| NodeRole { oid, verifier: Some(text.to_owned()) });
            let started = start + Duration::from_secs(second);
            assert_eq!(identity.observe(started, [(node(1), role)]), expected, "{second}");
        }
        assert!(identity.is_outdated(start, Some("second")));
        assert!(!identity.is_outdated(start, Some("third")));
        assert!(!identity.is_outdated(start + Duration::from_secs(9), Some("fourth")));
    }
}
