//! Checks a history against the final lists. The check is a pure function.
//!
//! A final list is the order in which its appends committed, so every response can be verified. Lists have a bounded
//! length, which makes time and memory linear in the number of transactions, apart from sorting.

mod dependencies;
mod graph;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap, HashSet};

use self::dependencies::{Dependencies, Place};
use super::record::{
    Element, FinalLists, Key, Number, Operation, Outcome, Read, Time, Transaction,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// An acknowledged transaction is absent.
    LostCommit,
    /// An append exists although its client received a definite error, or rolled it back.
    FailedAppendPresent,
    /// Some appends of a transaction exist, and others do not.
    PartialTransaction,
    /// A number exists twice.
    Duplicate,
    /// A list has a number that no client appended to it.
    ForeignNumber,
    /// A read is not a prefix of the final list followed by the transaction's own appends.
    ReadNotPrefix,
    /// A read lacks a commit that was acknowledged before the read started.
    StaleRead,
    /// An append with an unknown outcome was absent after its primary had been replaced, and appeared later.
    ResurrectedAppend,
    /// No order of snapshots and commits explains the dependencies and real time.
    DependencyCycle,
    /// `SERIALIZABLE` transactions have no serial order.
    SerializationCycle,
    /// The final lists of two nodes differ.
    NodesDiffer,
}

#[derive(Debug)]
pub(super) struct Anomaly {
    pub(super) kind: Kind,
    pub(super) detail: String,
    /// The indexes in the history of the transactions involved.
    pub(super) transactions: Vec<usize>,
}

/// An acknowledged append that shows that its node has become the primary.
struct Takeover {
    node: u16,
    appended_at: Time,
    acknowledged_at: Time,
}

struct Checker<'a> {
    history: &'a [Transaction],
    lists: &'a FinalLists,
    writers: HashMap<(Key, Number), Place>,
    /// The appends whose presence has been reported, and which later checks therefore skip.
    reported: HashSet<(Key, Number)>,
    anomalies: Vec<Anomaly>,
}

/// Returns all anomalies, ordered by kind. The history is compared with `primary`, and so are the `others`.
pub(super) fn check(
    history: &[Transaction],
    primary: &FinalLists,
    others: &[FinalLists],
) -> Vec<Anomaly> {
    let mut writers = HashMap::new();
    for (place, operation) in operations(history) {
        if let Operation::Append(append) = operation {
            writers.insert((append.key, append.number), place);
        }
    }
    let (reported, anomalies) = (HashSet::new(), Vec::new());
    let mut checker = Checker { history, lists: primary, writers, reported, anomalies };
    let present = checker.check_lists();
    let is_written: Vec<_> =
        (0..history.len()).map(|index| checker.check_outcome(index, &present)).collect();
    let mut dependencies = Dependencies::new(history, &is_written);
    checker.order_appends(&mut dependencies);
    let takeovers = checker.takeovers();
    for (place, operation) in operations(history) {
        if let Operation::Read(read) = operation {
            checker.check_read(place, read, &takeovers, &mut dependencies);
        }
    }
    for cycle in dependencies.event_cycles() {
        let detail = "each of these must precede the next, by a dependency or in real time";
        checker.report(Kind::DependencyCycle, detail.to_owned(), cycle);
    }
    for cycle in dependencies.serializable_cycles() {
        let detail = "each of these must precede the next in a serial order";
        checker.report(Kind::SerializationCycle, detail.to_owned(), cycle);
    }
    others.iter().for_each(|other| checker.compare(other));
    checker.anomalies.sort_by_key(|anomaly| anomaly.kind);
    checker.anomalies
}

impl Checker<'_> {
    /// Finds duplicate and foreign numbers, and returns the appends that exist.
    fn check_lists(&mut self) -> HashSet<(Key, Number)> {
        let mut present = HashSet::new();
        for (&key, list) in &self.lists.lists {
            for &Element { number, .. } in list {
                let writer = self.writers.get(&(key, number)).map(|place| place.transaction);
                let kind = match (present.insert((key, number)), writer) {
                    (true, Some(_)) => continue,
                    (true, None) => Kind::ForeignNumber,
                    (false, _) => Kind::Duplicate,
                };
                self.reported.insert((key, number));
                let detail = format!("{number} in the final list {:?}", numbers(list));
                self.report(kind, detail, writer.into_iter().collect());
            }
        }
        present
    }

    /// Compares a transaction's outcome with its appends, and returns whether it legitimately wrote them.
    fn check_outcome(&mut self, index: usize, present: &HashSet<(Key, Number)>) -> bool {
        let transaction = &self.history[index];
        let (mut found, mut missing, mut undone) = (Vec::new(), Vec::new(), Vec::new());
        for append in transaction.appends() {
            match (present.contains(&(append.key, append.number)), append.is_undone) {
                (true, false) => found.push(append.number),
                (false, false) => missing.push(append.number),
                (true, true) => undone.push(append.number),
                (false, true) => {}
            }
        }
        let (kind, detail) = if !undone.is_empty() {
            (Kind::FailedAppendPresent, format!("{undone:?} exist after ROLLBACK TO SAVEPOINT"))
        } else if !found.is_empty() && !missing.is_empty() {
            (Kind::PartialTransaction, format!("{found:?} exist, but {missing:?} do not"))
        } else if transaction.outcome == Outcome::Committed && !missing.is_empty() {
            (Kind::LostCommit, format!("{missing:?} do not exist"))
        } else if transaction.outcome == Outcome::Failed && !found.is_empty() {
            (Kind::FailedAppendPresent, format!("{found:?} exist"))
        } else {
            return !found.is_empty();
        };
        self.reported.extend(transaction.appends().map(|append| (append.key, append.number)));
        self.report(kind, detail, vec![index]);
        false
    }

    fn order_appends(&self, dependencies: &mut Dependencies) {
        for (&key, list) in &self.lists.lists {
            for pair in list.windows(2) {
                if let (Some(first), Some(second)) =
                    (self.writer(key, &pair[0]), self.writer(key, &pair[1]))
                    && (first.transaction != second.transaction
                        || first.operation > second.operation)
                {
                    dependencies.add_dependency(first.transaction, second);
                }
            }
        }
    }

    /// The first acknowledged append of each primary, in the order of time.
    fn takeovers(&self) -> Vec<Takeover> {
        let mut takeovers = Vec::new();
        for (&key, list) in &self.lists.lists {
            for element in list {
                let writer = self.writer(key, element).map(|it| &self.history[it.transaction]);
                if let Some(writer) = writer.filter(|it| it.outcome == Outcome::Committed) {
                    let Element { node, appended_at, .. } = *element;
                    takeovers.push(Takeover {
                        node,
                        appended_at,
                        acknowledged_at: writer.ended_at,
                    });
                }
            }
        }
        takeovers.sort_by_key(|takeover| takeover.appended_at);
        takeovers.dedup_by_key(|takeover| takeover.node);
        takeovers
    }

    fn check_read(
        &mut self,
        place: Place,
        read: &Read,
        takeovers: &[Takeover],
        dependencies: &mut Dependencies,
    ) {
        let (key, list) = (read.key, self.lists.list(read.key));
        let earlier = &self.history[place.transaction].operations[..place.operation];
        let own = earlier.iter().filter_map(|operation| match operation {
            Operation::Append(it) => (it.key == key && !it.is_undone).then_some(it.number),
            Operation::Read(_) => None,
        });
        let foreign = read.numbers.strip_suffix(own.collect::<Vec<_>>().as_slice());
        let Some(seen) = foreign.filter(|seen| numbers(list).starts_with(seen)) else {
            let detail = format!("read {:?}, but the list is {:?}", read.numbers, numbers(list));
            let common = read.numbers.iter().zip(list).take_while(|(a, b)| **a == b.number).count();
            let writer = read.numbers.get(common).and_then(|it| self.writers.get(&(key, *it)));
            let involved = writer.into_iter().chain([&place]).map(|it| it.transaction).collect();
            return self.report(Kind::ReadNotPrefix, detail, involved);
        };
        let (seen, unseen) = list.split_at(seen.len());
        if let Some(writer) = seen.last().and_then(|last| self.writer(key, last)) {
            dependencies.add_dependency(writer.transaction, place);
        }
        for element in unseen {
            let Some(writer) = self.writer(key, element) else { continue };
            if let Some(kind) =
                omission(read, element, &self.history[writer.transaction], takeovers)
            {
                let Element { number, node, appended_at } = element;
                let detail = format!(
                    "read {:?} without {number}, which node {node} appended at {appended_at}",
                    read.numbers
                );
                return self.report(kind, detail, vec![writer.transaction, place.transaction]);
            }
        }
        if let Some(writer) = unseen.first().and_then(|next| self.writer(key, next)) {
            dependencies.add_anti_dependency(place, writer.transaction);
        }
    }

    fn compare(&mut self, other: &FinalLists) {
        let keys: BTreeSet<_> = self.lists.lists.keys().chain(other.lists.keys()).collect();
        for &key in keys {
            let (ours, theirs) = (self.lists.list(key), other.list(key));
            if ours != theirs {
                let differing = (ours.iter().chain(theirs))
                    .filter(|element| !ours.contains(element) || !theirs.contains(element));
                let writers = differing.filter_map(|it| self.writers.get(&(key, it.number)));
                let involved = writers.map(|place| place.transaction).collect();
                let detail = format!(
                    "node {} has {:?}, but node {} has {:?}",
                    self.lists.node,
                    numbers(ours),
                    other.node,
                    numbers(theirs)
                );
                self.report(Kind::NodesDiffer, detail, involved);
            }
        }
    }

    /// The append of an element, unless it has been reported.
    fn writer(&self, key: Key, element: &Element) -> Option<Place> {
        let id = (key, element.number);
        self.writers.get(&id).copied().filter(|_| !self.reported.contains(&id))
    }

    fn report(&mut self, kind: Kind, detail: String, transactions: Vec<usize>) {
        self.anomalies.push(Anomaly { kind, detail, transactions });
    }
}

/// Whether it is an anomaly that `read` lacks an element of the final list.
///
/// An append with an unknown outcome can still be committing on its primary, or waiting in a router for the next one.
/// Once another primary has succeeded the one that ran the append, however, its absence must be final.
fn omission(
    read: &Read,
    element: &Element,
    writer: &Transaction,
    takeovers: &[Takeover],
) -> Option<Kind> {
    if writer.ended_at >= read.started_at {
        return None;
    }
    if writer.outcome == Outcome::Committed {
        return Some(Kind::StaleRead);
    }
    let later = &takeovers[takeovers.partition_point(|it| it.appended_at <= element.appended_at)..];
    let successor = later.iter().find(|takeover| takeover.node != element.node);
    let is_after_takeover = successor.is_some_and(|it| it.acknowledged_at < read.started_at);
    let is_on_successor = element.appended_at < read.started_at
        && read.primary.is_some_and(|node| node != element.node);
    (is_after_takeover || is_on_successor).then_some(Kind::ResurrectedAppend)
}

fn operations(history: &[Transaction]) -> impl Iterator<Item = (Place, &Operation)> {
    history.iter().enumerate().flat_map(|(transaction, it)| {
        let operations = it.operations.iter().enumerate();
        operations.map(move |(operation, it)| (Place { transaction, operation }, it))
    })
}

fn numbers(list: &[Element]) -> Vec<Number> {
    list.iter().map(|element| element.number).collect()
}
