//! Measures the duration of a backup and its restore, compared with `pg_basebackup` at the same compression, and the
//! agent's memory usage.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::binary::Binary;
use crate::cluster::Cluster;
use crate::postgres::programs;

/// The number of rows per MiB.
const ROWS: u64 = 4096;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// How large the database is, in MiB.
    #[arg(long, default_value_t = 5120)]
    pub size: u64,
    /// How often each is measured; the middle one counts.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
}

/// Measures and prints.
///
/// # Errors
/// When a program fails.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let cluster = binary.cluster(1).await;
    let node = cluster.node(1);
    eprintln!("filling the server with {} MiB", options.size);
    // Half of a row is the same everywhere, as in most tables.
    let fill = format!(
        "create table large (id bigint, v text);
         insert into large select i, md5(i::text) || md5((i * 7)::text) || repeat('x', 96)
            from generate_series(1, {}) i; checkpoint",
        options.size * ROWS * 3 / 2
    );
    node.agent_server().sql(&fill).await;
    let (mut theirs, mut ours) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    node.reset_memory_peak();
    let before = node.agent_memory();
    for round in 0..options.rounds.max(1) {
        let dir = cluster.data().join(format!("theirs-{round}"));
        theirs[0].push(seconds(&mut base_backup(&cluster, &dir)?)?);
        theirs[1].push(seconds(&mut unpack(&dir)?)?);
        std::fs::remove_dir_all(&dir)?;
        let dir = cluster.data().join(format!("ours-{round}"));
        ours[0].push(seconds(&mut command(&cluster, &["backup", "now"]))?);
        let id = newest(&cluster)?;
        let text = dir.to_str().context("a name in UTF-8")?;
        ours[1].push(seconds(&mut command(&cluster, &["backup", "extract", &id, text]))?);
        std::fs::remove_dir_all(&dir)?;
        seconds(&mut command(&cluster, &["backup", "expire", "--keep", "1", "--yes"]))?;
    }
    println!("| | pg_basebackup | synapsedb | speed |\n|---|---|---|---|");
    for ((what, theirs), ours) in ["backup", "unpacking"].iter().zip(&mut theirs).zip(&mut ours) {
        let (theirs, ours) = (median(theirs), median(ours));
        println!("| {what} | {theirs:.1} s | {ours:.1} s | {:.2} |", theirs / ours);
    }
    let mib = |bytes: u64| bytes >> 20;
    let peak = node.agent_memory().peak_bytes;
    println!(
        "\nThe agent's memory: {} MiB before, {} MiB at most",
        mib(before.now_bytes),
        mib(peak)
    );
    Ok(())
}

fn median(seconds: &mut [f64]) -> f64 {
    seconds.sort_by(f64::total_cmp);
    seconds[seconds.len() / 2]
}

/// Runs a command that must succeed, and returns its duration.
fn seconds(command: &mut Command) -> Result<f64> {
    let begun = Instant::now();
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(begun.elapsed().as_secs_f64())
}

fn command(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(cluster.binary().path());
    command.args(arguments).arg("--data").arg(cluster.data());
    command
}

fn newest(cluster: &Cluster) -> Result<String> {
    let output = command(cluster, &["backup", "ls", "-o", "json"]).output()?;
    let all: Value = serde_json::from_slice(&output.stdout)?;
    let id = all["backups"][0]["id"].as_str().context("there is no backup")?;
    Ok(id.to_owned())
}

fn base_backup(cluster: &Cluster, dir: &Path) -> Result<Command> {
    let server = cluster.node(1).agent_server();
    let mut command = Command::new(programs(None)?.join("pg_basebackup"));
    command
        .env("PGPASSWORD", server.password)
        .args(["--host=127.0.0.1", "--format=tar", "--compress=client-zstd:1", "--wal-method=none"])
        .args(["--checkpoint=fast", "--manifest-checksums=CRC32C", "--no-password"])
        .arg(format!("--port={}", server.port))
        .arg(format!("--username={}", server.user))
        .arg("--pgdata")
        .arg(dir);
    Ok(command)
}

fn unpack(dir: &Path) -> Result<Command> {
    let into = dir.join("unpacked");
    std::fs::create_dir(&into)?;
    let mut command = Command::new("tar");
    command.args(["--zstd", "-xf"]).arg(dir.join("base.tar.zst")).arg("-C").arg(into);
    Ok(command)
}
