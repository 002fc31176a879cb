//! The task that restores a backup into a temporary server, checks it, and compares its rows with the source node's.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use synapsedb_backup::body::CensusBody;
use synapsedb_backup::record::{self, Record};
use synapsedb_backup::restore_test::{self, RestoreTest};
use synapsedb_backup::retention_lock::RetentionLock;
use synapsedb_backup::table_checksums::{ComparisonSummary, TableChecksums};
use time::OffsetDateTime;

use super::context::{Journal, LocalNode};
use crate::client::agents::Agents;
use crate::client::progress::Progress as _;
use crate::client::{api, health};
use crate::layout::Cluster;
use crate::restore::temporary::TemporaryServer;
use crate::restore::{Plan, Target};
use crate::workspace::Workspace;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for notifying a node of the result.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(
    local: &LocalNode,
    journal: &mut Journal,
    backup: &str,
    database: Option<&str>,
) -> Result<String> {
    let (store, runtime) = (local.config.backup_store()?, &local.runtime);
    let record = runtime.block_on(record::pick(&store, Some(backup)))?;
    let lock = runtime.block_on(RetentionLock::acquire(&store, backup));
    if journal.record.dispatch.job.is_some() {
        // An agent resumes its task before it is ready to count rows. If it stays unready, the result reports that.
        let is_ready = |_: &Agents<'_>| health::ready(&local.node);
        let _ = Agents::new(&local.cluster).wait(
            journal,
            "Waiting for the node",
            READY_TIMEOUT,
            is_ready,
        );
    }
    let census = census(&local.cluster, &record, database, journal);
    if let (Some(database), Err(reason)) = (database, &census) {
        runtime.block_on(lock.release());
        bail!(
            "cannot compare the rows of database \"{database}\": {reason:#}. The backup was not tested"
        );
    }
    let tested = runtime.block_on(test(local, journal, &record, census.as_ref().ok()));
    runtime.block_on(lock.release());
    let failure = tested.as_ref().err().map(|error| format!("{error:#}"));
    let compared = tested.as_ref().ok().cloned().flatten();
    let result =
        RestoreTest { id: backup.to_owned(), at: OffsetDateTime::now_utc(), failure, compared };
    runtime.block_on(restore_test::write(&store, &result))?;
    for node in &local.cluster.nodes {
        // A node that misses this reads the result from the store later.
        let _ = api::post_within(node, "/backup/drilled", &json!({}), NOTIFY_TIMEOUT);
    }
    let compared = tested.with_context(|| format!("the restore test of backup {backup} failed"))?;
    let mut text = format!(
        "Backup {backup} was restored, {} MiB: PostgreSQL started, and every table and index is intact.",
        record.bytes.div_ceil(1 << 20)
    );
    if let Some(ComparisonSummary { tables, rows, left_out }) = compared {
        let node = record.copy.node;
        let of_database =
            database.map(|name| format!(" of database \"{name}\"")).unwrap_or_default();
        text += &format!(
            "\nAfter WAL replay, the backup has the same rows as node {node}: {rows} in {tables} tables{of_database}."
        );
        if !left_out.is_empty() {
            text += "\nTables that were not compared because they were locked or altered concurrently: ";
            text += &format!("{}.", left_out.join(", "));
        }
    }
    if let Err(reason) = census {
        text += &format!("\nThe rows were not compared: {reason:#}.");
    }
    Ok(text)
}

/// With checksums, the backup is recovered to the position at which they were computed.
async fn test(
    local: &LocalNode,
    journal: &mut Journal,
    record: &Record,
    checksums: Option<&TableChecksums>,
) -> Result<Option<ComparisonSummary>> {
    let target = match checksums {
        Some(checksums) => Target::Before(checksums.lsn.parse()?),
        None => Target::Backup,
    };
    let plan = Plan::new(local.config.backup_store()?, record.clone(), target).await?;
    let temporary =
        TemporaryServer::start(&plan, Workspace::of(&local.config).create(&local.config)?, journal)
            .await?;
    journal.report("Checking every table and index");
    temporary.run(
        "pg_amcheck",
        None,
        &["--all", "--install-missing", "--jobs=2"].map(String::from),
        Stdio::piped(),
    )?;
    let Some(checksums) = checksums else { return Ok(None) };
    let on_progress =
        |done, all| journal.report(&format!("Comparing the rows: {}", share(done, all)));
    checksums.compare(temporary.server.target(), on_progress).await.map(Some)
}

/// Has the node of a backup count its rows.
fn census(
    cluster: &Cluster,
    record: &Record,
    database: Option<&str>,
    progress: &mut Journal,
) -> Result<TableChecksums> {
    let node = cluster.node(record.copy.node.get())?;
    let newest = api::get(node, "/backup/list", &[])?["backups"][0]["id"].clone();
    ensure!(newest == record.id, "only the newest backup can be replayed to the present");
    api::post(node, "/backup/census", &json!({"database": database}))?;
    loop {
        match serde_json::from_value(api::get(node, "/backup/census", &[])?)? {
            CensusBody::Done(census) => {
                let is_wanted = database.is_none() || census.database.as_deref() == database;
                ensure!(is_wanted, "node {} was counting the rows of another database", node.id);
                return Ok(census);
            }
            CensusBody::Failed { reason } => {
                bail!("node {} could not count its rows: {reason}", node.id)
            }
            CensusBody::None => {
                bail!("the agent of node {} restarted while counting rows", node.id)
            }
            CensusBody::Counting { tables, of_tables } => {
                progress.report(&format!(
                    "Counting the rows of node {}: {}",
                    node.id,
                    share(tables, of_tables)
                ));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn share(tables: usize, all: usize) -> String {
    format!("{} % of the tables", (tables * 10).checked_div(all).unwrap_or(0) * 10)
}
