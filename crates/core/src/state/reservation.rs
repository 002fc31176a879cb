//! Reserves node IDs for hosts that have a join token, so that tokens from different members never have the same ID.

use std::collections::BTreeMap;

use super::{ClusterState, Outcome, Refusal, changed};
use crate::ids::NodeId;

impl ClusterState {
    /// The reserved ID with which `host` can join now.
    pub fn reserved_id(&self, host: &str) -> Option<NodeId> {
        let ids = self.reservations.iter().filter(|(_, holder)| *holder == host);
        ids.map(|(node, _)| *node).find(|node| self.check_new_node(*node).is_ok())
    }

    pub(super) fn reserve(
        &mut self,
        host: Option<&str>,
        earlier: &BTreeMap<NodeId, String>,
    ) -> Result<Outcome, Refusal> {
        let mut next = self.clone();
        for (node, holder) in earlier.iter().filter(|(node, _)| !self.members.contains_key(node)) {
            next.reservations.entry(*node).or_insert_with(|| holder.clone());
        }
        if let Some(host) = host.filter(|host| next.reserved_id(host).is_none()) {
            let node = next.next_node_id(next.reservations.keys().copied().max())?;
            next.reservations.insert(node, host.to_owned());
        }
        let outcome = changed(self.reservations != next.reservations);
        self.reservations = next.reservations;
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ids::Incarnation;
    use crate::state::{Addresses, Command};

    #[test]
    fn a_host_keeps_its_own_id_until_it_joins() {
        let node = NodeId::new(4).unwrap();
        let reserve = |state: &mut ClusterState, host: &str| {
            let earlier = [(node, "a".to_owned())].into();
            state.apply(&Command::ReserveNodeId { host: Some(host.to_owned()), earlier });
            state.reserved_id(host).unwrap().get()
        };
        let mut state = ClusterState::default();
        assert_eq!(["b", "c", "b", "a"].map(|host| reserve(&mut state, host)), [5, 6, 5, 4]);
        state.apply(&Command::AdmitMember {
            node,
            uuid: "a".to_owned(),
            incarnation: Incarnation::FIRST,
            addresses: Addresses::default(),
        });
        assert_eq!(reserve(&mut state, "a"), 7);
    }
}
