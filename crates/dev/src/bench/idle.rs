//! Measures the CPU time of idle clusters, agents and servers together, and their failover time.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};

use super::cpu;
use crate::{Binary, Cluster, process, try_eventually};

const TIMEOUT: Duration = Duration::from_secs(900);
/// The tables that one transaction creates.
const BATCH: u32 = 100;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The binary to compare with, built with the same profile.
    #[arg(long)]
    pub baseline: PathBuf,
    /// The sizes of the clusters.
    #[arg(long, value_delimiter = ',', default_value = "3,12")]
    pub nodes: Vec<u16>,
    /// The tables, each with a serial key and one row, of a further cluster of three nodes; 0 omits that cluster.
    #[arg(long, default_value_t = 4000)]
    pub tables: u32,
    /// The length of each measurement.
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
    /// The failovers of each cluster, of which the median is reported.
    #[arg(long, default_value_t = 5)]
    pub failovers: usize,
}

/// Percentages of one core.
#[derive(Clone, Copy)]
struct Load {
    agents: f64,
    servers: f64,
}

/// Measures and prints.
///
/// # Errors
/// A cluster cannot be started, or does not fail over.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let baseline = binary.with_path(options.baseline.clone());
    println!("| what | measured | compared with | ratio |\n|---|---|---|---|");
    for &nodes in &options.nodes {
        let (load, failover) = measure(&binary, nodes, &options).await?;
        let (base_load, base_failover) = measure(&baseline, nodes, &options).await?;
        print_loads(&format!("{nodes} nodes, against the baseline"), load, base_load);
        if let Some((time, base)) = failover.zip(base_failover) {
            let ratio = time.div_duration_f64(base);
            println!("| failover, {nodes} nodes | {time:.2?} | {base:.2?} | {ratio:.2} |");
        }
    }
    if options.tables > 0 {
        let cluster = binary.cluster(3).await;
        let empty = idle_load(&cluster, 10, &options).await?;
        create_tables(&cluster, options.tables).await?;
        // Autovacuum and the comparison of the schemas follow a migration.
        let full = idle_load(&cluster, 90, &options).await?;
        print_loads(&format!("{} tables, against none", options.tables), full, empty);
    }
    Ok(())
}

fn print_loads(what: &str, load: Load, base: Load) {
    let ratio = (load.agents + load.servers) / (base.agents + base.servers);
    let [load, base] = [load, base].map(|Load { agents, servers }| {
        format!("{:.1}% (agents {agents:.1}, servers {servers:.1})", agents + servers)
    });
    println!("| CPU, {what} | {load} | {base} | {ratio:.2} |");
}

async fn measure(
    binary: &Binary,
    nodes: u16,
    options: &Options,
) -> Result<(Load, Option<Duration>)> {
    let cluster = binary.cluster(nodes).await;
    let load = idle_load(&cluster, 15, options).await?;
    create_tables(&cluster, 1).await?;
    let mut times = Vec::new();
    for _ in 0..options.failovers {
        times.push(fail_over(&cluster).await?);
        cluster.start().await;
    }
    times.sort_unstable();
    Ok((load, times.get(times.len() / 2).copied()))
}

async fn idle_load(cluster: &Cluster, settle_s: u64, options: &Options) -> Result<Load> {
    let spent_s = || {
        let (mut agents, mut servers) = (0.0, 0.0);
        for node in cluster.nodes() {
            agents += cpu::spent_s(node.agent_pid().context("an agent has exited")?)?;
            servers += cpu::family_spent_s(
                process::postmaster(&node.pgdata()).context("a server has exited")?,
            )?;
        }
        anyhow::Ok((agents, servers))
    };
    tokio::time::sleep(Duration::from_secs(settle_s)).await;
    let (started, before) = (Instant::now(), spent_s()?);
    tokio::time::sleep(Duration::from_secs(options.seconds)).await;
    let (percent, after) = (100.0 / started.elapsed().as_secs_f64(), spent_s()?);
    Ok(Load { agents: (after.0 - before.0) * percent, servers: (after.1 - before.1) * percent })
}

async fn create_tables(cluster: &Cluster, tables: u32) -> Result<()> {
    let session = cluster.write_endpoint().try_session().await?;
    for first in (1..=tables).step_by(BATCH as usize) {
        session.rows("begin").await?;
        for table in first..=tables.min(first + BATCH - 1) {
            session.rows(&format!("create table t{table} (id serial primary key)")).await?;
            session.rows(&format!("insert into t{table} default values")).await?;
        }
        session.rows("commit").await?;
    }
    let last = format!("select count(*) from t{tables}");
    for node in cluster.nodes() {
        try_eventually(TIMEOUT, async || node.shows(&last, &["1"]).await)
            .await
            .map_err(|reason| anyhow!("the tables did not arrive: {reason}"))?;
    }
    Ok(())
}

/// The time from killing the agent and the server of an idle primary until the next commit.
async fn fail_over(cluster: &Cluster) -> Result<Duration> {
    let endpoint = cluster.write_endpoint();
    let primary = cluster.node(endpoint.value("select node from synapsedb.node").await.parse()?);
    tokio::time::sleep(Duration::from_secs(8)).await;
    let started = Instant::now();
    primary.kill_agent();
    primary.kill_postgres();
    while let Err(error) = endpoint.try_rows("insert into t1 default values").await {
        anyhow::ensure!(started.elapsed() < TIMEOUT, "the cluster did not fail over: {error:#}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(started.elapsed())
}
