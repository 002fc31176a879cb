//! `synapsedb backup`: takes, lists, verifies and expires backups.

mod store_arguments;
mod temporary_server;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use synapsedb_backup::body::{BackupBody, PointBody};
use synapsedb_backup::expire::{self, Retention};
use synapsedb_backup::record::{self, Record};
use synapsedb_backup::store::Store;
use synapsedb_backup::{age_identities, points, ranges, verify};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::restore::{self, target};

use super::output::{self, Format, field};
use super::progress::Progress;
use super::{DataDir, api, print_line};

pub(super) use store_arguments::StoreArguments;

/// How often a backup in progress is polled.
const POLL: Duration = Duration::from_millis(100);

/// How many of the newest restore points are shown, regardless of their creator.
const OWN_POINTS_SHOWN: usize = 12;

/// The verbs of `backup`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Take a backup of the cluster
    Now(NowArguments),
    /// List backups, newest first, and the recoverable time ranges
    Ls(ListArguments),
    /// Show a backup and its parts
    Show(StoredBackupArguments),
    /// Read a backup and its WAL, and verify the checksum of every file and WAL record
    Verify(StoredBackupArguments),
    /// Remove old backups, and the WAL that only they need
    Expire(ExpireArguments),
    /// Create a named restore point, for example before a migration
    Point(PointArguments),
    /// List restore points, newest first
    Points(ListArguments),
    /// Test a restore: restore a backup into a temporary server, check every table and index, and compare the rows with
    /// the source node
    Drill(DrillArguments),
    /// Dump a backup, or some of its tables, as SQL
    Dump(DumpArguments),
    /// Extract the data directory of a standalone PostgreSQL server
    Extract(ExtractArguments),
    /// Print the secret keys of a key file as an identity file for the age tool
    AgeIdentity {
        /// The backup key file
        #[arg(value_name = "FILE")]
        key_file: PathBuf,
    },
}

// The store of the local cluster, or another store.
#[derive(clap::Args)]
struct Location {
    #[command(flatten)]
    data: DataDir,
    #[command(flatten)]
    store: StoreArguments,
}

impl Location {
    async fn open(&self, recovery_target: &str) -> Result<Store> {
        self.store
            .open(recovery_target)
            .await?
            .map_or_else(|| AgentConfig::of_host(&self.data.cluster()?)?.backup_store(), Ok)
    }
}

#[derive(clap::Args)]
pub(super) struct StoredBackupArguments {
    #[command(flatten)]
    location: Location,
    /// Backup ID [default: the newest]
    id: Option<String>,
}

impl StoredBackupArguments {
    async fn find(&self) -> Result<(Store, Record)> {
        let store = self.location.open(self.id.as_deref().unwrap_or_default()).await?;
        let record = record::pick(&store, self.id.as_deref()).await?;
        Ok((store, record))
    }
}

#[derive(clap::Args)]
pub(super) struct NowArguments {
    #[command(flatten)]
    data: DataDir,
    /// Node to back up [default: a node other than the primary]
    #[arg(long)]
    node: Option<u16>,
    /// Do not wait for the backup to complete
    #[arg(long)]
    detach: bool,
}

#[derive(clap::Args)]
pub(super) struct ListArguments {
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    format: Format,
}

#[derive(clap::Args)]
pub(super) struct DrillArguments {
    #[command(flatten)]
    data: DataDir,
    /// Database whose rows are compared [default: the main database]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Backup ID [default: the newest]
    id: Option<String>,
}

#[derive(clap::Args)]
pub(super) struct PointArguments {
    #[command(flatten)]
    data: DataDir,
    /// Name of the restore point
    name: String,
}

#[derive(clap::Args)]
pub(super) struct DumpArguments {
    #[command(flatten)]
    data: DataDir,
    /// Recovery target: a backup, a restore point, a point in time, or `latest`, as for `restore`
    what: String,
    /// Database [default: the main database]
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Dump only tables that match this pg_dump pattern; can be repeated
    #[arg(long, short, value_name = "TABLE")]
    table: Vec<String>,
    /// Dump only the data, not the schema
    #[arg(long)]
    data_only: bool,
}

#[derive(clap::Args)]
pub(super) struct ExpireArguments {
    #[command(flatten)]
    data: DataDir,
    /// Number of backups to retain [default: backup.keep, or backup.keep_days if set]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep: Option<u64>,
    /// Retain the backups needed to recover to any time within this many days
    #[arg(long, value_name = "DAYS", conflicts_with = "keep", value_parser = clap::value_parser!(u64).range(1..))]
    keep_days: Option<u64>,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
pub(super) struct ExtractArguments {
    #[command(flatten)]
    location: Location,
    /// Backup ID, or another recovery target as for `restore`
    id: String,
    /// Target directory, which must be empty or not exist
    #[arg(value_name = "DIR")]
    into: PathBuf,
    /// The agent's role in the backed-up cluster [default: synapsedb_agent]
    #[arg(long, value_name = "ROLE", requires = "from")]
    agent_role: Option<String>,
    /// The main database of the backed-up cluster [default: synapsedb]
    #[arg(long, value_name = "NAME", requires = "from")]
    main_database: Option<String>,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Now(arguments) => now(arguments)?,
        Command::Ls(arguments) => list(arguments)?,
        Command::Show(arguments) => {
            let (_, record) = super::runtime()?.block_on(arguments.find())?;
            print_line(serde_json::to_string_pretty(&record)?);
        }
        Command::Verify(arguments) => check(arguments)?,
        Command::Expire(arguments) => remove(arguments)?,
        Command::Extract(arguments) => extract(arguments)?,
        Command::Point(arguments) => {
            let cluster = arguments.data.cluster()?;
            points::check(&arguments.name)?;
            let (node, _) = api::get_first(&cluster, "/backup/status")?;
            let path = format!("/backup/points?name={}", arguments.name);
            let made = api::post(node, &path, &json!({}))?;
            print_line(format_args!(
                "Created the restore point. `synapsedb restore {}` recovers all transactions committed up to {}.",
                arguments.name,
                field(&made, "at")
            ));
        }
        Command::AgeIdentity { key_file } => print_line(age_identities(key_file)?.join("\n")),
        Command::Points(arguments) => list_points(arguments)?,
        Command::Drill(arguments) => temporary_server::drill(arguments)?,
        Command::Dump(arguments) => temporary_server::dump(arguments)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn now(arguments: &NowArguments) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let query = arguments.node.map_or(String::new(), |node| format!("?node={node}"));
    let (asked, _) = api::get_first(&cluster, "/backup/status")?;
    let begun = api::post(asked, &format!("/backup/create{query}"), &json!({}))?;
    let (id, number) = (field(&begun, "id"), begun.get("node").and_then(Value::as_u64));
    let node = cluster.node(number.and_then(|node| node.try_into().ok()).unwrap_or_default())?;
    if arguments.detach {
        print_line(format_args!("Backup {id} has started on node {}.", node.id));
        return Ok(());
    }
    let mut progress = Progress::start(&format!("Backup {id} of node {}", node.id));
    let status = loop {
        let status = api::get(node, "/backup/status", &[])?;
        match status.get("running").filter(|running| field(running, "id") == id) {
            None => break status,
            Some(running) => {
                let number = |key| running.get(key).and_then(Value::as_u64).unwrap_or(0);
                let (bytes, all) = (number("bytes"), number("of_bytes"));
                let share = (bytes * 10).checked_div(all).map_or(0, |tenths| tenths * 10);
                let phase = field(running, "phase");
                let copying = all > 0 && bytes < all;
                progress.set_message(&if copying {
                    format!("Backup {id}: {phase}, {share} %")
                } else {
                    format!("Backup {id}: {phase}")
                });
            }
        }
        std::thread::sleep(POLL);
    };
    progress.clear();
    if status["failure"]["id"] == id {
        bail!("backup {id} failed: {}", field(&status["failure"], "reason"));
    }
    // The status may already show a later backup of another node.
    let list = api::get(node, "/backup/list", &[])?;
    let last = list["backups"].as_array().into_iter().flatten().find(|backup| backup["id"] == id);
    let last =
        last.with_context(|| format!("backup {id} failed: see the agent log of node {}", node.id))?;
    let stored = last.get("stored_bytes").and_then(Value::as_u64).unwrap_or(0);
    print_line(format_args!(
        "Backup {id} is complete: {}, with all transactions committed up to {}.",
        size(stored),
        field(last, "point_at")
    ));
    Ok(())
}

/// Formats a size in human-readable form.
pub(super) fn size(bytes: u64) -> String {
    match bytes {
        0..1_048_576 => format!("{} KiB", bytes.div_ceil(1024)),
        1_048_576..10_737_418_240 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}

fn list(arguments: &ListArguments) -> Result<()> {
    let runtime = super::runtime()?;
    let store = runtime.block_on(arguments.location.open(""))?;
    let all = runtime.block_on(record::all(&store))?;
    let coverage = runtime.block_on(ranges::coverage(&store, &all))?;
    if arguments.format.is_json() {
        let all: Vec<BackupBody> = all.iter().map(Into::into).collect();
        let mut body = json!(coverage);
        body["backups"] = json!(all);
        print_line(serde_json::to_string_pretty(&body)?);
        return Ok(());
    }
    if all.is_empty() {
        print_line(format_args!(
            "No backups found in {}; `synapsedb backup now` takes one.",
            store.name()
        ));
        return Ok(());
    }
    let row = |backup: &Record| {
        let (whole, stored) = (size(backup.restored_bytes()), size(backup.stored_bytes));
        vec![
            backup.id.clone(),
            record::seconds(backup.point_at),
            backup.copy.node.to_string(),
            whole,
            stored,
        ]
    };
    let header = ["ID", "HOLDS ALL UNTIL", "NODE", "SIZE", "STORED"];
    print_line(output::table(header, all.iter().map(row).collect()));
    print_coverage(&coverage);
    Ok(())
}

fn print_coverage(coverage: &ranges::Coverage) {
    for (index, range) in coverage.recoverable.iter().enumerate() {
        match index.checked_sub(1) {
            None => print_line(""),
            Some(before) => print_line(format_args!("Gap:         {}", coverage.gaps[before])),
        }
        print_line(format_args!("Recoverable: {range}"));
    }
    for problem in &coverage.problems {
        print_line(format_args!("Warning: {problem}"));
    }
}

fn list_points(arguments: &ListArguments) -> Result<()> {
    let all = super::runtime()?
        .block_on(async { points::all(&arguments.location.open("").await?).await })?;
    if arguments.format.is_json() {
        let all: Vec<PointBody> = all.iter().map(Into::into).collect();
        print_line(serde_json::to_string_pretty(&json!({ "points": all }))?);
        return Ok(());
    }
    let row = |point: &points::Point| vec![point.name.clone(), record::seconds(point.at)];
    let header = ["NAME", "HOLDS ALL UNTIL"];
    // The periodic restore points are of interest only while they are recent.
    let is_shown = |(place, point): &(usize, &points::Point)| {
        *place < OWN_POINTS_SHOWN || !point.name.starts_with(points::OWN)
    };
    let shown: Vec<_> =
        all.iter().enumerate().filter(is_shown).map(|(_, point)| row(point)).collect();
    let hidden = all.len() - shown.len();
    print_line(output::table(header, shown));
    if hidden > 0 {
        print_line(format_args!(
            "{hidden} older automatic restore points are not shown; -o json lists all of them."
        ));
    }
    Ok(())
}

fn check(arguments: &StoredBackupArguments) -> Result<()> {
    let runtime = super::runtime()?;
    let (store, record) = runtime.block_on(arguments.find())?;
    let mut progress = Progress::start(&format!("Reading backup {}", record.id));
    let verified = runtime.block_on(verify::verify(&store, &record, |objects, done, all| {
        progress.set_message(&format!("Reading {all} {objects}: {} %", done * 10 / all * 10));
    }));
    progress.clear();
    let verified =
        verified.with_context(|| format!("verification of backup {} failed", record.id))?;
    print_line(format_args!(
        "Backup {} is intact: {} files, {}, and {} of WAL.",
        record.id,
        verified.files,
        size(verified.bytes),
        size(verified.wal_bytes)
    ));
    Ok(())
}

fn remove(arguments: &ExpireArguments) -> Result<()> {
    let config = AgentConfig::of_host(&arguments.data.cluster()?)?;
    let (store, runtime) = (config.backup_store()?, super::runtime()?);
    let given = arguments.keep.map(Retention::Count).or(arguments.keep_days.map(Retention::Days));
    let retention = given.unwrap_or(Retention::of(&config.backup));
    let all = runtime.block_on(record::all(&store))?;
    let old: Vec<_> =
        all.iter().skip(retention.count(&all)).map(|backup| backup.id.as_str()).collect();
    if !old.is_empty() && !arguments.yes {
        output::confirm(&format!("Remove the backups {}?", old.join(", ")))?;
    }
    let removed = runtime.block_on(expire::expire(&store, retention))?;
    print_line(format_args!(
        "{} backups removed, {} retained.",
        removed.backups.len(),
        all.len() - removed.backups.len()
    ));
    Ok(())
}

fn extract(arguments: &ExtractArguments) -> Result<()> {
    let dir = std::path::absolute(&arguments.into)?;
    let (location, runtime) = (&arguments.location, super::runtime()?);
    let mut config = match location.store.from {
        Some(_) => AgentConfig::default(),
        None => AgentConfig::of_host(&location.data.cluster()?)?,
    };
    config.postgres.agent_role = arguments.agent_role.clone().unwrap_or(config.postgres.agent_role);
    config.postgres.database = arguments.main_database.clone().unwrap_or(config.postgres.database);
    let (recovery, time) =
        Progress::during(&format!("Extracting backup {}", arguments.id), |progress| {
            runtime.block_on(async {
                let plan =
                    target::select(location.open(&arguments.id).await?, &arguments.id).await?;
                anyhow::Ok((
                    restore::extract(&plan, &config, &dir, progress).await?,
                    plan.target_time(),
                ))
            })
        })?;
    let state = match recovery {
        restore::Recovery::AtStartup => {
            format!(
                "The files are owned by the current user. The server replays its WAL up to {time} at startup"
            )
        }
        restore::Recovery::Complete => format!("It has been recovered to {time}"),
    };
    print_line(format_args!(
        "{} is the data directory of a PostgreSQL server. {state}.",
        dir.display()
    ));
    Ok(())
}
