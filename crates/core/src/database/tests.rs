//! Tests of the registry, the reconciliation and the commit ledger.

use super::commits::{CommitLedger, CommitRecord, Positions};
use super::reconcile::{LocalDatabase, Phase, Step, next_step};
use super::{Change, DatabaseId};
use crate::lsn::Lsn;
use crate::state::ClusterState;

fn register(state: &mut ClusterState, id: u32, name: &str) -> bool {
    state.change_database(
        DatabaseId(id),
        &Change::Register { name: name.to_owned(), options: String::new() },
    )
}

#[test]
fn names_are_unique_and_dropped_databases_stay_dropped() {
    let state = &mut ClusterState::default();
    assert!(register(state, 1, "a") && !register(state, 2, "a") && register(state, 2, "b"));
    assert!(!state.change_database(DatabaseId(2), &Change::Rename("a".to_owned())));
    assert!(state.change_database(DatabaseId(1), &Change::Drop));
    assert!(!register(state, 1, "a") && register(state, 3, "a"));
}

#[test]
fn only_a_recorded_drop_removes_a_replicated_database() {
    let (state, id) = (&mut ClusterState::default(), DatabaseId(1));
    let local = LocalDatabase {
        id: Some(id),
        phase: Phase::Replicated,
        name: Some("a".to_owned()),
        recorded_name: "a".to_owned(),
    };
    let step = |state: &ClusterState| next_step(id, Some(&local), &state.databases, |_| false);
    assert_eq!(step(state), Some(Step::Register));
    register(state, 2, "a");
    assert_eq!(step(state), Some(Step::Disown));
    register(state, 1, "b");
    assert_eq!(step(state), Some(Step::Rename("b".to_owned())));
    state.change_database(id, &Change::Drop);
    assert_eq!(step(state), Some(Step::Drop));
}

#[test]
fn reported_positions_stop_at_the_first_unreleased_commit() {
    let positions = |flush, apply| Positions { flush: Lsn(flush), apply: Lsn(apply) };
    let mut ledger = CommitLedger::default();
    ledger.track([1, 2].into_iter(), false);
    assert_eq!(ledger.limit(), positions(0, 0));
    for (database, lsn) in [(9, 5), (1, 10), (2, 20)] {
        ledger.committed(CommitRecord {
            database,
            xid: Some(database),
            lsn: Lsn(lsn),
            is_maintenance: false,
        });
    }
    ledger.scanned = Some(Lsn(30));
    assert_eq!(ledger.limit(), positions(10, 10));
    ledger.release(1, positions(30, 10));
    assert_eq!(ledger.limit(), positions(20, 10));
    ledger.release_ended(Lsn(30), |xid| xid == 2);
    assert_eq!(ledger.limit(), positions(20, 20));
    ledger.track([1].into_iter(), false);
    assert_eq!(ledger.limit(), positions(20, 20));
    ledger.release_ended(Lsn(30), |_| false);
    assert_eq!(ledger.limit(), positions(30, 30));
}

#[test]
fn commit_in_an_unadopted_database_is_held_until_it_ends() {
    let mut ledger = CommitLedger::default();
    (ledger.checked, ledger.exempt) = (Lsn(5), [20_000].into());
    assert_eq!(ledger.limit().flush, Lsn(5));
    ledger.track([].into_iter(), true);
    for (database, lsn) in [(20_000, 10), (30_000, 20)] {
        ledger.committed(CommitRecord {
            database,
            xid: Some(database),
            lsn: Lsn(lsn),
            is_maintenance: false,
        });
    }
    ledger.scanned = Some(Lsn(30));
    ledger.track([].into_iter(), false);
    assert_eq!((ledger.limit().flush, ledger.unreplicated().count()), (Lsn(20), 1));
    ledger.release_ended(Lsn(30), |_| false);
    assert_eq!(ledger.limit().flush, Lsn(30));
}

#[test]
fn writers_include_parent_transactions_across_wraparound() {
    let mut writers = super::commits::LatestWriters::default();
    for xid in [u32::MAX - 1, 4, 3] {
        writers.record(1, xid);
    }
    assert_eq!([u32::MAX, 4, 5].map(|xid| writers.may_have_written(1, xid)), [true, true, false]);
    assert!(!writers.may_have_written(2, 4));
}
