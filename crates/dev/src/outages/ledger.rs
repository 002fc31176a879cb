//! The accounts and transfers of one database and commit scope, and what their clients know about each transfer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;
use rand::Rng as _;
use rand::rngs::StdRng;

use crate::transactions::{Client, Outcome};

const ACCOUNTS: u32 = 100;

pub(super) struct Ledger {
    pub(super) database: &'static str,
    pub(super) scope: &'static str,
    next_id: AtomicU64,
    outcomes: Mutex<BTreeMap<u64, Outcome>>,
}

impl fmt::Display for Ledger {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "database {}, scope {}", self.database, self.scope)
    }
}

impl Ledger {
    pub(super) fn new(database: &'static str, scope: &'static str) -> Self {
        Self { database, scope, next_id: AtomicU64::new(1), outcomes: Mutex::default() }
    }

    pub(super) fn tables_sql(&self) -> String {
        format!(include_str!("tables.sql"), scope = self.scope, accounts = ACCOUNTS)
    }

    pub(super) fn audit_sql(&self) -> String {
        format!(include_str!("audit.sql"), scope = self.scope)
    }

    /// Runs one transfer and records its outcome.
    pub(super) async fn transfer(&self, client: &Client, rng: &mut StdRng) -> Outcome {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        // Accounts are locked in ascending order.
        let source = rng.random_range(0..ACCOUNTS / 2);
        let target = rng.random_range(ACCOUNTS / 2..ACCOUNTS);
        let sql = format!(
            include_str!("transfer.sql"),
            scope = self.scope,
            id = id,
            source = source,
            target = target
        );
        let outcome = client.run(&sql).await;
        self.outcomes.lock().insert(id, outcome.clone());
        outcome
    }

    pub(super) fn acknowledged(&self) -> BTreeSet<u64> {
        let outcomes = self.outcomes.lock();
        let acknowledged =
            outcomes.iter().filter(|(_, outcome)| **outcome == Outcome::Acknowledged);
        acknowledged.map(|(id, _)| *id).collect()
    }

    /// Checks a node's result of [`Ledger::audit_sql`] for anomalies that replication lag cannot explain. Returns the
    /// `expected` transfers that the node lacks.
    pub(super) fn audit(&self, row: &str, expected: &BTreeSet<u64>) -> Result<Vec<u64>> {
        let (wrong, ids) = row.split_once('|').context("the audit returned no row")?;
        ensure!(wrong.is_empty(), "the balances of accounts {wrong} contradict the transfers");
        let ids = ids.split_whitespace().map(str::parse).collect::<Result<BTreeSet<u64>, _>>()?;
        for (id, outcome) in self.outcomes.lock().iter() {
            if outcome.sqlstate().is_some() && ids.contains(id) {
                bail!("transfer {id} exists, but its client received {outcome:?}");
            }
        }
        Ok(expected.difference(&ids).copied().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_detects_lost_partial_and_rolled_back_transfers() -> Result<()> {
        let ledger = Ledger::new("bank", "local");
        ledger.outcomes.lock().extend([
            (1, Outcome::Acknowledged),
            (2, Outcome::Unknown(String::new())),
            (3, Outcome::Rejected { sqlstate: "40001".to_owned(), message: String::new() }),
        ]);
        let audit = |row: &str| ledger.audit(row, &ledger.acknowledged());
        assert!(audit("|1")?.is_empty() && audit("|2 1")?.is_empty());
        assert_eq!(audit("|2")?, [1_u64]);
        assert!(audit("7|1").is_err() && audit("|1 3").is_err());
        Ok(())
    }
}
