//! The rows of one pure node and its history of recent writes. This is the engine of the simulation: it applies one
//! transaction at a time, and sets each row as `synapsedb_core::policy` specifies.

use std::collections::BTreeMap;

use synapsedb_core::policy::{self, Effect, Outcome, Policy, Write};
use synapsedb_core::version::{RowVersion, VersionVector};

use super::model::{DELTA, Key, Row, RowChange, Rows, Rules, Transaction, UNIQUE, more};

/// Rules that are deliberately omitted, to show that the checkers detect the omission.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Breakage {
    /// Deletes are not retained.
    pub without_tombstones: bool,
    /// Only the row that currently holds a unique value claims it, not a row that held it earlier.
    pub claims_of_present_rows_only: bool,
}

/// A retained write.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Known {
    seen: VersionVector,
    change: RowChange,
    fate: Fate,
}

/// Why a write leaves no row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Fate {
    /// The write lost a unique value to a later write on another row.
    killed: bool,
    /// A truncate had seen it.
    truncated: bool,
}

/// The part of a row that a write determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    /// Whether the row exists, and everything that no other write determines.
    Whole,
    /// A unique column of a table whose columns are merged.
    Column(u16),
    /// A head, of a table with a function.
    Head(RowVersion),
}

/// A write that determines a part of a row. It is durable with the row.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Decider {
    version: RowVersion,
    claims: Vec<(u16, i64)>,
    row: Option<Row>,
    fate: Fate,
}

/// A row, or the retained state of a row that is not visible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Stored {
    content: Option<Row>,
    deciders: BTreeMap<Part, Decider>,
}

/// The state that survives a crash: the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Durable(BTreeMap<Key, Stored>);

/// The rows of a node and its index of recent writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    rules: Rules,
    breakage: Breakage,
    rows: Durable,
    known: BTreeMap<Key, BTreeMap<RowVersion, Known>>,
}

impl Stored {
    fn shown(&self, rules: &Rules) -> Option<Row> {
        if matches!(rules.policy, Policy::Function(_)) {
            let row = |head: &Decider| head.row.filter(|_| head.fate == Fate::default());
            return self.deciders.values().map(row).reduce(more).flatten();
        }
        let killed = self.deciders.values().any(|decider| decider.fate.killed);
        let whole = self.deciders.get(&Part::Whole);
        let truncated = whole.is_some_and(|decider| decider.fate.truncated);
        self.content.filter(|_| !killed && !truncated)
    }
}

impl Replica {
    /// Creates a replica without rows.
    pub fn new(rules: Rules, breakage: Breakage) -> Self {
        Self { rules, breakage, rows: Durable::default(), known: BTreeMap::new() }
    }

    /// The rows that a reader sees.
    pub fn shown(&self) -> Rows {
        let shown =
            self.rows.0.iter().map(|(key, stored)| Some((*key, stored.shown(&self.rules)?)));
        shown.flatten().collect()
    }

    /// The durable part of the state.
    pub fn durable(&self) -> Durable {
        self.rows.clone()
    }

    /// After a crash: the durable rows, and an index that is rebuilt, causes first, from the applied transactions that
    /// the spools still hold.
    pub fn recover<'t>(
        &mut self,
        durable: Durable,
        spooled: impl Iterator<Item = &'t Transaction>,
    ) {
        self.rows = durable;
        self.known.clear();
        for transaction in spooled {
            self.note(transaction);
        }
    }

    /// The retained writes.
    pub fn versions(&self) -> Vec<RowVersion> {
        self.known.values().flat_map(BTreeMap::keys).copied().collect()
    }

    /// The number of retained writes.
    pub fn remembered(&self) -> usize {
        self.known.values().map(BTreeMap::len).sum()
    }

    /// Applies the next transaction, a local or a remote one.
    pub fn apply(&mut self, transaction: &Transaction) {
        for change in &transaction.changes {
            self.decide(transaction, change);
        }
        self.note(transaction);
        for (key, stored) in &mut self.rows.0 {
            for decider in stored.deciders.values_mut() {
                let taken = |change: &RowChange| {
                    change.key != *key
                        && transaction.version > decider.version
                        && meet(&self.rules.claims(change), &decider.claims)
                };
                decider.fate.killed |= transaction.changes.iter().any(taken);
                decider.fate.truncated |=
                    transaction.truncates && transaction.covers(decider.version);
            }
        }
    }

    /// Prunes stable writes as [`policy::forgettable`] allows; writes that are `lost` are always pruned.
    pub fn forget(&mut self, is_stable: impl Fn(RowVersion) -> bool, lost: bool) {
        for known in self.known.values_mut() {
            let writes: Vec<_> =
                known.iter().map(|(version, known)| known.write(*version)).collect();
            let past = match lost {
                true => writes.iter().take_while(|write| is_stable(write.version)).count(),
                false => policy::forgettable(&writes, &is_stable, |_| true),
            };
            (0..past).for_each(|_| drop(known.pop_first()));
        }
        self.known.retain(|_, known| !known.is_empty());
    }

    /// Records the writes of a transaction and their effect on the retained writes.
    fn note(&mut self, transaction: &Transaction) {
        let version = transaction.version;
        if transaction.truncates {
            let known = self.known.values_mut().flatten();
            for (_, write) in known.filter(|(version, _)| transaction.covers(**version)) {
                write.fate.truncated = true;
            }
        }
        for change in &transaction.changes {
            let claims = self.rules.claims(change);
            let mut killed = false;
            for (key, known) in &mut self.known {
                let stored = self.rows.0.get(key);
                for (other, write) in known.iter_mut().filter(|_| *key != change.key) {
                    if !meet(&claims, &self.rules.claims(&write.change)) {
                        continue;
                    }
                    let whole = stored.and_then(|stored| stored.deciders.get(&Part::Whole));
                    let present = whole.is_some_and(|decider| decider.version == *other);
                    if self.breakage.claims_of_present_rows_only && !present {
                        continue;
                    }
                    killed |= *other > version;
                    write.fate.killed |= *other < version;
                }
            }
            let fate = Fate { killed, truncated: false };
            let known = Known { seen: transaction.seen.clone(), change: change.clone(), fate };
            self.known.entry(change.key).or_default().insert(version, known);
            if let Some(stored) = self.rows.0.get_mut(&change.key) {
                let own = stored.deciders.values_mut().filter(|own| own.version == version);
                own.for_each(|own| own.fate.killed |= killed);
            }
        }
        if self.breakage.without_tombstones {
            self.known.values_mut().for_each(|known| {
                known.retain(|_, write| write.change.effect != Effect::Delete);
            });
        }
    }

    fn decide(&mut self, transaction: &Transaction, change: &RowChange) {
        let none = BTreeMap::new();
        let known = self.known.get(&change.key).unwrap_or(&none);
        let incoming =
            Known { seen: transaction.seen.clone(), change: change.clone(), fate: Fate::default() };
        let version = transaction.version;
        let writes = known.iter().chain([(&version, &incoming)]);
        let writes: Vec<_> = writes.map(|(version, known)| known.write(*version)).collect();
        let of = |taken: RowVersion| match taken == version {
            true => Some(&incoming),
            false => known.get(&taken),
        };
        let mut stored = self.rows.0.get(&change.key).cloned().unwrap_or_default();
        if let Some(outcome) = policy::settle(&self.rules.policy, self.rules.sums, &writes) {
            make(&self.rules, &outcome, &mut stored, of);
        }
        if self.rules.policy == Policy::MergeColumns && change.row.is_some() {
            for &column in change.changed.iter().filter(|column| **column < UNIQUE) {
                let part = Part::Column(column);
                if stored.deciders.get(&part).is_none_or(|decider| decider.version < version) {
                    stored.deciders.insert(part, incoming.decider(&self.rules, version));
                }
            }
        }
        self.rows.0.insert(change.key, stored);
    }
}

impl Known {
    fn write(&self, version: RowVersion) -> Write<'_> {
        let RowChange { effect, ref changed, .. } = self.change;
        Write { version, ran_on: version.origin, seen: &self.seen, effect, changed }
    }

    fn decider(&self, rules: &Rules, version: RowVersion) -> Decider {
        let claims = rules.claims(&self.change);
        Decider { version, claims, row: self.change.row, fate: self.fate }
    }
}

fn meet(claims: &[(u16, i64)], others: &[(u16, i64)]) -> bool {
    claims.iter().any(|claim| others.contains(claim))
}

/// Updates the stored row according to an outcome.
fn make<'k>(
    rules: &Rules,
    outcome: &Outcome,
    stored: &mut Stored,
    of: impl Fn(RowVersion) -> Option<&'k Known>,
) {
    if let Some((version, write)) =
        outcome.decider().and_then(|version| Some((version, of(version)?)))
    {
        stored.content = write.change.row;
        stored.deciders.retain(|part, _| matches!(part, Part::Column(_)));
        let part = match rules.policy {
            Policy::Function(_) => Part::Head(version),
            _ => Part::Whole,
        };
        stored.deciders.insert(part, write.decider(rules, version));
    }
    match outcome {
        Outcome::As(_) => {}
        Outcome::Merged { columns, .. } => {
            for (&column, &from) in columns {
                let from = of(from).and_then(|write| write.change.row);
                if let (Some(row), Some(from)) = (stored.content.as_mut(), from) {
                    row[usize::from(column)] = from[usize::from(column)];
                }
            }
        }
        Outcome::Added { updates, .. } => {
            let differences = updates.iter().filter_map(|update| of(*update));
            let sum: i64 = differences.map(|write| write.change.difference).sum();
            if let Some(row) = &mut stored.content {
                row[usize::from(DELTA)] += sum;
            }
        }
        Outcome::Folded(heads) => {
            let head = |version| Some((Part::Head(version), of(version)?.decider(rules, version)));
            stored.content = None;
            stored.deciders = heads.iter().filter_map(|version| head(*version)).collect();
        }
    }
}
