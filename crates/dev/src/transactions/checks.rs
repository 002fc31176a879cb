//! Compares the state of the nodes with the journal and with the outcomes that the clients received.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};

use super::client::Outcome;
use super::operation::with_sizes;
use crate::cluster::Cluster;
use crate::digest;
use crate::node::Node;

/// A property that global transactions guarantee.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Every acknowledged transaction is in the journal.
    Acknowledged,
    /// No rejected transaction is in the journal.
    Rejected,
    /// Every balance equals the sum of its ledger entries.
    Balances,
    /// Every counter equals the number of its increments, which have all read different values.
    Counters,
    /// Every committed claim owns its name.
    Names,
    /// Every committed child exists and has its parent.
    Children,
    /// Every committed dependent exists with its parent, or was deleted by the transaction that deleted the parent.
    Dependents,
    /// Every parent exists or was deleted exactly once.
    Parents,
    /// All nodes have the same rows.
    Equality,
    /// No conflict was resolved.
    Conflicts,
    /// No change was quarantined.
    Quarantine,
    /// No transaction remains prepared.
    Prepared,
}

/// A failed check.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The check.
    pub check: Check,
    /// The node, and the row or transaction.
    pub detail: String,
}

impl Violation {
    fn on(node: &Node, check: Check, detail: &str) -> Self {
        Self { check, detail: format!("node {}: {detail}", node.number()) }
    }
}

/// The checks that do not depend on the workload: the nodes are equal, without conflicts or quarantined changes.
///
/// # Errors
/// A node cannot be queried.
pub async fn inspect_cluster(cluster: &Cluster) -> Result<Vec<Violation>> {
    let difference = digest::compare(cluster.nodes()).await.err();
    let mut violations =
        Vec::from_iter(difference.map(|detail| Violation { check: Check::Equality, detail }));
    for node in cluster.nodes() {
        for (check, table) in [(Check::Conflicts, "conflict"), (Check::Quarantine, "quarantine")] {
            let sql = format!("select to_jsonb(t) from synapsedb.{table} t order by id");
            let rows = node.server().try_rows(&sql).await?;
            violations.extend(rows.iter().map(|row| Violation::on(node, check, row)));
        }
    }
    Ok(violations)
}

/// Checks the workload's tables on one node.
pub(super) async fn inspect_node(
    node: &Node,
    outcomes: &BTreeMap<u64, Outcome>,
) -> Result<Vec<Violation>> {
    let mut violations = Vec::new();
    for row in node.server().try_rows(&with_sizes(include_str!("invariants.sql"))).await? {
        let (check, detail) = match row.split_once('|') {
            Some(("balances", detail)) => (Check::Balances, detail),
            Some(("counters", detail)) => (Check::Counters, detail),
            Some(("names", detail)) => (Check::Names, detail),
            Some(("children", detail)) => (Check::Children, detail),
            Some(("dependents", detail)) => (Check::Dependents, detail),
            Some(("parents", detail)) => (Check::Parents, detail),
            _ => bail!("unknown check in invariants.sql: {row}"),
        };
        violations.push(Violation::on(node, check, detail));
    }
    let journal = node.server().try_rows("select id from journal").await?;
    let journal: BTreeSet<u64> = journal.iter().map(|id| id.parse()).collect::<Result<_, _>>()?;
    for (id, outcome) in outcomes {
        let (check, state) = match (outcome, journal.contains(id)) {
            (Outcome::Acknowledged, false) => (Check::Acknowledged, "is missing"),
            (Outcome::Rejected { .. }, true) => (Check::Rejected, "has committed"),
            _ => continue,
        };
        violations.push(Violation::on(
            node,
            check,
            &format!("transaction {id} {state}: {outcome:?}"),
        ));
    }
    Ok(violations)
}
