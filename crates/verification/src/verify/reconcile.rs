//! Compares the tables in which this node has a gap with the nodes that have all their changes, and copies the rows
//! whose changes were quarantined. Any other row that differs may be the last good copy, and is left unchanged.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::gaps::{Table, TableGap};

use super::journal::display;
use super::protocol::{Participants, TableDefinition};
use super::quarantined_rows::QuarantinedRows;
use super::table::{self, RepairSource, Slice};
use super::{Comparisons, Job, background, findings, job};

/// The state of a gap's tables afterwards. With several tables, the greatest value applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reconciled {
    Equal,
    /// Another attempt is needed.
    Unconfirmed,
    /// Only rows without a quarantined change differ, so an operator must decide.
    Unexplained,
    /// Rows differ because of quarantined changes, and none could be copied.
    Different,
    /// The table need not be equal on all nodes: it is excluded, or belongs to an extension.
    Incomparable,
}

/// # Errors
/// No suitable node is running, or the comparison failed.
pub(crate) async fn run(comparisons: &Comparisons, gap: &TableGap) -> Result<Reconciled> {
    let _coordinating = comparisons.coordinating.lock().await;
    let (job, sources) =
        (Job::automatic(&comparisons.node), sources(comparisons, gap.table.clone()).await);
    ensure!(!sources.is_empty(), "no running node has all changes");
    let participants = Participants::new(comparisons, &job, sources);
    let result = reconcile(&participants, gap).await;
    participants.end().await;
    result
}

/// The running members that have all changes of a table, and are not corrupt.
pub(crate) async fn sources(comparisons: &Comparisons, table: Option<Table>) -> Vec<NodeId> {
    let (table, mut sources) = (table.unwrap_or_default(), Vec::new());
    let (state, database) = (comparisons.node.raft.state(), comparisons.node.database());
    for member in background::available_members(&comparisons.node) {
        if state.suspects.get(member, database).is_some_and(|suspicion| suspicion.is_corrupt) {
            continue;
        }
        let facts = findings::facts(comparisons, member, &table).await;
        sources.extend(facts.is_ok_and(|facts| facts.is_reference()).then_some(member));
    }
    sources
}

async fn reconcile(participants: &Participants<'_>, gap: &TableGap) -> Result<Reconciled> {
    let (comparisons, here) = (participants.comparisons, participants.here());
    let epoch = comparisons.node.raft.state().epoch;
    if let Some(reason) = participants.barrier().await? {
        bail!(reason);
    }
    ensure!(
        findings::facts(comparisons, here, &Table::default()).await?.is_stable,
        "this node is still recovering"
    );
    let mut wanted = gap.table.as_ref().map(|(schema, name)| quote::qualified(schema, name));
    let mut tables = job::describe_all(participants, wanted.as_ref()).await?;
    if wanted.is_some() && !tables.values().any(must_be_equal) {
        let client = comparisons.node.shared_sql().await?;
        if !client.query(include_str!("sql/is_logged_table.sql"), &[&wanted]).await?.is_empty() {
            return Ok(Reconciled::Incomparable);
        } else if !gap.existed {
            // The table may have another name by now.
            (wanted, tables) = (None, job::describe_all(participants, None).await?);
        }
    }
    let mut result = Reconciled::Equal;
    for (name, definitions) in &tables {
        if !name.is_stored_on(here) || !must_be_equal(definitions) {
            continue;
        }
        let definition =
            job::common_definition(participants, &tables, name).with_context(|| {
                format!("the definition of table {} differs", display(&name.table()))
            })?;
        result = result.max(match reconcile_table(participants, definition).await? {
            // The gap's changes may have been meant for any of the tables.
            Reconciled::Unexplained if gap.table != Some(name.table()) => Reconciled::Different,
            other => other,
        });
    }
    ensure!(comparisons.node.raft.state().epoch == epoch, "the primary has changed");
    ensure!(
        job::describe_all(participants, wanted.as_ref()).await? == tables,
        "the schema has changed"
    );
    Ok(result)
}

fn must_be_equal(definitions: &BTreeMap<NodeId, TableDefinition>) -> bool {
    definitions.values().any(TableDefinition::must_be_equal)
}

async fn reconcile_table(
    participants: &Participants<'_>,
    definition: &TableDefinition,
) -> Result<Reconciled> {
    let (comparisons, here) = (participants.comparisons, participants.here());
    let (state, table) = (comparisons.node.raft.state(), definition.table.table());
    let mut nodes = Vec::new();
    for &member in &participants.nodes {
        if member != here
            && definition.table.is_stored_on(member)
            && findings::facts(comparisons, member, &table).await?.is_reference()
        {
            nodes.push(member);
        }
    }
    // A suspect node can prevent the copy of a row by disagreeing, but confirms nothing.
    let mut sources = nodes.clone();
    sources.retain(|member| state.suspects.get(*member, comparisons.node.database()).is_none());
    sources.sort_by_key(|member| Some(*member) != state.primary);
    let &source = sources.first().with_context(|| {
        format!("no running node that is not suspect has all changes of table {}", display(&table))
    })?;
    nodes.push(here);
    let quarantined = QuarantinedRows::load(&comparisons.node, definition).await?;
    let from = Some(RepairSource { node: source, only: Some(&quarantined) });
    let compared = Participants { nodes, ..*participants };
    let outcome = table::verify(&compared, definition, from, Slice::default()).await?;
    sources.retain(|member| {
        let is_pair = |node: NodeId| node == here || node == *member;
        outcome.disagreements.iter().all(|row| row.among(is_pair).is_none())
    });
    let body = &outcome.body;
    // Before a retry, this node would also equal a node that has lost a quarantined row.
    let must_retry = outcome.has_failed_repair && quarantined.has_unapplied;
    let Some(&equal) = sources.first().filter(|_| !must_retry) else {
        return Ok(match outcome.has_failed_repair || quarantined.has_unidentified {
            true if body.repaired > 0 => Reconciled::Unconfirmed,
            true => Reconciled::Different,
            false => Reconciled::Unexplained,
        });
    };
    let facts = findings::facts(comparisons, equal, &table).await?;
    // A row that changes at every check has been overwritten by replication, but perhaps only in part.
    let is_decided =
        body.undecided == 0 && (body.in_flight == 0 || !facts.has_partial_updates && !body.keyless);
    Ok(if is_decided && facts.is_reference() { Reconciled::Equal } else { Reconciled::Unconfirmed })
}
