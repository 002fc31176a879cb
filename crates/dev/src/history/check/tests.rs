//! Small histories with each kind of anomaly, and similar histories without it.

use std::time::Duration;

use super::*;
use crate::history::record::Isolation::{ReadCommitted, RepeatableRead, Serializable};
use crate::history::record::Outcome::{Committed, Disconnected, Failed, Unknown};
use crate::history::record::{Append, Isolation};

fn time(seconds: u64) -> Time {
    Time(Duration::from_secs(seconds))
}

/// As in real runs, the number n belongs to the list n / 100.
fn append(number: Number) -> Operation {
    Operation::Append(Append { key: number / 100, number, is_undone: false })
}

fn undone(number: Number) -> Operation {
    Operation::Append(Append { key: number / 100, number, is_undone: true })
}

fn read_on(primary: Option<u16>, key: Key, numbers: &[Number]) -> Operation {
    Operation::Read(Read { key, numbers: numbers.to_vec(), started_at: time(0), primary })
}

fn read(key: Key, numbers: &[Number]) -> Operation {
    read_on(Some(1), key, numbers)
}

fn transaction(span: (u64, u64), outcome: Outcome, operations: &[Operation]) -> Transaction {
    let (started_at, ended_at, mut operations) = (time(span.0), time(span.1), operations.to_vec());
    for operation in &mut operations {
        if let Operation::Read(read) = operation {
            read.started_at = started_at;
        }
    }
    let (isolation, transcript) = (ReadCommitted, String::new());
    Transaction { isolation, started_at, ended_at, operations, outcome, transcript }
}

/// Committed transactions that all overlap in time.
fn concurrent(isolation: Isolation, transactions: &[&[Operation]]) -> Vec<Transaction> {
    let at_level =
        |it: &&[Operation]| Transaction { isolation, ..transaction((1, 9), Committed, it) };
    transactions.iter().map(at_level).collect()
}

/// Final lists from numbers with the node and the time of their appends.
fn stamped(elements: &[(Number, u16, u64)]) -> FinalLists {
    let mut lists = FinalLists { node: 1, lists: Default::default() };
    for &(number, node, seconds) in elements {
        let element = Element { number, node, appended_at: time(seconds) };
        lists.lists.entry(number / 100).or_default().push(element);
    }
    lists
}

fn lists(numbers: &[Number]) -> FinalLists {
    stamped(&numbers.iter().map(|number| (*number, 1, 1)).collect::<Vec<_>>())
}

fn kinds(history: &[Transaction], lists: &FinalLists) -> Vec<Kind> {
    check(history, lists, &[]).iter().map(|anomaly| anomaly.kind).collect()
}

#[test]
fn each_outcome_permits_only_its_final_states() {
    let partial: &[Kind] = &[Kind::PartialTransaction];
    let cases: [(Outcome, [&[Kind]; 3]); 4] = [
        (Committed, [&[Kind::LostCommit], partial, &[]]),
        (Failed, [&[], partial, &[Kind::FailedAppendPresent]]),
        (Unknown, [&[], partial, &[]]),
        (Disconnected, [&[], partial, &[]]),
    ];
    for (outcome, expected) in cases {
        let history = [transaction((1, 2), outcome, &[append(101), append(201)])];
        for (count, expected) in expected.into_iter().enumerate() {
            assert_eq!(kinds(&history, &lists(&[101, 201][..count])), expected, "{outcome:?}");
        }
    }
}

#[test]
fn an_append_must_not_survive_a_rollback_to_a_savepoint() {
    let history = [transaction((1, 2), Committed, &[undone(101), append(102), read(1, &[102])])];
    assert_eq!(kinds(&history, &lists(&[102])), []);
    assert!(kinds(&history, &lists(&[102, 101])).contains(&Kind::FailedAppendPresent));
}

#[test]
fn duplicate_and_foreign_numbers_are_reported() {
    let history = [transaction((1, 2), Committed, &[append(101)])];
    assert_eq!(kinds(&history, &lists(&[101, 101])), [Kind::Duplicate]);
    assert_eq!(kinds(&history, &lists(&[101, 102])), [Kind::ForeignNumber]);
}

#[test]
fn a_read_must_be_a_prefix_followed_by_its_own_appends() {
    let found = |seen: &[Number]| {
        let history = [
            transaction((1, 9), Committed, &[append(101)]),
            transaction((1, 9), Unknown, &[append(102)]),
            transaction((1, 9), Failed, &[append(103), read(1, seen)]),
        ];
        kinds(&history, &lists(&[101]))
    };
    assert_eq!(found(&[101, 103]), []);
    assert_eq!(found(&[103]), []);
    assert_eq!(found(&[101]), [Kind::ReadNotPrefix]);
    assert_eq!(found(&[101, 102, 103]), [Kind::ReadNotPrefix]);
}

#[test]
fn a_read_must_see_the_commits_that_were_acknowledged_before_it() {
    let found = |started_at| {
        let history = [
            transaction((1, 9), Committed, &[append(101)]),
            transaction((1, 3), Committed, &[append(102)]),
            transaction((started_at, 5), Committed, &[read(1, &[])]),
        ];
        kinds(&history, &lists(&[101, 102]))
    };
    assert_eq!(found(2), []);
    assert_eq!(found(4), [Kind::StaleRead]);
}

#[test]
fn an_unknown_append_may_appear_late_only_until_its_primary_is_replaced() {
    let found = |reader, node, appended_at| {
        let history = [
            transaction((1, 3), Unknown, &[append(101)]),
            transaction((6, 7), Committed, &[read_on(reader, 1, &[])]),
        ];
        kinds(&history, &stamped(&[(101, node, appended_at)]))
    };
    assert_eq!(found(Some(2), 1, 2), [Kind::ResurrectedAppend]);
    // The commit is still in progress.
    assert_eq!(found(Some(1), 1, 2), []);
    // A router held the request for the next primary.
    assert_eq!(found(Some(1), 2, 8), []);
    // A replica may lag.
    assert_eq!(found(None, 1, 2), []);
}

#[test]
fn an_unknown_append_must_not_appear_after_its_node_is_the_primary_again() {
    let history = [
        transaction((1, 3), Disconnected, &[append(101)]),
        transaction((4, 5), Committed, &[append(201)]),
        transaction((6, 7), Committed, &[read(1, &[])]),
    ];
    assert_eq!(kinds(&history, &stamped(&[(101, 1, 2), (201, 2, 4)])), [Kind::ResurrectedAppend]);
    assert_eq!(kinds(&history, &stamped(&[(101, 1, 2), (201, 1, 4)])), []);
}

#[test]
fn each_isolation_level_forbids_its_own_cycles() {
    // The transactions, the final lists, and the number of levels that permit them.
    type Case<'a> = (&'a [&'a [Operation]], &'a [Number], usize);
    let cases: [Case<'_>; 8] = [
        // Dirty write.
        (&[&[append(101), append(202)], &[append(201), append(102)]], &[101, 102, 201, 202], 0),
        // Reordered appends.
        (&[&[append(101), append(102)]], &[102, 101], 0),
        // Circular information flow.
        (&[&[append(101), read(2, &[201])], &[append(201), read(1, &[101])]], &[101, 201], 0),
        // Intermediate read.
        (&[&[append(101), append(102)], &[read(1, &[101])]], &[101, 102], 0),
        // A commit is seen, and then is not.
        (&[&[append(101), append(201)], &[read(1, &[101]), read(2, &[])]], &[101, 201], 0),
        // Read skew.
        (&[&[append(101), append(201)], &[read(1, &[]), read(2, &[201])]], &[101, 201], 1),
        // Lost update.
        (&[&[append(101)], &[read(1, &[]), append(102)]], &[101, 102], 1),
        // Write skew.
        (&[&[read(1, &[]), append(201)], &[read(2, &[]), append(101)]], &[101, 201], 2),
    ];
    for (transactions, numbers, permitting) in cases {
        for (rank, level) in [ReadCommitted, RepeatableRead, Serializable].into_iter().enumerate() {
            let found = kinds(&concurrent(level, transactions), &lists(numbers));
            let cycles = [Kind::DependencyCycle, Kind::SerializationCycle];
            assert!(found.iter().all(|kind| cycles.contains(kind)), "{found:?}");
            assert_eq!(found.is_empty(), rank < permitting, "{level:?}: {transactions:?}");
        }
    }
}

#[test]
fn the_order_of_appends_and_of_reads_must_agree_with_real_time() {
    let appends = [
        transaction((1, 2), Committed, &[append(101)]),
        transaction((3, 4), Committed, &[append(102)]),
    ];
    let anomalies = check(&appends, &lists(&[102, 101]), &[]);
    assert_eq!(anomalies[0].kind, Kind::DependencyCycle);
    assert_eq!(anomalies[0].transactions, [0, 1]);
    let reads = [
        transaction((1, 2), Unknown, &[append(101)]),
        transaction((3, 4), Committed, &[read(1, &[101])]),
        transaction((5, 6), Committed, &[read(1, &[])]),
    ];
    assert_eq!(kinds(&reads, &lists(&[101])), [Kind::DependencyCycle]);
}

#[test]
fn nodes_must_have_equal_lists() {
    let history = [transaction((1, 2), Unknown, &[append(101)])];
    assert!(check(&history, &lists(&[101]), &[lists(&[101])]).is_empty());
    for (primary, other) in [(lists(&[101]), lists(&[])), (lists(&[]), lists(&[101]))] {
        assert_eq!(check(&history, &primary, &[other])[0].kind, Kind::NodesDiffer);
    }
}

#[test]
fn a_serial_history_of_100_000_transactions_has_no_anomaly() {
    let (mut history, mut numbers) = (Vec::new(), Vec::new());
    for index in 0..100_000 {
        let (key, seconds) = (index / 20, u64::from(index) * 2);
        let number = key * 100 + index % 20;
        let operations = [read(key, &(key * 100..number).collect::<Vec<_>>()), append(number)];
        let transaction = transaction((seconds, seconds + 1), Committed, &operations);
        history.push(Transaction { isolation: Isolation::ALL[index as usize % 3], ..transaction });
        numbers.push(number);
    }
    assert_eq!(kinds(&history, &lists(&numbers)), []);
}
