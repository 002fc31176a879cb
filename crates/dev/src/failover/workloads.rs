//! The clients' workloads, and the checkers that detect results that a single server could never return.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::ledger;

/// The number of operations that append to one pair of lists, which keeps the lists short.
const LISTS_LAST: i64 = 400;
/// The first operation number of the banking clients.
const BANKING_FROM: i64 = 1 << 40;

/// The kind of an operation. The operation's number determines the kind, and is the value that it writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Insert,
    /// Moves money between two accounts, and returns the sum of all balances.
    Transfer,
    /// Increments the register, and returns its value.
    Register,
    /// Appends to one list, and returns that list and another.
    Append,
}

fn kind(id: i64) -> Kind {
    [Kind::Insert, Kind::Transfer, Kind::Register, Kind::Append][id.rem_euclid(4) as usize]
}

/// The number of the banking clients' transfer `count`.
pub(super) fn banking_id(count: i64) -> i64 {
    BANKING_FROM + 4 * count + 1
}

/// The list that an operation appends to, and the one that it only reads.
fn keys(id: i64) -> [i64; 2] {
    let own = id / LISTS_LAST * 2 + id / 4 % 2;
    [own, own ^ 1]
}

/// The requests of an operation. Advisory locks are local to a server, so they exclude nothing with two primaries.
pub(super) fn requests(id: i64) -> Vec<String> {
    let [own, other] = keys(id);
    match kind(id) {
        Kind::Insert => vec![format!("insert into written values ({id}, '{}')", ledger::tag(id))],
        // The banking clients take no advisory lock, and half of their transactions are implicit.
        Kind::Transfer if id >= BANKING_FROM && id / 4 % 2 == 0 => vec![ledger::transfer(id)],
        Kind::Transfer => {
            let lock = if id < BANKING_FROM { "select from pg_advisory_xact_lock(1);" } else { "" };
            vec![format!("begin; {lock} {}", ledger::transfer(id)), "commit".to_owned()]
        }
        Kind::Register => vec!["update register set value = value + 1 returning value".to_owned()],
        Kind::Append => vec![format!(
            "select from pg_advisory_xact_lock(2); insert into lists values ({own}, '{id}') \
             on conflict (key) do update set items = lists.items || ' {id}' returning items; \
             select coalesce((select items from lists where key = {other}), '')"
        )],
    }
}

/// An operation that was acknowledged.
#[derive(Clone, Debug)]
pub(super) struct Done {
    pub(super) id: i64,
    pub(super) begun: Instant,
    pub(super) ended: Instant,
    /// The numbers in each row of its result.
    pub(super) rows: Vec<Vec<i64>>,
}

fn of(history: &[Done], wanted: Kind) -> impl Iterator<Item = &Done> {
    history.iter().filter(move |done| kind(done.id) == wanted)
}

/// The acknowledged inserts and transfers whose rows are neither `present` nor in a `discarded` transaction.
pub(super) fn lost_rows(
    history: &[Done],
    present: &BTreeSet<i64>,
    discarded: &BTreeSet<i64>,
) -> Vec<i64> {
    let inserting = of(history, Kind::Insert).chain(of(history, Kind::Transfer));
    inserting
        .map(|done| done.id)
        .filter(|id| !present.contains(id) && !discarded.contains(id))
        .collect()
}

/// How many transfers saw a sum of all balances other than 0, and therefore a part of another transfer.
pub(super) fn wrong_sums(history: &[Done]) -> usize {
    of(history, Kind::Transfer).filter(|done| done.rows[0][0] != 0).count()
}

/// The number of violations of each rule that holds when no acknowledged transaction is lost.
pub(super) fn anomalies(history: &[Done]) -> [(&'static str, usize); 4] {
    let (forks, in_cycles) = check_lists(history);
    [
        ("transfers that saw a wrong sum of all accounts", wrong_sums(history)),
        ("register values given twice or too late", stale_registers(history)),
        ("lists that have lost an append", forks),
        ("appends in or behind a cycle", in_cycles),
    ]
}

/// Counts the stale register operations. In value order, no operation may repeat the previous value, or have ended
/// before an earlier operation began.
fn stale_registers(history: &[Done]) -> usize {
    let mut all: Vec<_> = of(history, Kind::Register).collect();
    all.sort_by_key(|done| done.rows[0][0]);
    let mut latest = None;
    let is_stale = |pair: &&[&Done]| {
        latest = latest.max(Some(pair[0].begun));
        pair[0].rows == pair[1].rows || Some(pair[1].ended) < latest
    };
    all.windows(2).filter(is_stale).count()
}

/// All observed states of a list must be prefixes of one order, and these orders imply an order of the operations.
/// Returns the lists without such an order, and the operations that cannot be serialized.
fn check_lists(history: &[Done]) -> (usize, usize) {
    let seen = || {
        of(history, Kind::Append).flat_map(|done| {
            keys(done.id).into_iter().zip(&done.rows).map(|(key, list)| (done.id, key, list))
        })
    };
    let mut orders: BTreeMap<i64, &[i64]> = BTreeMap::new();
    for (_, key, list) in seen() {
        let order = orders.entry(key).or_default();
        if list.len() > order.len() {
            *order = list;
        }
    }
    let forked = seen().filter(|(_, key, list)| !orders[key].starts_with(list));
    let forked: BTreeSet<_> = forked.map(|(_, key, _)| key).collect();
    orders.retain(|key, _| !forked.contains(key));
    let mut before: BTreeSet<_> =
        orders.values().flat_map(|order| order.windows(2)).map(|pair| (pair[0], pair[1])).collect();
    for (id, key, list) in seen() {
        let Some(order) = orders.get(&key) else { continue };
        before.extend(list.last().filter(|last| **last != id).map(|last| (*last, id)));
        before.extend(order.get(list.len()).map(|unseen| (id, *unseen)));
    }
    (forked.len(), unsortable(&before))
}

/// The number of operations that remain after repeatedly removing those without a predecessor.
fn unsortable(before: &BTreeSet<(i64, i64)>) -> usize {
    let mut waits: BTreeMap<i64, usize> = BTreeMap::new();
    for (first, then) in before {
        waits.entry(*first).or_default();
        *waits.entry(*then).or_default() += 1;
    }
    let mut free: Vec<_> =
        waits.iter().filter(|(_, count)| **count == 0).map(|(id, _)| *id).collect();
    while let Some(id) = free.pop() {
        waits.remove(&id);
        for (_, then) in before.range((id, i64::MIN)..=(id, i64::MAX)) {
            let count = waits.entry(*then).or_default();
            *count -= 1;
            free.extend((*count == 0).then_some(*then));
        }
    }
    waits.len()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A history in which the operations run sequentially.
    fn history(operations: &[(i64, &[&[i64]])]) -> Vec<Done> {
        let start = Instant::now();
        let done = |(second, (id, rows)): (u64, &(i64, &[&[i64]]))| {
            let (at, rows) = (
                start + Duration::from_secs(second),
                rows.iter().map(|row| row.to_vec()).collect(),
            );
            Done { id: *id, begun: at, ended: at, rows }
        };
        (0..).zip(operations).map(done).collect()
    }

    #[test]
    fn each_checker_detects_only_violations_of_its_own_rule() {
        let found = |operations| anomalies(&history(operations)).map(|(_, count)| count);
        assert_eq!(
            found(&[
                (1, &[&[0]]),
                (2, &[&[1]]),
                (6, &[&[3]]),
                (3, &[&[3], &[]]),
                (7, &[&[7], &[3]])
            ]),
            [0; 4]
        );
        assert_eq!(found(&[(1, &[&[0]]), (5, &[&[-1]])]), [1, 0, 0, 0]);
        assert_eq!(found(&[(2, &[&[1]]), (6, &[&[1]])]), [0, 1, 0, 0]);
        assert_eq!(found(&[(2, &[&[2]]), (6, &[&[1]])]), [0, 1, 0, 0]);
        assert_eq!(found(&[(3, &[&[3], &[]]), (11, &[&[11], &[]])]), [0, 0, 1, 0]);
        // Neither has seen the other; each has seen the other.
        assert_eq!(found(&[(3, &[&[3], &[]]), (7, &[&[7], &[]])]), [0, 0, 0, 2]);
        assert_eq!(found(&[(3, &[&[3], &[7]]), (7, &[&[7], &[3]])]), [0, 0, 0, 2]);
    }

    #[test]
    fn acknowledged_row_may_be_missing_only_if_its_transaction_is_listed_as_discarded() {
        let transfer = banking_id(0);
        let history = history(&[(0, &[]), (1, &[]), (2, &[]), (4, &[]), (transfer, &[])]);
        assert_eq!(lost_rows(&history, &[0].into(), &[].into()), [4, 1, transfer]);
        assert_eq!(lost_rows(&history, &[0, 1].into(), &[4].into()), [transfer]);
    }
}
