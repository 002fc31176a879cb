//! Exchanges what verification has found, and the facts from which its consequences are decided.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::rfc3339;
use synapsedb_core::gap::TableFacts;
use synapsedb_core::ids::NodeId;
use synapsedb_replica::this_node::gaps::Table;

use super::Comparisons;
use super::api::{JobBody, JobState};
use super::differences::{self, DifferenceKind};
use super::journal::{Passes, display};
use crate::api::sql_words;

const FACTS: &str = "replication.table_facts";
const FINDINGS: &str = "replication.findings";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The findings that a coordinator reports to all members.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Findings {
    /// The tables that are equal on all members, and when the comparison of each began.
    pub(super) equal: Vec<(Table, SystemTime)>,
    /// The other completed tables, with the members that were not found to agree with a majority.
    #[serde(default)]
    pub(super) completed: Vec<(Table, SystemTime, BTreeSet<NodeId>)>,
    /// The tables that differ, with the members that are therefore suspect.
    #[serde(default)]
    pub(super) different: Vec<(Table, BTreeSet<NodeId>)>,
    /// Agents of protocol level 4 require this list of gaps to record. It is always empty.
    #[serde(skip_deserializing)]
    incomplete: Vec<()>,
    pub(super) passes: Option<Passes>,
}

/// Agents of protocol level 4 require the flags. If they are set, such a coordinator only warns of a difference.
#[derive(Serialize)]
struct FactsResponse {
    #[serde(flatten)]
    facts: TableFacts,
    has_writes: bool,
    has_direct_writes: bool,
}

pub(super) fn serve(comparisons: &Arc<Comparisons>) {
    let peers = &comparisons.node.peers;
    peers.serve_json(FACTS, comparisons, async |comparisons, _, table: Table| {
        let facts = own_facts(&comparisons, &table).await.map_err(|error| sql_words(&error));
        facts.map(|facts| FactsResponse { facts, has_writes: true, has_direct_writes: true })
    });
    peers.serve_json(FINDINGS, comparisons, async |comparisons, _, findings: Findings| {
        receive(&comparisons, &findings).await.map_err(|error| sql_words(&error))
    });
}

/// Returns a member's information about its copy of a table.
pub(super) async fn facts(
    comparisons: &Comparisons,
    member: NodeId,
    table: &Table,
) -> Result<TableFacts> {
    if member == comparisons.node.identity.node {
        return own_facts(comparisons, table).await;
    }
    comparisons.node.peers.call_json(member, FACTS, table, CALL_TIMEOUT).await
}

/// Reports findings to the running members. A later comparison repeats what a member has missed.
pub(super) async fn share(comparisons: &Comparisons, findings: &Findings) {
    let node = &comparisons.node;
    let members = node.other_members().into_keys().filter(|member| node.is_up(*member));
    let calls: Vec<_> = members
        .map(|member| node.peers.call_json::<()>(member, FINDINGS, findings, CALL_TIMEOUT))
        .collect();
    let (own, others) = tokio::join!(receive(comparisons, findings), join_all(calls));
    for error in others.into_iter().chain([own]).filter_map(Result::err) {
        tracing::debug!("could not report the result of a verification: {error:#}");
    }
}

/// Reports the equal tables of an operator's comparison. Background verification examines the differing ones.
pub(super) async fn share_job(comparisons: &Comparisons, job: &JobBody, started: SystemTime) {
    let mut tables = BTreeMap::new();
    for part in &job.tables {
        let table = (part.schema.clone(), part.name.clone());
        if part.different > 0 && comparisons.node.config.verify.background_percent > 0 {
            comparisons.journal.lock().urgent.insert(table.clone());
        }
        *tables.entry(table).or_insert(true) &= part.is_equal();
    }
    comparisons.journal.save().await;
    if job.state == JobState::Done && job.unreachable.is_empty() {
        let equal = tables
            .into_iter()
            .filter_map(|(table, is_equal)| is_equal.then_some((table, started)))
            .collect();
        share(comparisons, &Findings { equal, ..Findings::default() }).await;
    }
}

async fn receive(comparisons: &Comparisons, findings: &Findings) -> Result<()> {
    let node = &comparisons.node;
    if let Some(passes) = &findings.passes {
        comparisons.journal.lock().passes = passes.clone();
    }
    for (table, started) in &findings.equal {
        comparisons.resolve_equal(&display(table));
        differences::clear(comparisons, table, *started, true).await?;
        if node.gaps.concerns(table) {
            comparisons.repair_due.notify_one();
        }
    }
    for (table, started, unconfirmed) in &findings.completed {
        if !unconfirmed.contains(&node.identity.node) {
            differences::clear(comparisons, table, *started, false).await?;
        }
    }
    for (table, suspects) in &findings.different {
        if !comparisons.differences.contains(table) {
            let difference = format!("{} at {}", display(table), rfc3339(SystemTime::now()));
            comparisons.journal.lock().passes.last_difference = Some(difference);
            comparisons.journal.save().await;
        }
        let is_suspect = suspects.contains(&node.identity.node);
        let kind = if is_suspect { DifferenceKind::Suspect } else { DifferenceKind::Different };
        differences::record(comparisons, table, kind).await?;
    }
    Ok(())
}

async fn own_facts(comparisons: &Comparisons, table: &Table) -> Result<TableFacts> {
    let (node, terms, here) =
        (&comparisons.node, &comparisons.recent.terms, comparisons.node.identity.node);
    let row = node
        .shared_sql()
        .await?
        .query_one(include_str!("sql/table_facts.sql"), &[&table.0, &table.1])
        .await?;
    let has_orphans =
        terms.has_unreverted_orphans(here, comparisons.recent.spools.tails().get(here)).await?;
    Ok(TableFacts {
        is_stable: terms.is_checked() && !has_orphans && node.activity.is_publishing(),
        lacks_changes: row.get(0) || node.gaps.concerns(table),
        has_partial_updates: row.get(1),
    })
}
