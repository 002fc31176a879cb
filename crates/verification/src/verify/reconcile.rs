//! Compares the tables in which this node has a gap with a node that has all their changes, and copies differing rows.

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_core::gap::TableFacts;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::gaps::{Table, TableGap};

use super::journal::display;
use super::protocol::{Participants, TableName};
use super::table::{self, Slice};
use super::{Comparisons, Job, background, findings, job};

/// The state of a gap's tables afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reconciled {
    Equal,
    /// Rows differ, and none could be copied.
    Different,
    /// Another attempt is needed.
    Unconfirmed,
    /// Verification does not cover the table, which belongs to an extension, for example.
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
    if gap.is_difference && matches!(result, Ok(Reconciled::Equal)) {
        // A comparison of all members ends the warning about the table.
        comparisons.journal.lock().urgent.extend(gap.table.clone());
    }
    result
}

/// The running members that have all changes of a table.
pub(crate) async fn sources(comparisons: &Comparisons, table: Option<Table>) -> Vec<NodeId> {
    let (table, mut sources) = (table.unwrap_or_default(), Vec::new());
    for member in background::available_members(&comparisons.node) {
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
    if tables.is_empty() {
        let client = comparisons.node.shared_sql().await?;
        if !client.query(include_str!("sql/is_logged_table.sql"), &[&wanted]).await?.is_empty() {
            return Ok(Reconciled::Incomparable);
        } else if !gap.existed {
            // The table may have another name by now.
            (wanted, tables) = (None, job::describe_all(participants, None).await?);
        }
    }
    let (mut is_equal, mut is_stuck) = (true, false);
    for name in tables.keys().filter(|name| is_stored(name, here)) {
        let (source, facts) = choose_source(participants, name).await?;
        let pair = Participants { nodes: vec![source, here], ..*participants };
        let definition =
            job::common_definition(participants, &tables, name).with_context(|| {
                format!("the definition of table {} differs", display(&name.table()))
            })?;
        let body =
            table::verify(&pair, definition, gap.may_repair.then_some(source), Slice::default())
                .await?
                .body;
        is_stuck |= body.left > 0 && body.repaired == 0;
        // A row that changes at every check has been overwritten by replication, but perhaps only in part.
        is_equal &=
            body.is_equal() && (body.in_flight == 0 || !facts.has_partial_updates && !body.keyless);
        is_equal &= findings::facts(comparisons, source, &name.table()).await?.is_reference();
    }
    ensure!(comparisons.node.raft.state().epoch == epoch, "the primary has changed");
    ensure!(
        job::describe_all(participants, wanted.as_ref()).await? == tables,
        "the schema has changed"
    );
    Ok(match (is_equal, is_stuck) {
        (true, _) => Reconciled::Equal,
        (false, true) => Reconciled::Different,
        (false, false) => Reconciled::Unconfirmed,
    })
}

/// Prefers the primary, whose rows the clients have seen.
async fn choose_source(
    participants: &Participants<'_>,
    name: &TableName,
) -> Result<(NodeId, TableFacts)> {
    let (primary, mut members) =
        (participants.comparisons.node.raft.state().primary, participants.nodes.clone());
    members.retain(|member| *member != participants.here() && is_stored(name, *member));
    members.sort_by_key(|member| Some(*member) != primary);
    for member in members {
        let facts = findings::facts(participants.comparisons, member, &name.table()).await?;
        if facts.is_reference() {
            return Ok((member, facts));
        }
    }
    bail!("no running node has all changes of table {}", display(&name.table()))
}

fn is_stored(name: &TableName, node: NodeId) -> bool {
    name.part.as_ref().is_none_or(|part| part.nodes.contains(&node))
}
