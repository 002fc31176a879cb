//! Exchanges what verification has found, and the facts from which its consequences are decided.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use synapsedb_core::gap::{Repair, TableFacts};
use synapsedb_core::ids::NodeId;
use synapsedb_replica::this_node::gaps::{self, Table};

use super::Comparisons;
use super::api::{JobBody, JobState};
use super::journal::{Passes, display};
use crate::api::sql_words;

const FACTS: &str = "replication.table_facts";
const FINDINGS: &str = "replication.findings";
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// What a coordinator reports to all members.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Findings {
    /// The tables that are equal on all members, and when the comparison of each began.
    pub(super) equal: Vec<(Table, SystemTime)>,
    /// The members that are incomplete in a table.
    pub(super) incomplete: Vec<(NodeId, Table, Repair)>,
    pub(super) passes: Option<Passes>,
}

pub(super) fn serve(comparisons: &Arc<Comparisons>) {
    let peers = &comparisons.node.peers;
    peers.serve_json(FACTS, comparisons, async |comparisons, _, table: Table| {
        own_facts(&comparisons, &table).await.map_err(|error| sql_words(&error))
    });
    peers.serve_json(FINDINGS, comparisons, async |comparisons, _, findings: Findings| {
        receive(&comparisons, &findings).await.map_err(|error| sql_words(&error))
    });
}

/// What a member knows about its copy of a table.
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
        if part.left > 0 && comparisons.node.config.verify.background_percent > 0 {
            comparisons.journal.lock().urgent.insert(table.clone());
        }
        *tables.entry(table).or_insert(true) &= part.is_equal();
    }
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
    let mut equal = BTreeMap::new();
    for (table, started) in &findings.equal {
        comparisons.journal.lock().different.remove(table);
        comparisons.resolve_equal(&display(table));
        equal.insert(display(table), *started);
        if node.gaps.concerns(table) {
            comparisons.repair_due.notify_one();
        }
    }
    let (client, names) = (node.shared_sql().await?, Vec::from_iter(equal.keys()));
    for row in client.query(include_str!("sql/table_oids.sql"), &[&names]).await? {
        node.table_writes.prune(row.get(1), equal[row.get::<_, &str>(0)]);
    }
    for (member, (schema, name), repair) in &findings.incomplete {
        if *member == node.identity.node {
            let may_repair = *repair == Repair::Automatic;
            client
                .execute(include_str!("sql/record_difference.sql"), &[schema, name, &may_repair])
                .await?;
            gaps::load(node).await?;
        }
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
    let is_known = comparisons.journal.lock().writes.is_some();
    // The publisher does not see the catalog rows of large objects.
    let writes = match table.0.as_str() {
        "pg_catalog" | "synapsedb" => Some(true),
        _ => row
            .get::<_, Option<u32>>(0)
            .and_then(|relation| node.table_writes.all().remove(&relation)),
    };
    Ok(TableFacts {
        is_stable: is_known && terms.is_checked() && !has_orphans && node.activity.is_publishing(),
        lacks_changes: row.get(1) || node.gaps.concerns(table),
        has_writes: writes.is_some(),
        has_direct_writes: writes == Some(true),
        has_partial_updates: row.get(2),
    })
}
