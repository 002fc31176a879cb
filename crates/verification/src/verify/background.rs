//! Schedules background verification within its share of the time.
//!
//! The primary repeatedly passes over all tables. Some tables are urgent: those that DDL has created, rewritten or
//! extended, and those that have received rows written for an earlier definition. They have a separate time budget.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Level;
use synapsedb_core::verify::Budget;
use synapsedb_replica::config::ADDITIONAL_DATABASE_DELAY;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::gaps::Table;

use super::protocol::Participants;
use super::round::Round;
use super::{Comparisons, Job, differences, findings};

/// The minimum pause between two rounds. Further DDL and rows usually follow within it.
const INTERVAL: Duration = Duration::from_secs(3);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The OID of each table, and the version from `table_versions.sql`.
type TableVersions = BTreeMap<Table, (u32, i64)>;

/// Verifies until the server fails.
pub async fn run(comparisons: &Comparisons) -> Result<()> {
    let (node, journal) = (&comparisons.node, &comparisons.journal);
    let versions = table_versions(node).await?;
    let save = async {
        loop {
            journal.save().await;
            tick::rest(SAVE_INTERVAL).await;
        }
    };
    tokio::select! {
        result = schedule(comparisons, versions) => result,
        result = differences::keep_reported(comparisons) => result,
        never = save => never,
    }
}

/// The other members that can take part in an automatic comparison.
pub(super) fn available_members(node: &ThisNode) -> Vec<NodeId> {
    let is_available = |member: &NodeId| {
        *member != node.identity.node
            && node.is_up(*member)
            && node.peers.level_of(*member) >= Some(Level::GAPS)
    };
    node.raft.state().active_nodes().filter(is_available).collect()
}

async fn schedule(comparisons: &Comparisons, mut versions: TableVersions) -> Result<()> {
    let (node, config) = (&comparisons.node, &comparisons.node.config.verify);
    let (epoch, mut budget) = (Instant::now(), Budget::new(config.background_percent));
    let mut urgent_budget = budget;
    let mut ddl = node.applied.last_ddl.watch();
    loop {
        let has_ddl = ddl.borrow_and_update().has_changed();
        tick::rest(INTERVAL).await;
        if has_ddl {
            queue_changed_tables(comparisons, &mut versions).await?;
        }
        if !node.database().is_main() && epoch.elapsed() < ADDITIONAL_DATABASE_DELAY {
            continue;
        }
        let (state, mut members) = (node.raft.state(), available_members(node));
        members.retain(|member| state.gaps.get(*member, node.database()).is_none());
        let now_ms = epoch.elapsed().as_millis() as u64;
        let is_urgent =
            has_urgent_work(comparisons, members.len()) && urgent_budget.allows_urgent(now_ms);
        let is_pass_due = is_pass_due(comparisons, members.len()) && budget.allows(now_ms);
        if members.is_empty() || node.gaps.cause().is_some() || !(is_urgent || is_pass_due) {
            continue;
        }
        let _coordinating = comparisons.coordinating.lock().await;
        let (started, job) = (Instant::now(), Job::automatic(node));
        let participants = Participants::new(comparisons, &job, members);
        if let Err(error) = run_round(&participants, is_urgent, is_pass_due).await {
            tracing::debug!("could not continue background verification: {error:#}");
        }
        participants.end().await;
        let budget = if is_pass_due { &mut budget } else { &mut urgent_budget };
        budget
            .spend(now_ms, started.elapsed().saturating_sub(*job.waited.lock()).as_millis() as u64);
    }
}

async fn run_round(
    participants: &Participants<'_>,
    is_urgent: bool,
    is_pass_due: bool,
) -> Result<()> {
    let (comparisons, mut round) = (participants.comparisons, Round::open(participants).await?);
    let mut result = if is_urgent { round.continue_urgent().await } else { Ok(()) };
    if is_pass_due && result.is_ok() {
        result = round.continue_pass().await;
    }
    round.findings.passes =
        comparisons.node.is_serving_primary().then(|| comparisons.journal.lock().passes.clone());
    findings::share(comparisons, &round.findings).await;
    result
}

fn has_urgent_work(comparisons: &Comparisons, available: usize) -> bool {
    let (node, contents) = (&comparisons.node, &mut *comparisons.journal.lock());
    // These tables need all members.
    if available == node.other_members().len() {
        contents.urgent.extend(node.late_rows.send_replace(Default::default()));
    }
    !contents.urgent.is_empty() || contents.urgent_scan.is_some()
}

fn is_pass_due(comparisons: &Comparisons, available: usize) -> bool {
    let (node, passes) = (&comparisons.node, &comparisons.journal.lock().passes);
    // With all members back, a pass that lacked one of them does not count.
    let last = match available == node.other_members().len() {
        true => passes
            .last_full
            .as_ref()
            .map(|(ended, _)| *ended)
            .filter(|at| Some(*at) == passes.last_ended),
        false => passes.last_ended,
    };
    let (config, rested) = (&node.config.verify, last.and_then(|ended| ended.elapsed().ok()));
    config.background_percent > 0
        && node.is_serving_primary()
        && rested
            .is_none_or(|rested| rested >= Duration::from_millis(config.background_interval_ms))
}

async fn queue_changed_tables(comparisons: &Comparisons, known: &mut TableVersions) -> Result<()> {
    let node = &comparisons.node;
    let before = std::mem::replace(known, table_versions(node).await?);
    let mut contents = comparisons.journal.lock();
    let exists = |table: &Table| {
        known.contains_key(table) || matches!(table.0.as_str(), "pg_catalog" | "synapsedb")
    };
    contents.urgent.retain(exists);
    if node.config.verify.background_percent > 0
        && node.raft.state().primary == Some(node.identity.node)
    {
        let changed = known.iter().filter(|(table, version)| before.get(*table) != Some(*version));
        contents.urgent.extend(changed.map(|(table, _)| table.clone()));
    }
    Ok(())
}

async fn table_versions(node: &ThisNode) -> Result<TableVersions> {
    let rows = node.shared_sql().await?.query(include_str!("sql/table_versions.sql"), &[]).await?;
    Ok(rows.iter().map(|row| ((row.get(1), row.get(2)), (row.get(0), row.get(3)))).collect())
}
