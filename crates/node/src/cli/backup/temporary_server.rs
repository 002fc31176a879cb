//! `synapsedb backup drill` and `backup dump`, which restore a backup into a temporary server.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use synapsedb_backup::body::CensusBody;
use synapsedb_backup::record::Record;
use synapsedb_backup::restore_test::{self, RestoreTest};
use synapsedb_backup::retention_lock::RetentionLock;
use synapsedb_backup::store::Store;
use synapsedb_backup::table_checksums::{ComparisonSummary, TableChecksums};
use synapsedb_cluster::postgres::{self, Binaries};
use synapsedb_ops::layout::Cluster;
use synapsedb_ops::restore::{Plan, Target, TemporaryServer};
use synapsedb_pg::Host;
use time::OffsetDateTime;

use super::{BackupIdArguments, DumpArguments, POLL, config, find, size};
use crate::cli::progress::Progress;
use crate::cli::{api, print_line, restore, runtime};

/// The timeout for notifying a node of the result of a restore test.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs one of PostgreSQL's programs on the temporary server.
fn program(temporary: &TemporaryServer, major: u32, name: &str) -> Result<Command> {
    let binaries = Binaries::find(temporary.config.bin_dir.as_deref(), Some(major))?;
    let target = temporary.server.target();
    let Host::Unix(dir) = &target.host else {
        bail!("the temporary server has no Unix-domain socket")
    };
    let mut command = Command::new(binaries.program(name));
    command
        .env("PGPASSWORD", target.password.as_deref().unwrap_or_default())
        .arg("--host")
        .arg(dir)
        .arg(format!("--port={}", target.port))
        .arg(format!("--username={}", target.user))
        .stdin(Stdio::null());
    Ok(command)
}

/// What a program says when it fails.
fn checked(output: &Output, what: &str) -> Result<()> {
    if output.status.success() {
        return Ok(());
    }
    let said = [&output.stdout[..], &output.stderr[..]].concat();
    bail!("{what}: {}", String::from_utf8_lossy(&said).trim())
}

/// Has the node of a backup count its rows.
fn census(cluster: &Cluster, record: &Record, progress: &mut Progress) -> Result<TableChecksums> {
    let node = cluster.node(record.node.get())?;
    let newest = api::get(node, "/backup/list", &[])?["backups"][0]["id"].clone();
    ensure!(newest == record.id, "only the newest backup can be replayed to the present");
    api::post(node, "/backup/census", &json!({}))?;
    loop {
        match serde_json::from_value(api::get(node, "/backup/census", &[])?)? {
            CensusBody::Done(census) => return Ok(census),
            CensusBody::Failed { reason } => {
                bail!("node {} could not count its rows: {reason}", node.id)
            }
            CensusBody::None => {
                bail!("the agent of node {} restarted while counting rows", node.id)
            }
            CensusBody::Counting { tables, of_tables } => {
                progress.set_message(&format!(
                    "Counting the rows of node {}: {}",
                    node.id,
                    share(tables, of_tables)
                ));
            }
        }
        std::thread::sleep(POLL);
    }
}

fn share(tables: usize, all: usize) -> String {
    format!("{} % of the tables", (tables * 10).checked_div(all).unwrap_or(0) * 10)
}

/// Restores a backup and checks it; with a census, up to that.
async fn test_restore(
    store: &Store,
    record: &Record,
    node: &postgres::Config,
    census: Option<&TableChecksums>,
    progress: &mut Progress,
) -> Result<Option<ComparisonSummary>> {
    let target = match census {
        Some(census) => Target::Before(census.lsn.parse()?),
        None => Target::Backup,
    };
    let plan = Plan::new(store.clone(), record.clone(), target).await?;
    let temporary = TemporaryServer::start(&plan, node, |part, parts| {
        progress.set_message(&format!("Fetched {part} of {parts} parts"));
    })
    .await?;
    let checked = async {
        progress.set_message("Checking every table and index");
        let mut check = program(&temporary, record.postgres_version / 10_000, "pg_amcheck")?;
        check.args(["--all", "--install-missing", "--jobs=2"]);
        checked(
            &check.output().context("could not run pg_amcheck")?,
            "pg_amcheck reported corruption",
        )?;
        let Some(census) = census else { return Ok(None) };
        let on_progress =
            |done, all| progress.set_message(&format!("Comparing the rows: {}", share(done, all)));
        census.compare(temporary.server.target(), on_progress).await.map(Some)
    };
    let checked = checked.await;
    temporary.end().await?;
    checked
}

pub(super) fn drill(which: &BackupIdArguments) -> Result<()> {
    let cluster = which.data.cluster()?;
    let (store, record) = find(which)?;
    let (node, runtime) = (config(&cluster)?.postgres, runtime()?);
    let mut progress = Progress::start(&format!("Testing a restore of backup {}", record.id));
    let (census, done) = runtime.block_on(async {
        let hold = RetentionLock::acquire(&store, &record.id).await;
        let census = census(&cluster, &record, &mut progress);
        let done = test_restore(&store, &record, &node, census.as_ref().ok(), &mut progress).await;
        hold.release().await;
        (census, done)
    });
    progress.clear();
    let failure = done.as_ref().err().map(|error| format!("{error:#}"));
    let compared = done.as_ref().ok().cloned().flatten();
    let drill =
        RestoreTest { id: record.id.clone(), at: OffsetDateTime::now_utc(), failure, compared };
    runtime.block_on(restore_test::write(&store, &drill))?;
    for node in &cluster.nodes {
        // One that does not hear of it reads it by itself.
        let _ = api::post_within(node, "/backup/drilled", &json!({}), NOTIFY_TIMEOUT);
    }
    let compared =
        done.with_context(|| format!("the restore test of backup {} failed", record.id))?;
    print_line(format_args!(
        "Backup {} was restored, {}: PostgreSQL started, and every table and index is intact.",
        record.id,
        size(record.bytes)
    ));
    if let Some(ComparisonSummary { tables, rows, left_out }) = compared {
        print_line(format_args!(
            "After WAL replay, the backup has the same rows as node {}: {rows} in {tables} tables.",
            record.node
        ));
        if !left_out.is_empty() {
            print_line(format_args!(
                "Tables that were not compared because they were locked or altered concurrently: {}.",
                left_out.join(", ")
            ));
        }
    }
    if let Err(why) = census {
        print_line(format_args!("The rows were not compared: {why:#}."));
    }
    Ok(())
}

pub(super) fn dump(arguments: &DumpArguments) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let config = config(&cluster)?;
    let progress = Progress::start("Restoring into a temporary server");
    let done = runtime()?.block_on(async {
        let plan = restore::plan_in(&cluster, &arguments.what).await?;
        let temporary = TemporaryServer::start(&plan, &config.postgres, |_, _| {}).await?;
        progress.clear();
        let dumped = (|| {
            let major = plan.record.postgres_version / 10_000;
            let mut dump = program(&temporary, major, "pg_dump")?;
            dump.arg("--exclude-schema=synapsedb").arg("--exclude-schema=pglogical");
            dump.args(arguments.table.iter().map(|table| format!("--table={table}")));
            dump.args(arguments.data_only.then_some("--data-only"));
            dump.arg(&config.postgres.database).stdout(Stdio::inherit());
            checked(&dump.output().context("could not run pg_dump")?, "pg_dump failed")
        })();
        temporary.end().await?;
        dumped
    });
    progress.clear();
    done
}
