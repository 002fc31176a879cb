//! A backup that is looked into, by a server of its own that is gone afterwards.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use synapsedb_backup::body::CensusBody;
use synapsedb_backup::census::{Census, Compared};
use synapsedb_backup::drill::{self, Drill};
use synapsedb_backup::hold::Hold;
use synapsedb_backup::record::Record;
use synapsedb_backup::store::Store;
use synapsedb_cluster::postgres::{self, Binaries};
use synapsedb_ops::layout::Cluster;
use synapsedb_ops::restore::{Plan, Scratch, Target};
use synapsedb_pg::Host;
use time::OffsetDateTime;

use super::{Dump, POLL, Which, config, find, size};
use crate::cli::progress::Progress;
use crate::cli::{ask, restore, runtime, say};

/// How long a node may take to hear what came of a drill.
const TOLD_WITHIN: Duration = Duration::from_secs(5);

/// Runs one of PostgreSQL's programs on the scratch server.
fn program(scratch: &Scratch, major: u32, name: &str) -> Result<Command> {
    let binaries = Binaries::find(scratch.config.bin_dir.as_deref(), Some(major))?;
    let target = scratch.server.target();
    let Host::Unix(dir) = &target.host else { bail!("the scratch server has no socket") };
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
fn census(cluster: &Cluster, record: &Record, progress: &mut Progress) -> Result<Census> {
    let node = cluster.node(record.node.get())?;
    let newest = ask::get(node, "/backup/list", &[])?["backups"][0]["id"].clone();
    ensure!(newest == record.id, "only the newest backup can be replayed to the present");
    ask::post(node, "/backup/census", &json!({}))?;
    loop {
        match serde_json::from_value(ask::get(node, "/backup/census", &[])?)? {
            CensusBody::Done(census) => return Ok(census),
            CensusBody::Failed { reason } => {
                bail!("node {} has not counted its rows: {reason}", node.id)
            }
            CensusBody::None => bail!("the agent of node {} has started anew", node.id),
            CensusBody::Counting { tables, of_tables } => {
                progress.tell(&format!(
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
async fn try_out(
    (store, record): (&Store, &Record),
    node: &postgres::Config,
    census: Option<&Census>,
    progress: &mut Progress,
) -> Result<Option<Compared>> {
    let target = match census {
        Some(census) => Target::Before(census.lsn.parse()?),
        None => Target::Backup,
    };
    let plan = Plan::new(store.clone(), record.clone(), target).await?;
    let scratch = Scratch::start(&plan, node, |part, parts| {
        progress.tell(&format!("Fetched {part} of {parts} parts"));
    })
    .await?;
    let checked = async {
        progress.tell("Checking every table and index");
        let mut check = program(&scratch, record.postgres_version / 10_000, "pg_amcheck")?;
        check.args(["--all", "--install-missing", "--jobs=2"]);
        checked(&check.output().context("cannot run pg_amcheck")?, "PostgreSQL finds damage")?;
        let Some(census) = census else { return Ok(None) };
        let tell = |done, all| progress.tell(&format!("Comparing the rows: {}", share(done, all)));
        census.compare(scratch.server.target(), tell).await.map(Some)
    };
    let checked = checked.await;
    scratch.end().await?;
    checked
}

pub(super) fn drill(which: &Which) -> Result<()> {
    let cluster = which.data.cluster()?;
    let (store, record) = find(which)?;
    let (node, runtime) = (config(&cluster)?.postgres, runtime()?);
    let mut progress = Progress::start(&format!("Trying backup {}", record.id));
    let (census, done) = runtime.block_on(async {
        let hold = Hold::on(&store, &record.id).await;
        let census = census(&cluster, &record, &mut progress);
        let done = try_out((&store, &record), &node, census.as_ref().ok(), &mut progress).await;
        hold.release().await;
        (census, done)
    });
    progress.clear();
    let failure = done.as_ref().err().map(|error| format!("{error:#}"));
    let compared = done.as_ref().ok().cloned().flatten();
    let drill = Drill { id: record.id.clone(), at: OffsetDateTime::now_utc(), failure, compared };
    runtime.block_on(drill::write(&store, &drill))?;
    for node in &cluster.nodes {
        // One that does not hear of it reads it by itself.
        let _ = ask::post_within(node, "/backup/drilled", &json!({}), TOLD_WITHIN);
    }
    let compared = done.with_context(|| format!("backup {} cannot be relied on", record.id))?;
    say(format_args!(
        "Backup {} was restored, {}: PostgreSQL starts on it and finds every table and index whole.",
        record.id,
        size(record.bytes)
    ));
    if let Some(Compared { tables, rows, left_out }) = compared {
        say(format_args!(
            "With the archived WAL it has the same rows as node {}: {rows} in {tables} tables.",
            record.node
        ));
        if !left_out.is_empty() {
            say(format_args!(
                "Locked or altered meanwhile, and not compared: {}.",
                left_out.join(", ")
            ));
        }
    }
    if let Err(why) = census {
        say(format_args!("Its rows were not compared: {why:#}."));
    }
    Ok(())
}

pub(super) fn dump(arguments: &Dump) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let config = config(&cluster)?;
    let progress = Progress::start("Restoring into a scratch server");
    let done = runtime()?.block_on(async {
        let plan = restore::plan_in(&cluster, &arguments.what).await?;
        let scratch = Scratch::start(&plan, &config.postgres, |_, _| {}).await?;
        progress.clear();
        let dumped = (|| {
            let major = plan.record.postgres_version / 10_000;
            let mut dump = program(&scratch, major, "pg_dump")?;
            dump.arg("--exclude-schema=synapsedb").arg("--exclude-schema=pglogical");
            dump.args(arguments.table.iter().map(|table| format!("--table={table}")));
            dump.args(arguments.data_only.then_some("--data-only"));
            dump.arg(&config.postgres.database).stdout(Stdio::inherit());
            checked(&dump.output().context("cannot run pg_dump")?, "pg_dump failed")
        })();
        scratch.end().await?;
        dumped
    });
    progress.clear();
    done
}
