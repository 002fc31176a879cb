//! Measures what idle databases cost a busy one, in throughput at the write endpoint and in agent memory.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use tokio::task::JoinSet;

use crate::binary::Binary;
use crate::cluster::Cluster;
use crate::eventually::try_eventually;
use crate::node::HttpPort;

const CLIENTS: u32 = 8;
const TABLE: &str = "create table t (id bigserial primary key, v text)";
/// How long the databases may take to be suspended.
const TIMEOUT: Duration = Duration::from_secs(600);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The number of idle databases.
    #[arg(long, default_value_t = 50)]
    pub databases: u32,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
}

/// Measures and prints.
///
/// # Errors
/// A statement fails, or a database is not suspended.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let cluster = binary.cluster(3).await;
    let (write, duration) = (cluster.write_endpoint(), Duration::from_secs(options.seconds));
    write.try_rows(TABLE).await?;
    let (alone, memory_alone) = measure(&cluster, "synapsedb", duration).await?;
    println!("main database alone: {alone:.0} transactions/s");
    let started = Instant::now();
    for number in 0..options.databases {
        write.try_rows(&format!("create database idle{number}")).await?;
        write.in_database(&format!("idle{number}")).try_rows(TABLE).await?;
    }
    println!(
        "{} databases with one table each were created in {:.0?}",
        options.databases,
        started.elapsed()
    );
    try_eventually(TIMEOUT, async || {
        let body = cluster.node(1).http(HttpPort::Raft, "/databases").await.to_string();
        if body.contains("active") { Err(body) } else { Ok(()) }
    })
    .await
    .map_err(|reason| anyhow!("the databases were not suspended: {reason}"))?;
    let (shared, memory) = measure(&cluster, "synapsedb", duration).await?;
    println!(
        "with the idle databases: {shared:.0} transactions/s, ratio {:.2} (bar: 0.90)",
        shared / alone
    );
    println!(
        "agent memory per idle database: {:.2} MiB (bar: 5)",
        (memory - memory_alone) / f64::from(options.databases)
    );
    let (additional, _) = measure(&cluster, "idle0", duration).await?;
    println!(
        "an additional database as the busy one: {additional:.0} transactions/s, ratio {:.2}",
        additional / alone
    );
    Ok(())
}

/// The transactions per second, and afterwards the resident memory of the largest agent in MiB.
async fn measure(cluster: &Cluster, database: &str, duration: Duration) -> Result<(f64, f64)> {
    let (server, started) = (cluster.write_endpoint().in_database(database), Instant::now());
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let (session, mut count) = (server.try_session().await?, 0.0_f64);
        clients.spawn(async move {
            while started.elapsed() < duration {
                session.rows("insert into t (v) values (repeat('x', 100))").await?;
                count += 1.0;
            }
            anyhow::Ok(count)
        });
    }
    let count = clients.join_all().await.into_iter().sum::<Result<f64>>()?;
    let bytes = cluster.nodes().iter().map(|node| node.agent_rss_bytes()).max().unwrap_or(0);
    Ok((count / started.elapsed().as_secs_f64(), bytes as f64 / f64::from(1 << 20)))
}
