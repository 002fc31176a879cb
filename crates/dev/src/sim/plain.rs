//! A pure node whose table has no policy of its own, as in the product: of the writes on a row, only the latest by
//! version is stored. Among the writes that left no row, deletes are retained, and truncated rows are looked up in the
//! transactions that the node has received. [`synapsedb_core::conflict`] decides.

use std::collections::BTreeMap;

use synapsedb_core::conflict::{self, Decision, Facts};
use synapsedb_core::version::RowVersion;

use super::model::{Key, Row, RowChange, Rows, Rules, Transaction};

/// The rows of a node, and the history that it retains.
#[derive(Clone, Debug)]
pub struct Plain {
    rules: Rules,
    /// Whether truncated rows are not looked up, which makes the nodes diverge.
    forgets_truncated: bool,
    rows: BTreeMap<Key, (RowVersion, Row)>,
    deleted: BTreeMap<Key, RowVersion>,
    claims: BTreeMap<(u16, i64), Vec<(Key, RowVersion)>>,
    applied: Vec<Transaction>,
}

impl Plain {
    /// Creates a node without rows.
    pub fn new(rules: Rules, forgets_truncated: bool) -> Self {
        Self {
            rules,
            forgets_truncated,
            rows: BTreeMap::new(),
            deleted: BTreeMap::new(),
            claims: BTreeMap::new(),
            applied: Vec::new(),
        }
    }

    /// The rows that a reader sees.
    pub fn shown(&self) -> Rows {
        self.rows.iter().map(|(key, (_, row))| (*key, *row)).collect()
    }

    /// Applies the next transaction, a local or a remote one.
    pub fn apply(&mut self, transaction: &Transaction) {
        let version = transaction.version;
        if transaction.truncates {
            self.rows.retain(|_, (written, _)| !transaction.covers(*written));
        }
        for change in &transaction.changes {
            match change.row {
                Some(row) => self.put(change, row, transaction),
                None => self.delete(change.key, version),
            }
        }
        self.applied.push(transaction.clone());
    }

    fn delete(&mut self, key: Key, version: RowVersion) {
        if self.rows.get(&key).is_some_and(|(written, _)| *written < version) {
            self.rows.remove(&key);
        }
        self.bury(key, version);
    }

    fn bury(&mut self, key: Key, version: RowVersion) {
        let deleted = self.deleted.entry(key).or_insert(version);
        *deleted = version.max(*deleted);
    }

    /// The latest write on a row that was removed by a truncate that the writer had not seen.
    fn truncated(&self, key: Key, writer: &Transaction) -> Option<RowVersion> {
        let truncates = self.applied.iter().filter(|by| by.truncates && !writer.covers(by.version));
        let wrote = |by: &&Transaction| {
            by.changes.iter().any(|change| change.key == key && change.row.is_some())
        };
        let of = |truncate: &Transaction| {
            let taken = self.applied.iter().filter(|by| truncate.covers(by.version));
            taken.filter(wrote).map(|by| by.version).max()
        };
        truncates.filter_map(of).max().filter(|_| !self.forgets_truncated)
    }

    fn put(&mut self, change: &RowChange, row: Row, writer: &Transaction) {
        let (key, version) = (change.key, writer.version);
        let mut taken = None;
        for claim in self.rules.claims(change) {
            let claims = self.claims.entry(claim).or_default();
            let others = claims.iter().filter(|(other, by)| *other != key && *by > version);
            taken = taken.max(others.map(|(_, by)| *by).max());
            claims.push((key, version));
            self.oust(claim, key, version);
        }
        let facts = Facts {
            present: self.rows.get(&key).map(|(written, _)| *written),
            deleted: self.deleted.get(&key).copied().max(self.truncated(key, writer)),
            taken,
        };
        match conflict::decide(facts, version) {
            Decision::Keep => {}
            Decision::GiveWay => {
                self.rows.remove(&key);
                self.bury(key, version);
            }
            Decision::Write => drop(self.rows.insert(key, (version, row))),
        }
    }

    /// Removes the earlier row that has this unique value under another key.
    fn oust(&mut self, (column, value): (u16, i64), key: Key, version: RowVersion) {
        let holds = |other: Key, row: &Row| other != key && row[usize::from(column)] == value;
        let holders = self.rows.iter().filter(|(other, (_, row))| holds(**other, row));
        let earlier = holders.filter(|(_, (written, _))| *written < version);
        let earlier: Vec<_> = earlier.map(|(other, (written, _))| (*other, *written)).collect();
        for (other, written) in earlier {
            self.rows.remove(&other);
            self.bury(other, written);
        }
    }
}
