//! Closes this node's gaps: compares each affected table with the nodes that have all its changes, and copies
//! the rows whose changes were quarantined.
//!
//! A successful retry does not close a gap, because later changes have overtaken the retried one. Only equality does,
//! or an operator's command.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::gaps::{self, TableGap};
use tokio::time::{Instant, sleep, timeout};

use super::obsolete::move_to_conflict_log;
use super::quarantine::{self, RetryOutcome};
use super::verify::reconcile::{self, Reconciled};
use super::verify::{Comparisons, differences};

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The minimum and maximum pause after an unsuccessful attempt, as multiples of its duration. The
/// pause doubles each time.
const PAUSE_FACTORS: (u32, u32) = (2, 64);

/// Reports and closes gaps until the server fails.
pub async fn run(comparisons: &Comparisons) -> Result<()> {
    let node = &comparisons.node;
    tokio::try_join!(keep_reported(node), keep_loaded(node), keep_repairing(comparisons)).map(drop)
}

/// The warning for `status`, if this node is incomplete.
pub fn warning(node: &ThisNode) -> Option<String> {
    let (cause, here) = (node.gaps.cause()?, node.identity.node);
    let effect = match (node.raft.state().primary == Some(here), node.is_blocked()) {
        (true, true) => "The endpoints reject the database",
        (false, true) => "It serves no reads, and takes over only if no complete node can",
        (_, false) => "It still serves clients",
    };
    let remedy = "Fix the cause that `synapsedb repl quarantine` shows, and check other rows with `synapsedb verify`";
    Some(format!(
        "incomplete: {cause}. {effect}. {remedy}; `synapsedb repl skip --all --node {here}` accepts the loss"
    ))
}

/// Discards all quarantined changes and gaps, and returns their number.
pub(super) async fn skip_all(node: &ThisNode) -> Result<usize> {
    // This node would become the source from which the primary's rows are overwritten.
    let state = node.raft.state();
    if let Some(primary) =
        state.primary.filter(|primary| *primary != node.identity.node && node.is_up(*primary))
    {
        ensure!(
            state.gaps.get(primary, node.database()).is_none(),
            "the primary, node {primary}, is incomplete too; nothing was changed. Accept the loss on that node first"
        );
    }
    let row = node.shared_sql().await?.query_one(include_str!("sql/all_gap_ids.sql"), &[]).await?;
    let ids: Vec<i64> = row.get(0);
    close(node, &ids, "An operator has accepted the loss").await?;
    // The routers follow the cluster state. Without a majority, the report follows later.
    let _ = timeout(REPORT_TIMEOUT, gaps::report(node)).await;
    tracing::warn!(count = ids.len(), "discarded all quarantined changes and gaps on request");
    Ok(ids.len())
}

/// Closes the gap of a change that an operator has retried, if no running node could confirm the result.
pub(super) async fn accept_retry(comparisons: &Comparisons, id: i64) -> Result<()> {
    let client = comparisons.node.shared_sql().await?;
    let Some(row) = client.query_opt(include_str!("sql/gap_table.sql"), &[&id]).await? else {
        return Ok(());
    };
    if reconcile::sources(comparisons, row.get::<_, Option<String>>(0).zip(row.get(1)))
        .await
        .is_empty()
    {
        client.execute(include_str!("sql/close_gaps.sql"), &[&vec![id]]).await?;
    }
    comparisons.repair_due.notify_one();
    Ok(())
}

async fn keep_reported(node: &ThisNode) -> Result<()> {
    let (mut known, mut states) = (node.gaps.watch(), node.raft.watch());
    loop {
        let is_listed = !node.raft.state().gaps.is_complete(node.identity.node);
        node.metrics.incomplete.set(i64::from(is_listed || node.gaps.cause().is_some()));
        gaps::report(node).await?;
        tokio::select! {
            changed = known.changed() => changed?,
            changed = states.changed() => changed?,
        }
    }
}

/// Reloads the gaps, to detect newly committed gaps and those whose quarantined changes were removed.
async fn keep_loaded(node: &ThisNode) -> Result<()> {
    loop {
        await_gap(node).await?;
        let started = Instant::now();
        gaps::load(node).await?;
        sleep(synapsedb_replica::this_node::timing::pause_after(started.elapsed())).await;
    }
}

async fn await_gap(node: &ThisNode) -> Result<()> {
    let mut known = node.gaps.watch();
    while node.gaps.cause().is_none() {
        known.changed().await?;
    }
    Ok(())
}

async fn keep_repairing(comparisons: &Comparisons) -> Result<()> {
    let (node, mut factor) = (&comparisons.node, PAUSE_FACTORS.0);
    let mut ddl = node.applied.last_ddl.watch();
    loop {
        await_gap(node).await?;
        let convert = include_str!("sql/convert_difference_gaps.sql");
        if node.shared_sql().await?.execute(convert, &[]).await? > 0 {
            differences::load(comparisons).await?;
        }
        sleep(PAUSE_MIN).await;
        ddl.mark_unchanged();
        let (started, gaps) = (Instant::now(), node.gaps.stored());
        for gap in &gaps {
            if let Err(error) = repair(comparisons, gap).await
                && factor == PAUSE_FACTORS.0
            {
                tracing::warn!("could not repair this node, retrying: {error:#}");
            }
        }
        let (duration, mut known) = (started.elapsed(), node.gaps.watch());
        let cause_changed = async {
            let cause = gaps.first().map(|gap| gap.cause.clone());
            while node.gaps.cause() == cause && known.changed().await.is_ok() {}
        };
        tokio::select! {
            () = sleep(duration * factor) => factor = PAUSE_FACTORS.1.min(2 * factor),
            () = cause_changed => factor = PAUSE_FACTORS.0,
            () = comparisons.repair_due.notified() => {}
            // The statement may have removed the cause.
            _ = ddl.changed() => sleep(duration).await,
        }
    }
}

async fn repair(comparisons: &Comparisons, gap: &TableGap) -> Result<()> {
    let node = &comparisons.node;
    // The statement would later change the repaired rows a second time.
    let awaits_ddl = node.gaps.stored().iter().any(|gap| gap.table.is_none() && !gap.may_repair);
    ensure!(!awaits_ddl, "a quarantined schema change must be retried or skipped first");
    if let Some((schema, name)) = &gap.table {
        node.shared_sql()
            .await?
            .execute(include_str!("sql/bind_gaps.sql"), &[schema, name])
            .await?;
    }
    let (version, entries) = (name_version(node, gap).await?, entries(node, gap).await?);
    // Otherwise the table would count as dropped, and its gap as closed.
    ensure!(entries.contains_key(&gap.last_id), "the table was renamed");
    let quarantined: Vec<_> = entries.iter().filter(|(_, kind)| *kind != "retried").collect();
    match reconcile::run(comparisons, gap).await? {
        Reconciled::Equal => {}
        Reconciled::Unconfirmed => bail!("the rows could not be confirmed to be equal"),
        Reconciled::Incomparable => ensure!(
            quarantined.is_empty(),
            "the table cannot be verified; see `synapsedb repl retry`"
        ),
        Reconciled::Unexplained => bail!(
            "rows differ that no quarantined change explains, and were left unchanged; choose the correct node with \
             `synapsedb verify --repair --from NODE`"
        ),
        Reconciled::Different => {
            // Unlike a copied row, a retried change is written with the settings of its transaction.
            for (&id, kind) in quarantined {
                // A retry would also remove the rows that were inserted later.
                ensure!(
                    kind != "truncate",
                    "a TRUNCATE is quarantined; see `synapsedb verify --repair`"
                );
                if let RetryOutcome::Refused(reason) =
                    quarantine::retry(&comparisons.recent, id).await?
                {
                    bail!("change {id} still fails: {reason}");
                }
            }
            bail!("the rows differ; see `synapsedb verify`")
        }
    }
    ensure!(
        self::entries(node, gap).await? == entries && name_version(node, gap).await? == version,
        "the table was altered, or a change was retried"
    );
    close(node, &Vec::from_iter(entries.into_keys()), "The table equals that of a complete node")
        .await
}

/// A value that changes whenever the name of the gap's table passes to another table, even if it returns.
async fn name_version(node: &ThisNode, gap: &TableGap) -> Result<Option<String>> {
    let (schema, name) = gap.table.clone().unzip();
    let sql = include_str!("sql/name_version.sql");
    Ok(node.shared_sql().await?.query_opt(sql, &[&schema, &name]).await?.map(|row| row.get(0)))
}

/// The IDs that a repair supersedes, with the kind of each.
async fn entries(node: &ThisNode, gap: &TableGap) -> Result<BTreeMap<i64, String>> {
    let (schema, name) = gap.table.clone().unzip();
    let rows = node
        .shared_sql()
        .await?
        .query(include_str!("sql/gap_ids.sql"), &[&schema, &name, &gap.last_id])
        .await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

async fn close(node: &ThisNode, ids: &[i64], reason: &str) -> Result<()> {
    move_to_conflict_log(node, ids, reason).await?;
    node.shared_sql().await?.execute(include_str!("sql/close_gaps.sql"), &[&ids]).await?;
    gaps::load(node).await
}
