//! Tracks the tables that differ or are corrupt on this node, and reports to the cluster whether the node is suspect.
//!
//! `synapsedb.differing_table` is authoritative. The cluster state has a summary, by which routers avoid the node.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use synapsedb_core::state::{Command, Level};
use synapsedb_core::suspect::Suspicion;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::gaps::Table;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until};

use super::Comparisons;
use super::journal::display;

/// How often known differences are reloaded, because their tables may have been dropped, renamed or excluded.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The kind of difference that verification has found in a table, in order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DifferenceKind {
    /// The nodes differ. This only causes a warning.
    Different,
    /// This node differs from a majority that includes the primary.
    Suspect,
    /// This node cannot read the table.
    Corrupt,
}

impl DifferenceKind {
    fn name(self) -> &'static str {
        match self {
            Self::Different => "different",
            Self::Suspect => "suspect",
            Self::Corrupt => "corrupt",
        }
    }
}

/// The cached contents of `synapsedb.differing_table`.
#[derive(Default)]
pub(super) struct Differences {
    known: watch::Sender<BTreeMap<Table, DifferenceKind>>,
    loading: Mutex<()>,
}

impl Differences {
    pub(super) fn contains(&self, table: &Table) -> bool {
        self.known.borrow().contains_key(table)
    }

    pub(super) fn table_names(&self) -> Vec<String> {
        self.known.borrow().keys().map(display).collect()
    }

    fn suspicion(&self) -> Option<Suspicion> {
        let known = self.known.borrow();
        let (table, kind) = known.iter().max_by_key(|(_, kind)| **kind)?;
        let defect = match kind {
            DifferenceKind::Different => return None,
            DifferenceKind::Suspect => "differs from the majority",
            DifferenceKind::Corrupt => "is corrupt",
        };
        let cause = format!("table {} {defect}", display(table));
        Some(Suspicion { cause, is_corrupt: *kind == DifferenceKind::Corrupt })
    }
}

/// The warnings for `status`. The main database reports them for all databases, since the others can be suspended.
pub fn warnings(node: &ThisNode) -> Vec<String> {
    let (state, here, mut warnings) = (node.raft.state(), node.identity.node, Vec::new());
    for (id, suspicion) in state.suspects.of(here).filter(|_| node.database().is_main()) {
        let database = state.databases.existing.get(&id);
        let place = database.map(|database| format!(" in database \"{}\"", database.name));
        let effect = match state.primary == Some(here) {
            true => "The node still serves clients",
            false => "The node serves no reads of the database",
        };
        let remedy = match suspicion.is_corrupt {
            true => format!("Check the disk, then run `synapsedb node reseed {here}`"),
            false => "Choose the correct node with `synapsedb verify TABLE --repair --from NODE`, or exclude the \
                      table with synapsedb.set_verification()"
                .to_owned(),
        };
        let (place, cause) = (place.unwrap_or_default(), &suspicion.cause);
        warnings
            .push(format!("suspect{place}: {cause}. {effect}, and no rows were changed. {remedy}"));
    }
    warnings
}

/// Reads the differences from the server.
pub(crate) async fn load(comparisons: &Comparisons) -> Result<()> {
    let _loading = comparisons.differences.loading.lock().await;
    let client = comparisons.node.shared_sql().await?;
    let mut known = BTreeMap::new();
    for row in client.query(include_str!("sql/differences.sql"), &[]).await? {
        let kind = match row.get::<_, &str>(2) {
            "corrupt" => DifferenceKind::Corrupt,
            "suspect" => DifferenceKind::Suspect,
            _ => DifferenceKind::Different,
        };
        known.insert((row.get(0), row.get(1)), kind);
    }
    comparisons.differences.known.send_replace(known);
    Ok(())
}

pub(super) async fn record(
    comparisons: &Comparisons,
    table: &Table,
    kind: DifferenceKind,
) -> Result<()> {
    let client = comparisons.node.shared_sql().await?;
    client
        .execute(include_str!("sql/record_difference.sql"), &[&table.0, &table.1, &kind.name()])
        .await?;
    load(comparisons).await
}

/// Ends a suspicion that is older than the comparison, and the warning too if the table `is_equal_everywhere`.
pub(super) async fn clear(
    comparisons: &Comparisons,
    table: &Table,
    started: SystemTime,
    is_equal_everywhere: bool,
) -> Result<()> {
    if !comparisons.differences.contains(table) {
        return Ok(());
    }
    let (client, sql) =
        (comparisons.node.shared_sql().await?, include_str!("sql/clear_difference.sql"));
    client.execute(sql, &[&table.0, &table.1, &started, &is_equal_everywhere]).await?;
    load(comparisons).await
}

/// Keeps the cluster state and the metric up to date until the server fails.
pub(super) async fn keep_reported(comparisons: &Comparisons) -> Result<()> {
    load(comparisons).await?;
    let (node, mut known) = (&comparisons.node, comparisons.differences.known.subscribe());
    let (mut states, mut reloaded) = (node.raft.watch(), Instant::now());
    let mut ddl = node.applied.last_ddl.watch();
    loop {
        let suspicion = comparisons.differences.suspicion();
        let is_listed = node.raft.state().suspects.of(node.identity.node).next().is_some();
        comparisons.metrics.suspect.set(i64::from(is_listed || suspicion.is_some()));
        let result = report(node, suspicion).await;
        if let Err(error) = &result {
            tracing::debug!("could not report whether this node is suspect: {error:#}");
        }
        let must_reload = result.is_err() || !known.borrow().is_empty();
        tokio::select! {
            changed = known.changed() => changed?,
            changed = states.changed() => changed?,
            // The database may be suspended before the next reload.
            Ok(()) = ddl.changed(), if must_reload => load(comparisons).await?,
            () = sleep_until(reloaded + RELOAD_INTERVAL), if must_reload => {
                load(comparisons).await?;
                reloaded = Instant::now();
            }
        }
    }
}

async fn report(node: &ThisNode, suspicion: Option<Suspicion>) -> Result<()> {
    let (state, here, database) = (node.raft.state(), node.identity.node, node.database());
    // A rolling update may still return the drained node to a version that cannot read the command.
    let is_updating = state.level < Level::CONTAINMENT && !state.maintenance.is_empty();
    if is_updating || suspicion.as_ref() == state.suspects.get(here, database) {
        return Ok(());
    }
    let command = Command::SetSuspicion { node: here, database, suspicion: suspicion.clone() };
    node.raft.propose(command).await?;
    match suspicion {
        Some(Suspicion { cause, .. }) => tracing::error!("this node is suspect: {cause}"),
        None => tracing::info!("this node is no longer suspect"),
    }
    Ok(())
}
