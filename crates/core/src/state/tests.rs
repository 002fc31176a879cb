//! Tests of the membership and ownership commands.

#![allow(clippy::unwrap_used)]
use super::*;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn register(number: u16, uuid: &str, incarnation: u32, system: &str) -> Command {
    Command::RegisterMember {
        node: node(number),
        uuid: uuid.to_owned(),
        incarnation: Incarnation(incarnation),
        addresses: Addresses::default(),
        system_identifier: system.to_owned(),
        postgres_version: 150_000,
    }
}

fn two_members() -> ClusterState {
    let mut state = ClusterState::default();
    assert_eq!(state.apply(&register(1, "a", 1, "71")), Outcome::Applied);
    assert_eq!(state.apply(&register(2, "b", 1, "72")), Outcome::Applied);
    state
}

#[track_caller]
fn refuse(state: &mut ClusterState, command: &Command) -> Refusal {
    let before = state.clone();
    let Outcome::Refused(refusal) = state.apply(command) else { panic!("not refused") };
    assert_eq!(*state, before, "a refused command changed the state");
    refusal
}

#[test]
fn registration_is_idempotent_and_updates_addresses() {
    let mut state = two_members();
    assert_eq!(state.apply(&register(1, "a", 1, "71")), Outcome::Unchanged);
    assert_eq!(state.apply(&register(1, "a", 1, "")), Outcome::Unchanged);
    let mut moved = register(1, "a", 1, "71");
    if let Command::RegisterMember { addresses, .. } = &mut moved {
        addresses.peers = "10.0.0.1:7401".to_owned();
    }
    assert_eq!(state.apply(&moved), Outcome::Applied);
    assert_eq!(state.members[&node(1)].addresses.peers, "10.0.0.1:7401");
}

#[test]
fn registration_rejects_a_different_identity_or_server_and_an_old_incarnation() {
    let mut state = two_members();
    assert_eq!(state.apply(&register(1, "a", 2, "73")), Outcome::Applied);
    assert!(matches!(
        refuse(&mut state, &register(1, "c", 9, "79")),
        Refusal::OtherIdentity { known, got, .. } if known == "a" && got == "c"
    ));
    assert!(matches!(
        refuse(&mut state, &register(1, "a", 1, "71")),
        Refusal::OldIncarnation { known: Incarnation(2), got: Incarnation(1), .. }
    ));
    assert!(matches!(
        refuse(&mut state, &register(1, "a", 2, "74")),
        Refusal::OtherServer { known, got, .. } if known == "73" && got == "74"
    ));
}

#[test]
fn the_primary_changes_once_per_epoch() {
    let mut state = two_members();
    let set = |number, epoch| Command::SetPrimary { node: node(number), expected: Epoch(epoch) };
    assert_eq!(state.apply(&set(1, 0)), Outcome::Applied);
    assert_eq!((state.primary, state.epoch), (Some(node(1)), Epoch(1)));
    assert_eq!(
        refuse(&mut state, &set(2, 0)),
        Refusal::StaleEpoch { expected: Epoch(0), current: Epoch(1) }
    );
    assert_eq!(state.apply(&set(1, 1)), Outcome::Unchanged);
    assert_eq!(refuse(&mut state, &set(3, 1)), Refusal::UnknownMember { node: node(3) });
    assert_eq!(state.apply(&set(2, 1)), Outcome::Applied);
    assert_eq!((state.primary, state.epoch), (Some(node(2)), Epoch(2)));
}

fn admit(number: u16, uuid: &str, incarnation: u32) -> Command {
    Command::AdmitMember {
        node: node(number),
        uuid: uuid.to_owned(),
        incarnation: Incarnation(incarnation),
        addresses: Addresses::default(),
    }
}

#[test]
fn a_new_member_joins_before_it_is_active() {
    let mut state = two_members();
    assert_eq!(state.apply(&admit(3, "c", 1)), Outcome::Applied);
    assert_eq!(state.apply(&admit(3, "c", 1)), Outcome::Unchanged);
    assert_eq!(state.active(node(3)), None);
    let set = Command::SetPrimary { node: node(3), expected: Epoch(0) };
    assert_eq!(refuse(&mut state, &set), Refusal::NotActive { node: node(3) });
    assert!(matches!(refuse(&mut state, &admit(3, "d", 1)), Refusal::OtherIdentity { .. }));
    assert_eq!(state.apply(&register(3, "c", 1, "71")), Outcome::Applied);
    assert_eq!(state.active_nodes().count(), 3);
}

#[test]
fn admission_requires_the_next_incarnation() {
    let mut state = two_members();
    state.apply(&Command::SetPrimary { node: node(2), expected: Epoch(0) });
    assert!(matches!(refuse(&mut state, &admit(2, "b", 1)), Refusal::NotTheNextIncarnation { .. }));
    assert!(matches!(refuse(&mut state, &admit(2, "b", 3)), Refusal::NotTheNextIncarnation { .. }));
    assert_eq!(state.apply(&admit(2, "b", 2)), Outcome::Applied);
    assert_eq!(state.primary, None, "who is copied owns nothing");
    assert!(matches!(
        refuse(&mut state, &register(2, "b", 1, "72")),
        Refusal::OldIncarnation { .. }
    ));
    // A failed copy can be restarted.
    assert_eq!(state.apply(&admit(2, "b", 2)), Outcome::Unchanged);
    assert_eq!(state.apply(&admit(2, "b", 3)), Outcome::Applied);
    assert_eq!(state.apply(&register(2, "b", 3, "79")), Outcome::Applied);
    assert!(state.active(node(2)).is_some());
}

#[test]
fn the_last_active_member_cannot_be_reseeded_or_dismissed() {
    let mut state = two_members();
    assert_eq!(state.apply(&Command::DismissMember { node: node(2) }), Outcome::Applied);
    for command in [admit(1, "a", 2), Command::DismissMember { node: node(1) }] {
        assert_eq!(refuse(&mut state, &command), Refusal::LastMember { node: node(1) });
    }
}

#[test]
fn a_dismissed_member_cannot_become_active_again() {
    let mut state = two_members();
    state.apply(&Command::SetPrimary { node: node(2), expected: Epoch(0) });
    let dismiss = Command::DismissMember { node: node(2) };
    assert_eq!(state.apply(&dismiss), Outcome::Applied);
    assert_eq!(state.apply(&dismiss), Outcome::Unchanged);
    assert_eq!((state.primary, state.active(node(2))), (None, None));
    assert_eq!(state.apply(&register(2, "b", 1, "72")), Outcome::Unchanged);
    assert_eq!(state.active(node(2)), None);
    assert_eq!(state.apply(&Command::RemoveMember { node: node(2) }), Outcome::Applied);
    assert_eq!(refuse(&mut state, &dismiss), Refusal::RemovedMember { node: node(2) });
    assert_eq!(refuse(&mut state, &admit(2, "b", 2)), Refusal::RemovedMember { node: node(2) });
}

#[test]
fn a_removed_member_loses_the_primary_role_and_cannot_rejoin() {
    let mut state = two_members();
    state.apply(&Command::SetPrimary { node: node(2), expected: Epoch(0) });
    let remove = |number| Command::RemoveMember { node: node(number) };
    assert_eq!(state.apply(&remove(2)), Outcome::Applied);
    assert_eq!((state.primary, state.epoch), (None, Epoch(2)));
    assert_eq!(state.apply(&remove(2)), Outcome::Unchanged);
    let removed = Refusal::RemovedMember { node: node(2) };
    assert_eq!(refuse(&mut state, &register(2, "b", 5, "72")), removed);
    let set = Command::SetPrimary { node: node(2), expected: Epoch(2) };
    assert_eq!(refuse(&mut state, &set), removed);
    assert_eq!(refuse(&mut state, &remove(1)), Refusal::LastMember { node: node(1) });
    assert_eq!(refuse(&mut state, &remove(9)), Refusal::UnknownMember { node: node(9) });
    assert_eq!(state.active_nodes().collect::<Vec<_>>(), [node(1)]);
    assert!(state.active(node(2)).is_none());
}

#[test]
fn json_round_trips_and_rejects_out_of_range_node_ids() {
    let state = two_members();
    let json = serde_json::to_string(&state).unwrap();
    assert_eq!(serde_json::from_str::<ClusterState>(&json).unwrap(), state);
    let wrong = json.replace("\"2\":", "\"10000\":");
    assert!(serde_json::from_str::<ClusterState>(&wrong).is_err());
}

#[test]
fn labels_survive_registration_and_are_removed_with_the_member() {
    let mut state = two_members();
    let labels = Labels { zone: "a".parse().ok(), priority: 7 };
    let set = Command::SetLabels { node: node(2), labels };
    assert_eq!([state.apply(&set), state.apply(&set)], [Outcome::Applied, Outcome::Unchanged]);
    assert_eq!(state.apply(&register(2, "b", 2, "73")), Outcome::Applied);
    assert_eq!([state.priority(node(1)), state.priority(node(2))], [100, 7]);
    assert!(state.is_outside_zone_of(node(2), node(1)));
    assert!(!state.is_outside_zone_of(node(1), node(2)));
    state.apply(&Command::RemoveMember { node: node(2) });
    assert!(state.labels.is_empty());
    assert_eq!(refuse(&mut state, &set), Refusal::RemovedMember { node: node(2) });
}
