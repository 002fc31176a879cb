//! Coordinates a comparison: selects the nodes and tables, and determines the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use synapsedb_cluster::http::api::rfc3339;
use synapsedb_core::ids::NodeId;

use super::api::{JobState, TableBody, UnreachableBody, Verdict};
use super::protocol::{Participants, Request, RequestError, TableDefinition, TableName};
use super::{Comparisons, Job, table};

/// How often differing table definitions are queried again, since DDL may be in transit.
const DESCRIPTIONS_MAX: usize = 3;

/// The tables of every node.
pub(super) type Tables = BTreeMap<TableName, BTreeMap<NodeId, TableDefinition>>;

/// Runs a comparison until it finishes, fails or is canceled.
pub(super) async fn run(comparisons: &Comparisons, job: &Job) {
    job.update(|body| body.state = JobState::Running);
    comparisons.metrics.jobs.inc();
    let mut participants =
        Participants::new(comparisons, job, comparisons.node.other_members().into_keys().collect());
    let ended = compare(&mut participants, job).await;
    participants.end().await;
    job.update(|body| {
        body.nodes = participants.nodes.iter().map(|node| node.get()).collect();
        body.finished_at = Some(rfc3339(SystemTime::now()));
        match ended {
            Ok(()) => {
                body.state = JobState::Done;
                body.verdict = Some(verdict(&body.tables, &body.unreachable));
            }
            Err(RequestError::Cancelled) => body.state = JobState::Cancelled,
            Err(RequestError::Failed(reason) | RequestError::Lost { reason, .. }) => {
                comparisons.metrics.failures.inc();
                body.state = JobState::Failed;
                body.error = Some(reason);
            }
        }
    });
    let body = job.body();
    tracing::info!(id = %job.id, state = ?body.state, verdict = ?body.verdict, rows = body.progress.rows,
        different = body.progress.different, "finished comparing the nodes");
}

fn verdict(tables: &[TableBody], unreachable: &[UnreachableBody]) -> Verdict {
    let incomplete = |table: &TableBody| table.error.is_some() || table.undecided > 0;
    if tables.iter().any(|table| table.left > 0 || table.schema_difference.is_some()) {
        Verdict::Different
    } else if !unreachable.is_empty() || tables.iter().any(incomplete) {
        Verdict::Incomplete
    } else if tables.iter().any(|table| table.different > 0) {
        Verdict::Repaired
    } else {
        Verdict::Equal
    }
}

async fn compare(participants: &mut Participants<'_>, job: &Job) -> Result<(), RequestError> {
    let asked = job.body();
    let from = asked.repair_from.and_then(NodeId::new);
    let tables = loop {
        match describe_all(participants, asked.table.as_ref()).await {
            Ok(tables) => break tables,
            Err(error) => without(participants, job, from, error)?,
        }
    };
    if let Some(name) = asked.table.as_ref().filter(|_| tables.is_empty()) {
        return Err(RequestError::Failed(format!(
            "table {name} does not exist on any node; specify the name as in SQL, schema-qualified if necessary"
        )));
    }
    job.update(|body| body.progress.tables = tables.len());
    for (name, described) in tables {
        job.update(|body| body.progress.table = Some(format!("{}.{}", name.schema, name.name)));
        let body = compare_table(participants, job, from, &name, described).await?;
        job.update(|job| {
            job.progress.tables_done += 1;
            job.tables.extend(body);
        });
    }
    job.update(|body| body.progress.table = None);
    Ok(())
}

/// Compares a table on the reachable nodes; `None` if the table is dropped meanwhile.
async fn compare_table(
    participants: &mut Participants<'_>,
    job: &Job,
    from: Option<NodeId>,
    name: &TableName,
    mut described: BTreeMap<NodeId, TableDefinition>,
) -> Result<Option<TableBody>, RequestError> {
    loop {
        if let Some(difference) = schema_difference(&participants.nodes, &described) {
            return Ok(Some(table::body(name, Some(difference), None)));
        }
        let Some(here) = described.get(&participants.here()) else { return Ok(None) };
        let source = from.map(|node| table::RepairSource { node, only: None });
        let wanted = here.is_excluded.then(|| name.quoted());
        let error = match table::verify(participants, here, source, table::Slice::default()).await {
            Ok(outcome) => return Ok(Some(outcome.body)),
            Err(RequestError::Failed(reason)) => {
                match describe_all(participants, wanted.as_ref()).await {
                    // The table was altered or dropped while it was compared.
                    Ok(mut tables) => match tables.remove(name) {
                        None => return Ok(None),
                        Some(same) if same == described => {
                            return Ok(Some(table::body(name, None, Some(reason))));
                        }
                        Some(other) => {
                            described = other;
                            continue;
                        }
                    },
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        without(participants, job, from, error)?;
    }
}

/// Continues without a lost node, if possible.
fn without(
    participants: &mut Participants<'_>,
    job: &Job,
    from: Option<NodeId>,
    error: RequestError,
) -> Result<(), RequestError> {
    let RequestError::Lost { node, reason } = error else { return Err(error) };
    participants.nodes.retain(|other| *other != node);
    job.update(|body| {
        body.unreachable.push(UnreachableBody { node: node.get(), reason: reason.clone() });
    });
    if from == Some(node) {
        return Err(RequestError::Failed(format!(
            "the node to repair from is unreachable: {reason}"
        )));
    }
    if participants.nodes.len() < 2 {
        return Err(RequestError::Failed(format!(
            "there is no other node to compare with: {reason}"
        )));
    }
    Ok(())
}

/// The tables of all nodes. Differing definitions are queried again after all DDL has arrived.
pub(super) async fn describe_all(
    participants: &Participants<'_>,
    wanted: Option<&String>,
) -> Result<Tables, RequestError> {
    let mut round = 1;
    loop {
        let ask = Request::Tables { wanted: wanted.cloned() };
        let answers: BTreeMap<NodeId, Vec<TableDefinition>> = participants.ask_all(ask).await?;
        let mut tables = Tables::new();
        for (node, described) in answers {
            for table in described {
                let definitions = tables.entry(table.table.clone()).or_default();
                // Every node has the relations of large objects, but lists them only if it has such objects.
                if matches!(table.table.schema.as_str(), "pg_catalog" | "synapsedb") {
                    definitions
                        .extend(participants.nodes.iter().map(|node| (*node, table.clone())));
                }
                definitions.insert(node, table);
            }
        }
        tables.retain(|_, of| wanted.is_some() || of.values().all(|table| !table.is_excluded));
        let differ = |of: &BTreeMap<NodeId, TableDefinition>| {
            schema_difference(&participants.nodes, of).is_some()
        };
        if round >= DESCRIPTIONS_MAX || !tables.values().any(differ) {
            return Ok(tables);
        }
        round += 1;
        // If a node is not applying, either the row comparison reports that, or the missing DDL is the cause.
        participants.barrier().await?;
    }
}

/// The definition of a table, if it is the same on all participants.
pub(super) fn common_definition<'t>(
    participants: &Participants<'_>,
    tables: &'t Tables,
    name: &TableName,
) -> Option<&'t TableDefinition> {
    let described = tables.get(name)?;
    described
        .get(&participants.here())
        .filter(|_| schema_difference(&participants.nodes, described).is_none())
}

/// How a table differs between the nodes, as a sentence.
fn schema_difference(
    nodes: &[NodeId],
    described: &BTreeMap<NodeId, TableDefinition>,
) -> Option<String> {
    let missing: Vec<_> = nodes
        .iter()
        .filter(|node| !described.contains_key(node))
        .map(ToString::to_string)
        .collect();
    if !missing.is_empty() {
        return Some(format!("the table does not exist on node {}", missing.join(" and ")));
    }
    let mut all = nodes.iter().filter_map(|node| Some((node, described.get(node)?)));
    let (first, expected) = all.next()?;
    let (other, found) = all.find(|(_, found)| *found != expected)?;
    let columns = |described: &TableDefinition| -> BTreeSet<String> {
        described
            .columns
            .iter()
            .chain(&described.generated)
            .map(|column| format!("{} {}", column.name, column.r#type))
            .collect()
    };
    let (expected_columns, found_columns) = (columns(expected), columns(found));
    let only = |some: &BTreeSet<String>, others: &BTreeSet<String>| {
        let only: Vec<_> = some.difference(others).cloned().collect();
        if only.is_empty() { "nothing".to_owned() } else { only.join(", ") }
    };
    Some(if (expected.kind, expected.is_excluded) != (found.kind, found.is_excluded) {
        format!(
            "the kind of relation or its exclusion differs between node {first} and node {other}"
        )
    } else if expected_columns == found_columns {
        format!("the primary key differs between node {first} and node {other}")
    } else {
        format!(
            "the columns differ: only node {first} has {}, only node {other} has {}",
            only(&expected_columns, &found_columns),
            only(&found_columns, &expected_columns)
        )
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::protocol::{TableKind, TypedColumn};
    use super::*;

    fn described(columns: &[(&str, &str)], key: &[(&str, &str)]) -> TableDefinition {
        let all = |all: &[(&str, &str)]| {
            let column = |(name, kind): &(&str, &str)| TypedColumn {
                name: (*name).to_owned(),
                r#type: (*kind).to_owned(),
            };
            all.iter().map(column).collect()
        };
        let table = TableName { schema: "public".to_owned(), name: "t".to_owned(), part: None };
        TableDefinition {
            table,
            columns: all(columns),
            generated: Vec::new(),
            key: all(key),
            kind: TableKind::Ordinary,
            is_excluded: false,
        }
    }

    #[test]
    fn differing_table_definitions_are_described() {
        let nodes = [1, 2].map(|number| NodeId::new(number).unwrap());
        let of = |first: &TableDefinition, second: &TableDefinition| {
            let both = [(nodes[0], first.clone()), (nodes[1], second.clone())].into();
            schema_difference(&nodes, &both)
        };
        let id = [("id", "integer")];
        let one = described(&[("id", "integer"), ("v", "text")], &id);
        assert_eq!(of(&one, &one), None);
        assert_eq!(
            schema_difference(&nodes, &[(nodes[0], one.clone())].into()).unwrap(),
            "the table does not exist on node 2"
        );
        assert_eq!(
            of(&one, &described(&id, &id)).unwrap(),
            "the columns differ: only node 1 has v text, only node 2 has nothing"
        );
        assert!(
            of(&one, &described(&[("id", "integer"), ("v", "text")], &[])).unwrap().contains("key")
        );
    }

    #[test]
    fn incomplete_comparison_is_not_reported_as_equal() {
        let table = |change: fn(&mut TableBody)| {
            let mut table = TableBody::default();
            change(&mut table);
            table
        };
        let lost = [UnreachableBody { node: 3, reason: String::new() }];
        let one = |table| verdict(&[TableBody::default(), table], &[]);
        assert_eq!(one(table(|_| ())), Verdict::Equal);
        assert_eq!(one(table(|table| table.in_flight = 1)), Verdict::Equal);
        assert_eq!(verdict(&[], &lost), Verdict::Incomplete);
        assert_eq!(one(table(|table| table.undecided = 1)), Verdict::Incomplete);
        assert_eq!(one(table(|table| table.error = Some(String::new()))), Verdict::Incomplete);
        assert_eq!(one(table(|table| table.different = 1)), Verdict::Repaired);
        assert_eq!(
            one(table(|table| table.schema_difference = Some(String::new()))),
            Verdict::Different
        );
        let left = table(|table| (table.different, table.left) = (2, 1));
        assert_eq!(verdict(&[left], &lost), Verdict::Different);
    }
}
