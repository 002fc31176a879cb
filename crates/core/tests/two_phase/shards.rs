//! Commit decisions and terms while shards change their owners.

use std::collections::BTreeSet;

use synapsedb_core::database::{self, DatabaseId};
use synapsedb_core::ids::{Epoch, Incarnation};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::shard::{Change, ShardSet, Transfer, balance};
use synapsedb_core::state::{Addresses, ClusterState, Command, Outcome};
use synapsedb_core::term::Placement;
use synapsedb_core::two_phase::{Condition, voters};

use crate::model::node_id;

fn change(state: &mut ClusterState, change: Change) {
    assert_eq!(
        state.apply(&Command::Shards { expected: state.shards.version, change }),
        Outcome::Applied
    );
}

/// Spreads the shards evenly over the nodes, and returns how many shards have moved.
fn spread(state: &mut ClusterState, nodes: usize) -> usize {
    let (nodes, mut moved) = ((0..nodes).map(node_id).collect::<BTreeSet<_>>(), 0);
    while let Some(transfer) = balance::next_transfer(state, &nodes) {
        change(state, Change::Begin(transfer));
        change(state, Change::Finish(Lsn(5)));
        moved += transfer.shards.len();
    }
    moved
}

fn three_owners() -> ClusterState {
    let mut state = ClusterState::default();
    for node in (0..3).map(node_id) {
        state.apply(&Command::RegisterMember {
            node,
            uuid: String::new(),
            incarnation: Incarnation(1),
            addresses: Addresses::default(),
            system_identifier: String::new(),
            postgres_version: 0,
        });
    }
    state.apply(&Command::SetPrimary { node: node_id(0), expected: Epoch(0) });
    state.apply(&Command::BeginTerm {
        node: node_id(0),
        epoch: Epoch(1),
        ends: [].into(),
        databases: [].into(),
    });
    assert_eq!(spread(&mut state, 3), 42);
    state
}

#[test]
fn vote_of_a_former_owner_does_not_count() {
    let state = three_owners();
    let condition =
        Condition { voters: voters(&state), epoch: None, shard_version: state.shards.version };
    let (mut failed, mut drained) = (state.clone(), state.clone());
    change(&mut failed, Change::Evict(node_id(2)));
    assert_eq!(spread(&mut drained, 2), 21);
    assert_eq!(
        [state, failed, drained].map(|state| condition.holds(DatabaseId::MAIN, node_id(0), &state)),
        [true, false, false]
    );
}

#[test]
fn takeover_ends_only_the_term_of_the_lost_owner() {
    let mut state = three_owners();
    let terms = [1, 2].map(|node| state.terms.open_of(node_id(node)).unwrap().id);
    change(&mut state, Change::Evict(node_id(2)));
    let ends = [1, 2].map(|node| (node_id(node), Lsn(10))).into();
    state.apply(&Command::BeginTerm {
        node: node_id(0),
        epoch: state.epoch,
        ends,
        databases: [].into(),
    });
    let place = |lsn| terms.map(|term| state.terms.place(term, Lsn(lsn), Lsn::ZERO));
    assert_eq!(place(10), [Placement::Within; 2]);
    assert_eq!(place(11), [Placement::Undecided, Placement::Beyond]);
    assert_eq!(state.shards_of(node_id(0)).len(), 43);
}

#[test]
fn replica_sets_follow_the_members() {
    let mut state = three_owners();
    state.apply(&Command::RemoveMember { node: node_id(2) });
    let stored = [0, 1, 2].map(|node| state.shards_stored_on(node_id(node)));
    assert_eq!(stored, [ShardSet::ALL, ShardSet::ALL, ShardSet::default()]);
}

#[test]
fn an_owner_in_an_additional_database_is_taken_over() {
    let (mut state, id, [primary, owner]) = (three_owners(), DatabaseId(7), [0, 2].map(node_id));
    spread(&mut state, 1);
    let shards = |expected, change| {
        database::Change::Command(Box::new(Command::Shards { expected, change }))
    };
    for change in [
        database::Change::Register { name: "shop".to_owned(), options: String::new() },
        shards(0, Change::Begin(Transfer { shards: ShardSet(1), from: primary, to: owner })),
        shards(1, Change::Finish(Lsn(5))),
        database::Change::Suspend(Default::default()),
    ] {
        state.apply(&Command::Database(id, change));
    }
    assert_eq!(Vec::from_iter(state.databases.active()), [id]);
    assert!(state.is_writer(id, owner) && !state.is_writer(DatabaseId::MAIN, owner));
    let condition = Condition { voters: voters(&state), epoch: None, shard_version: 2 };
    assert!(condition.holds(id, primary, &state));

    change(&mut state, Change::Evict(owner));
    assert!(!condition.holds(id, primary, &state) && !state.is_any_writer(owner));
    state.apply(&Command::BeginTerm {
        node: primary,
        epoch: state.epoch,
        ends: [(owner, Lsn(10))].into(),
        databases: [(id, [(owner, Lsn(20))].into_iter().collect())].into(),
    });
    let terms = state.of_database(id).terms;
    assert_eq!(
        Vec::from_iter(terms.ended().map(|term| (term.node, term.end))),
        [(owner, Some(Lsn(20)))]
    );
}
