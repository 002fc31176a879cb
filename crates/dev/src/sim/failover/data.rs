//! The workload's data. Each transfer inserts a debit and a credit, so a lost or partial transaction stays visible.

use std::collections::BTreeSet;

use synapsedb_core::durability::Class;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;

/// Identifies a client's transaction, also when it is replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Transfer(pub u64);

/// Why a primary committed a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Client(Class),
    Replay,
    Discard,
}

/// An entry of a node's stream. The LSNs of a stream are 1, 2, 3 and so on.
#[derive(Clone, Debug)]
pub(super) struct Transaction {
    pub lsn: Lsn,
    pub term: Epoch,
    pub dependencies: VersionVector,
    pub transfer: Transfer,
    pub kind: Kind,
}

/// The tables of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Database {
    pub debits: BTreeSet<Transfer>,
    pub credits: BTreeSet<Transfer>,
    /// The orphans that are recorded as replayed.
    pub replayed: BTreeSet<Transfer>,
    /// The orphans that are recorded as discarded.
    pub discarded: BTreeSet<Transfer>,
}

impl Database {
    pub fn apply(&mut self, transaction: &Transaction) {
        for table in self.tables_of(transaction.kind) {
            table.insert(transaction.transfer);
        }
    }

    /// Replaces the rows that a transaction wrote with those of `source`.
    pub fn restore(&mut self, transaction: &Transaction, source: &mut Self) {
        let Transaction { transfer, kind, .. } = *transaction;
        for (table, source) in self.tables_of(kind).into_iter().zip(source.tables_of(kind)) {
            table.remove(&transfer);
            table.extend(source.get(&transfer));
        }
    }

    pub fn is_resolved(&self, orphan: Transfer) -> bool {
        self.replayed.contains(&orphan) || self.discarded.contains(&orphan)
    }

    pub fn partial_transfer(&self) -> Option<Transfer> {
        self.debits.symmetric_difference(&self.credits).next().copied()
    }

    fn tables_of(&mut self, kind: Kind) -> Vec<&mut BTreeSet<Transfer>> {
        match kind {
            Kind::Client(_) => vec![&mut self.debits, &mut self.credits],
            Kind::Replay => vec![&mut self.debits, &mut self.credits, &mut self.replayed],
            Kind::Discard => vec![&mut self.discarded],
        }
    }
}
