//! The definition of convergence: the rows of a node as a pure function of the transactions that it knows, regardless
//! of their arrival order. Deliberately slow and simple; it uses no code of the engine.

use std::collections::{BTreeMap, BTreeSet};

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::policy::{Effect, Policy};
use synapsedb_core::version::{RowVersion, VersionVector};

/// How many columns a row of the model has.
pub const COLUMNS: u16 = 4;
/// The first columns have a unique index each; the others have none.
pub const UNIQUE: u16 = 2;
/// The column that is summed in a table with a delta column.
pub const DELTA: u16 = 3;

/// A primary key.
pub type Key = u8;
/// The columns of a row other than its primary key.
pub type Row = [i64; COLUMNS as usize];
/// The visible rows of a node.
pub type Rows = BTreeMap<Key, Row>;

/// The rules that resolve concurrent writes on the model's only table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The policy.
    pub policy: Policy,
    /// Whether column [`DELTA`] is summed.
    pub sums: bool,
}

/// A transaction's change to one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// Which row.
    pub key: Key,
    /// The effect on the row.
    pub effect: Effect,
    /// The row after the change.
    pub row: Option<Row>,
    /// The changed columns; an insert changes all of them.
    pub changed: BTreeSet<u16>,
    /// For an update, new − old of column [`DELTA`].
    pub difference: i64,
}

/// A committed transaction that consists of one statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The writer and the commit time.
    pub version: RowVersion,
    /// The other nodes' transactions that the writer had seen.
    pub seen: VersionVector,
    /// The transaction's row changes.
    pub changes: Vec<RowChange>,
    /// Whether the transaction truncated the table.
    pub truncates: bool,
}

impl Rules {
    /// Every policy, and a table with a delta column.
    pub fn all() -> Vec<Self> {
        let rules = |policy, sums| Self { policy, sums };
        let second = NodeId::new(2).unwrap_or_else(|| unreachable!("2 is a node id"));
        vec![
            rules(Policy::LastWriteWins, false),
            rules(Policy::LastWriteWins, true),
            rules(Policy::FirstWriteWins, false),
            rules(Policy::OriginWins(second), false),
            rules(Policy::MergeColumns, false),
            rules(Policy::Function("more".to_owned()), false),
        ]
    }

    /// The unique values that a change claims: all values of the row or, if columns are merged, the changed ones.
    pub fn claims(&self, change: &RowChange) -> Vec<(u16, i64)> {
        let Some(row) = change.row else { return Vec::new() };
        let merges = self.policy == Policy::MergeColumns;
        let columns = (0..UNIQUE).filter(|column| !merges || change.changed.contains(column));
        columns.map(|column| (column, row[usize::from(column)])).collect()
    }
}

/// The model's user-defined function: the row with the larger next-to-last column wins, and a deleted row loses.
pub fn more(first: Option<Row>, second: Option<Row>) -> Option<Row> {
    match (first, second) {
        (Some(first), Some(second)) if first[2] >= second[2] => Some(first),
        (Some(_), Some(second)) => Some(second),
        (first, second) => first.or(second),
    }
}

impl Transaction {
    /// Whether this transaction had seen the other transaction, or is that transaction.
    pub fn covers(&self, other: RowVersion) -> bool {
        match self.version.origin == other.origin {
            true => self.version.lsn >= other.lsn,
            false => self.seen.get(other.origin) >= other.lsn,
        }
    }

    /// The transaction's position.
    pub fn position(&self) -> (NodeId, Lsn) {
        (self.version.origin, self.version.lsn)
    }
}

/// A write, as the definition of convergence represents it.
struct Written<'t> {
    transaction: &'t Transaction,
    change: &'t RowChange,
    killed: bool,
    truncated: bool,
}

impl Written<'_> {
    fn version(&self) -> RowVersion {
        self.transaction.version
    }

    fn alive(&self) -> Option<Row> {
        self.change.row.filter(|_| !self.killed && !self.truncated)
    }
}

/// The visible rows of a node that knows exactly these transactions, which are causally closed.
pub fn defined(rules: &Rules, known: &[&Transaction]) -> Rows {
    let mut writes: BTreeMap<Key, Vec<Written<'_>>> = BTreeMap::new();
    for transaction in known {
        for change in &transaction.changes {
            let killed = known
                .iter()
                .any(|other| other.version > transaction.version && takes(rules, other, change));
            let truncated =
                known.iter().any(|other| other.truncates && other.covers(transaction.version));
            let written = Written { transaction, change, killed, truncated };
            writes.entry(change.key).or_default().push(written);
        }
    }
    let mut rows = Rows::new();
    for (key, mut written) in writes {
        written.sort_by_key(Written::version);
        if let Some(row) = defined_row(rules, &written) {
            rows.insert(key, row);
        }
    }
    rows
}

/// Whether a transaction takes a unique value of this change for another row.
fn takes(rules: &Rules, other: &Transaction, change: &RowChange) -> bool {
    let claims = rules.claims(change);
    let others = other.changes.iter().filter(|taking| taking.key != change.key);
    others.flat_map(|taking| rules.claims(taking)).any(|claim| claims.contains(&claim))
}

fn defined_row(rules: &Rules, written: &[Written<'_>]) -> Option<Row> {
    let latest = written.last()?;
    let covered = |write: &Written<'_>| {
        let others = written.iter().filter(|other| other.version() != write.version());
        others.into_iter().any(|other| other.transaction.covers(write.version()))
    };
    let heads: Vec<&Written<'_>> = written.iter().filter(|write| !covered(write)).collect();
    match &rules.policy {
        Policy::LastWriteWins if rules.sums => {
            let mut row = latest.alive()?;
            let unseen = written.iter().filter(|write| !latest.transaction.covers(write.version()));
            row[usize::from(DELTA)] += unseen.map(|write| write.change.difference).sum::<i64>();
            Some(row)
        }
        Policy::LastWriteWins => latest.alive(),
        Policy::FirstWriteWins => heads.first()?.alive(),
        Policy::OriginWins(node) => {
            let of_node = heads.iter().rfind(|write| write.version().origin == *node);
            of_node.or(heads.last())?.alive()
        }
        Policy::MergeColumns => {
            let mut row = latest.alive()?;
            for column in 0..COLUMNS {
                let changer = written.iter().rfind(|write| {
                    write.change.row.is_some() && write.change.changed.contains(&column)
                })?;
                if column < UNIQUE && changer.killed {
                    return None;
                }
                row[usize::from(column)] = changer.change.row?[usize::from(column)];
            }
            Some(row)
        }
        Policy::Function(_) => heads.iter().map(|head| head.alive()).reduce(more).flatten(),
    }
}
