//! Reserves node IDs for hosts that have a join token, so that tokens from different members never have the same ID.

use std::collections::BTreeMap;

use super::{Addresses, ClusterState, Member, MemberStatus, Outcome, Refusal, changed};
use crate::ids::{Incarnation, NodeId};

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

    /// Admits the holders of tokens one at a time. Other admissions are exempt, because agents of earlier releases
    /// must reach the same decision.
    pub(super) fn check_turn(&self, node: NodeId) -> Result<(), Refusal> {
        let joining = self.unfinished_join().filter(|_| self.reservations.contains_key(&node));
        joining.map_or(Ok(()), |node| Err(Refusal::JoinInProgress { node }))
    }

    /// Releases a reserved ID, and returns whether it was reserved. The ID is recorded as removed, because its token
    /// contains a valid certificate.
    pub(super) fn release(&mut self, node: NodeId) -> bool {
        if self.reservations.remove(&node).is_none() {
            return false;
        }
        let removed = Member {
            uuid: String::new(),
            incarnation: Incarnation::FIRST,
            status: MemberStatus::Removed,
            addresses: Addresses::default(),
            system_identifier: String::new(),
            postgres_version: 0,
        };
        self.members.insert(node, removed);
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::certificates::{Phase, Rotation};
    use crate::state::Command;

    fn admit(node: NodeId) -> Command {
        let (uuid, addresses) = (node.to_string(), Addresses::default());
        Command::AdmitMember { node, uuid, incarnation: Incarnation::FIRST, addresses }
    }

    fn reserve_for(state: &mut ClusterState, host: &str) -> NodeId {
        state.reserve(Some(host), &BTreeMap::new()).unwrap();
        state.reserved_id(host).unwrap()
    }

    #[test]
    fn a_join_delays_other_joins_and_a_paused_rotation() {
        let rotation = |phase| {
            Some(Rotation { fingerprint: String::new(), certificate: String::new(), phase })
        };
        let mut state =
            ClusterState { ca_rotation: rotation(Phase::Trust), ..ClusterState::default() };
        let [node, second] = ["a", "b"].map(|host| reserve_for(&mut state, host));
        assert_eq!(state.apply(&admit(node)), Outcome::Applied);
        assert_eq!(state.apply(&admit(second)), Outcome::Refused(Refusal::JoinInProgress { node }));
        let reissue =
            Command::RotateCa { expected: rotation(Phase::Trust), next: rotation(Phase::Reissue) };
        assert_eq!(state.apply(&reissue), Outcome::Unchanged);
        state.members.get_mut(&node).unwrap().status = MemberStatus::Active;
        assert_eq!(state.apply(&reissue), Outcome::Applied);
        assert_eq!(state.apply(&admit(second)), Outcome::Refused(Refusal::CaRotation));
    }

    #[test]
    fn a_released_id_is_never_used() {
        let mut state = ClusterState::default();
        let node = reserve_for(&mut state, "a");
        assert_eq!(state.apply(&Command::RemoveMember { node }), Outcome::Applied);
        assert!(matches!(state.apply(&admit(node)), Outcome::Refused(_)));
        assert_ne!(reserve_for(&mut state, "a"), node);
    }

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
        state.apply(&admit(node));
        assert_eq!(reserve(&mut state, "a"), 7);
    }
}
