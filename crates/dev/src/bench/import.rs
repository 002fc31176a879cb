//! Measures an online import and `pg_dump | psql` into the same cluster, both while pgbench writes to the source.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::binary::Binary;
use crate::client::Server;
use crate::eventually::try_eventually;
use crate::postgres::{Postgres, programs};

const TOTALS: &str =
    "select count(*), sum(abalance), (select count(*) from pgbench_history) from pgbench_accounts";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The scale factor of pgbench; 70 gives 1 GB.
    #[arg(long, default_value_t = 70)]
    pub scale: u32,
    /// The transactions per second on the source.
    #[arg(long, default_value_t = 100)]
    pub rate: u32,
}

/// Measures and prints.
///
/// # Errors
/// A command fails, or a node has other rows than the source.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let (cluster, bin) = (binary.cluster(3).await, programs(None)?);
    let postgres = Postgres::start("source", &bin, "wal_level = logical", "secret").await?;
    let (source, url, write) =
        (postgres.server(), postgres.server().url(), cluster.write_endpoint());
    let program = |name| quiet(&bin.join(name));
    ensure!(
        program("pgbench").args(["-i", "-s", &options.scale.to_string(), &url]).status()?.success()
    );
    source.sql("alter table pgbench_history replica identity full").await;
    source.sql("grant select on all tables in schema public to public").await;
    println!(
        "source: {}",
        source.value("select pg_size_pretty(pg_database_size(current_database()))").await
    );
    let mut load = program("pgbench")
        .args(["-n", "-c4", "-T86400", "-R", &options.rate.to_string(), &url])
        .spawn()?;

    let started = Instant::now();
    let mut dump = program("pg_dump").args(["--no-owner", &url]).stdout(Stdio::piped()).spawn()?;
    let pipe = dump.stdout.take().context("pg_dump has no output")?;
    let loaded =
        program("psql").args(["-Xv", "ON_ERROR_STOP=1", &write.url()]).stdin(pipe).status()?;
    ensure!(loaded.success() && dump.wait()?.success(), "pg_dump | psql failed");
    let returned = started.elapsed();
    for node in cluster.nodes() {
        await_row(
            node.server(),
            "select count(*) from pg_class where relname ~ '^pgbench_.*_pkey'",
            "3",
        )
        .await?;
    }
    let peer = started.elapsed();
    println!("pg_dump | psql: {returned:.1?}, on all nodes after {peer:.1?}");
    write
        .sql("drop table pgbench_accounts, pgbench_branches, pgbench_history, pgbench_tellers")
        .await;

    cluster.nodes().iter().for_each(|node| node.reset_memory_peak());
    let started = Instant::now();
    print!("{}", cluster.command(&["import", "--from", &url]));
    println!(
        "import: {:.1?}, ratio {:.2} (bar: 1.5)",
        started.elapsed(),
        started.elapsed().div_duration_f64(peer)
    );
    let started = Instant::now();
    print!("{}", cluster.command(&["import", "cutover", "--yes"]));
    println!(
        "cutover, including the verification: {:.1?} (bar for the pause: 5 s)",
        started.elapsed()
    );
    load.wait()?;
    for node in cluster.nodes() {
        ensure!(
            node.rows(TOTALS).await == source.rows(TOTALS).await,
            "node {} has other rows",
            node.number()
        );
        println!(
            "node {} has the source's totals; peak agent memory: {} MiB",
            node.number(),
            node.agent_memory().peak_bytes >> 20
        );
    }
    Ok(())
}

async fn await_row(server: &Server, sql: &str, row: &str) -> Result<()> {
    try_eventually(Duration::from_secs(3600), async || server.shows(sql, &[row]).await)
        .await
        .map_err(|why| anyhow!(why))
}

fn quiet(program: &std::path::Path) -> Command {
    let mut command = Command::new(program);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}
