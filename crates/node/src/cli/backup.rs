//! `synapsedb backup`: makes, shows, checks and removes backups.

mod scratch;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use synapsedb_backup::body::{BackupBody, PointBody};
use synapsedb_backup::record::{self, Record};
use synapsedb_backup::store::Store;
use synapsedb_backup::{expire, points, verify};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::Cluster;

use super::ask::{self, Output, field};
use super::node::load;
use super::progress::Progress;
use super::{Data, restore, say};

/// How often a backup that is being made is asked for.
const POLL: Duration = Duration::from_millis(100);

/// How many of the newest restore points are shown, whoever made them.
const OWN_POINTS_SHOWN: usize = 12;

/// The verbs of `backup`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Take a backup of the cluster
    Now(Now),
    /// List backups, newest first
    Ls(List),
    /// Show a backup and its parts
    Show(Which),
    /// Read a backup and verify the checksum of every file
    Verify(Which),
    /// Remove old backups, and the WAL that only they need
    Expire(Expire),
    /// Create a named restore point, for example before a migration
    Point(Point),
    /// List restore points, newest first
    Points(List),
    /// Test a restore: restore a backup into a temporary server, check every table and index, and compare the rows with
    /// the source node
    Drill(Which),
    /// Dump a backup, or some of its tables, as SQL
    Dump(Dump),
    /// Extract the data directory of a standalone PostgreSQL server, which replays its WAL at startup
    Extract(Extract),
}

#[derive(clap::Args)]
pub(super) struct Now {
    #[command(flatten)]
    data: Data,
    /// Node to back up [default: a node other than the primary]
    #[arg(long)]
    node: Option<u16>,
    /// Do not wait for the backup to complete
    #[arg(long)]
    detach: bool,
}

#[derive(clap::Args)]
pub(super) struct List {
    #[command(flatten)]
    data: Data,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(clap::Args)]
pub(super) struct Which {
    #[command(flatten)]
    data: Data,
    /// Backup ID [default: the newest]
    id: Option<String>,
}

#[derive(clap::Args)]
pub(super) struct Point {
    #[command(flatten)]
    data: Data,
    /// Name of the restore point
    name: String,
}

#[derive(clap::Args)]
pub(super) struct Dump {
    #[command(flatten)]
    data: Data,
    /// Recovery target: a backup, a restore point, a point in time, or `latest`, as for `restore`
    what: String,
    /// Dump only tables that match this pg_dump pattern; can be repeated
    #[arg(long, short, value_name = "TABLE")]
    table: Vec<String>,
    /// Dump only the data, not the schema
    #[arg(long)]
    data_only: bool,
}

#[derive(clap::Args)]
pub(super) struct Expire {
    #[command(flatten)]
    data: Data,
    /// Number of backups to retain [default: backup.keep]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep: Option<u64>,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
pub(super) struct Extract {
    #[command(flatten)]
    data: Data,
    /// Backup ID
    id: String,
    /// Target directory, which must be empty or not exist
    #[arg(value_name = "DIR")]
    into: PathBuf,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Now(arguments) => now(arguments)?,
        Command::Ls(arguments) => list(arguments)?,
        Command::Show(arguments) => {
            let (_, record) = find(arguments)?;
            say(serde_json::to_string_pretty(&record)?);
        }
        Command::Verify(arguments) => check(arguments)?,
        Command::Expire(arguments) => remove(arguments)?,
        Command::Extract(arguments) => extract(arguments)?,
        Command::Point(arguments) => {
            let cluster = arguments.data.cluster()?;
            points::check(&arguments.name)?;
            let (node, _) = ask::get_first(&cluster, "/backup/status")?;
            let path = format!("/backup/points?name={}", arguments.name);
            let made = ask::post(node, &path, &json!({}))?;
            say(format_args!(
                "`synapsedb restore {}` returns to {}, with everything that was committed until then.",
                arguments.name,
                field(&made, "at")
            ));
        }
        Command::Points(arguments) => list_points(arguments)?,
        Command::Drill(arguments) => scratch::drill(arguments)?,
        Command::Dump(arguments) => scratch::dump(arguments)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The backup section of a node of this machine.
pub(super) fn config(cluster: &Cluster) -> Result<AgentConfig> {
    let here = cluster.here();
    let node = here.first().context("no node of the cluster is on this machine")?;
    load(&cluster.node_dir(node.id).join("agent.toml"))
}

/// The backups of a cluster. The agents need not run.
pub(super) fn store(cluster: &Cluster) -> Result<Store> {
    Ok(Store::open(&config(cluster)?.backup)?.below(&cluster.cluster_id.to_string()))
}

/// The backup of this name, or the newest.
pub(super) async fn pick(store: &Store, id: Option<&str>) -> Result<Record> {
    let found = match id {
        Some(id) => record::find(store, id.trim()).await?,
        None => record::all(store).await?.into_iter().next(),
    };
    found.with_context(|| match id {
        Some(id) => format!(
            "there is no complete backup {id} in {}; `synapsedb backup ls` lists those there are",
            store.name()
        ),
        None => format!(
            "there is no complete backup in {}; `synapsedb backup now` makes one",
            store.name()
        ),
    })
}

fn find(which: &Which) -> Result<(Store, Record)> {
    let store = store(&which.data.cluster()?)?;
    let record = super::runtime()?.block_on(pick(&store, which.id.as_deref()))?;
    Ok((store, record))
}

fn now(arguments: &Now) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let query = arguments.node.map_or(String::new(), |node| format!("?node={node}"));
    let (asked, _) = ask::get_first(&cluster, "/backup/status")?;
    let begun = ask::post(asked, &format!("/backup/create{query}"), &json!({}))?;
    let (id, number) = (field(&begun, "id"), begun.get("node").and_then(Value::as_u64));
    let node = cluster.node(number.and_then(|node| node.try_into().ok()).unwrap_or_default())?;
    if arguments.detach {
        say(format_args!("Backup {id} has begun on node {}.", node.id));
        return Ok(());
    }
    let mut progress = Progress::start(&format!("Backup {id} of node {}", node.id));
    let status = loop {
        let status = ask::get(node, "/backup/status", &[])?;
        match status.get("running").filter(|running| field(running, "id") == id) {
            None => break status,
            Some(running) => {
                let number = |key| running.get(key).and_then(Value::as_u64).unwrap_or(0);
                let (bytes, all) = (number("bytes"), number("of_bytes"));
                let share = (bytes * 10).checked_div(all).map_or(0, |tenths| tenths * 10);
                let phase = field(running, "phase");
                let copying = all > 0 && bytes < all;
                progress.tell(&if copying {
                    format!("Backup {id}: {phase}, {share} %")
                } else {
                    format!("Backup {id}: {phase}")
                });
            }
        }
        std::thread::sleep(POLL);
    };
    progress.clear();
    let last = status.get("last").cloned().unwrap_or_default();
    let failure = status.get("failure").cloned().unwrap_or_default();
    if field(&last, "id") != id || field(&failure, "id") == id {
        bail!("backup {id} was not made: {}", field(&failure, "reason"));
    }
    let stored = last.get("stored_bytes").and_then(Value::as_u64).unwrap_or(0);
    say(format_args!(
        "Backup {id} is complete: {}, with everything that was committed until {}.",
        size(stored),
        field(&last, "point_at")
    ));
    Ok(())
}

/// A size for people.
pub(super) fn size(bytes: u64) -> String {
    match bytes {
        0..1_048_576 => format!("{} KiB", bytes.div_ceil(1024)),
        1_048_576..10_737_418_240 => format!("{} MiB", bytes >> 20),
        _ => format!("{} GiB", bytes >> 30),
    }
}

fn list(arguments: &List) -> Result<()> {
    let store = store(&arguments.data.cluster()?)?;
    let all = super::runtime()?.block_on(record::all(&store))?;
    if arguments.output == Output::Json {
        let all: Vec<BackupBody> = all.iter().map(Into::into).collect();
        say(serde_json::to_string_pretty(&json!({ "backups": all }))?);
        return Ok(());
    }
    if all.is_empty() {
        say(format_args!(
            "There is no backup in {}; `synapsedb backup now` makes one.",
            store.name()
        ));
        return Ok(());
    }
    let row = |backup: &Record| {
        let (whole, stored) = (size(backup.restored_bytes()), size(backup.stored_bytes));
        vec![
            backup.id.clone(),
            record::seconds(backup.point_at),
            backup.node.to_string(),
            whole,
            stored,
        ]
    };
    let header = ["ID", "HOLDS ALL UNTIL", "NODE", "SIZE", "STORED"].map(str::to_owned).to_vec();
    say(ask::table(header, all.iter().map(row).collect()));
    Ok(())
}

fn list_points(arguments: &List) -> Result<()> {
    let store = store(&arguments.data.cluster()?)?;
    let all = super::runtime()?.block_on(points::all(&store))?;
    if arguments.output == Output::Json {
        let all: Vec<PointBody> = all.iter().map(Into::into).collect();
        say(serde_json::to_string_pretty(&json!({ "points": all }))?);
        return Ok(());
    }
    let row = |point: &points::Point| vec![point.name.clone(), record::seconds(point.at)];
    let header = ["NAME", "HOLDS ALL UNTIL"].map(str::to_owned).to_vec();
    // Those of every few minutes are of interest while they are new.
    let is_shown = |(place, point): &(usize, &points::Point)| {
        *place < OWN_POINTS_SHOWN || !point.name.starts_with(points::OWN)
    };
    let shown: Vec<_> =
        all.iter().enumerate().filter(is_shown).map(|(_, point)| row(point)).collect();
    let hidden = all.len() - shown.len();
    say(ask::table(header, shown));
    if hidden > 0 {
        say(format_args!(
            "{hidden} older ones of every five minutes are not shown; -o json has them."
        ));
    }
    Ok(())
}

fn check(arguments: &Which) -> Result<()> {
    let (store, record) = find(arguments)?;
    let mut progress = Progress::start(&format!("Reading backup {}", record.id));
    let verified = super::runtime()?.block_on(verify::verify(&store, &record, |part, parts| {
        progress.tell(&format!("Reading part {part} of {parts}"));
    }));
    progress.clear();
    let verified = verified.with_context(|| format!("backup {} cannot be restored", record.id))?;
    say(format_args!(
        "Backup {} is whole: {} files, {}, and {} of WAL.",
        record.id,
        verified.files,
        size(verified.bytes),
        size(verified.wal_bytes)
    ));
    Ok(())
}

fn remove(arguments: &Expire) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let (store, runtime) = (store(&cluster)?, super::runtime()?);
    let keep = usize::try_from(arguments.keep.unwrap_or(config(&cluster)?.backup.keep))?.max(1);
    let all = runtime.block_on(record::all(&store))?;
    let old: Vec<_> = all.iter().skip(keep).map(|backup| backup.id.as_str()).collect();
    if !old.is_empty() && !arguments.yes {
        ask::confirm(&format!("Remove the backups {}?", old.join(", ")))?;
    }
    let removed = runtime.block_on(expire::expire(&store, keep))?;
    say(format_args!(
        "{} backups removed, {} are left.",
        removed.backups.len(),
        all.len() - removed.backups.len()
    ));
    Ok(())
}

fn extract(arguments: &Extract) -> Result<()> {
    let store = store(&arguments.data.cluster()?)?;
    let dir = std::path::absolute(&arguments.into)?;
    let mut progress = Progress::start(&format!("Extracting backup {}", arguments.id));
    let done = super::runtime()?.block_on(async {
        let record = pick(&store, Some(&arguments.id)).await?;
        restore::extract(store, record, &dir, |part, parts| {
            progress.tell(&format!("Extracted {part} of {parts} parts"));
        })
        .await
    });
    progress.clear();
    done?;
    say(format_args!(
        "{} is the data directory of a PostgreSQL server. Its files belong to who ran this command; when the server is \
         started, it replays its WAL.",
        dir.display()
    ));
    Ok(())
}
