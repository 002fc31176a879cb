//! Measures the warehouse workload on distributed and on undistributed tables, and the pauses of the writes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::cpu_limit::CpuLimit;
use super::report::median;
use crate::binary::Binary;
use crate::warehouses::{self, Clients};
use crate::{Cluster, eventually};

/// The label, the number of clients and the share of transactions with a second warehouse.
const CASES: [(&str, u64, f64); 3] = [
    ("single-shard, 1 client", 1, 0.0),
    ("single-shard, 12 clients", 12, 0.0),
    ("10 % with two warehouses, 12 clients", 12, 0.1),
];

/// How often each of two builds is measured.
const ROUNDS: u64 = 3;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The one-second samples of each case.
    #[arg(long, default_value_t = 5)]
    pub seconds: u32,
    /// Limit each node to this percentage of one core, as if it had its own machine. Needs root.
    #[arg(long)]
    pub cpu_percent: Option<u32>,
    /// Also compare a cluster without distributed tables with a cluster of this other build.
    #[arg(long, value_name = "BINARY")]
    pub baseline: Option<PathBuf>,
    /// Measure partially stored tables on six nodes instead, with this many rows.
    #[arg(long, value_name = "ROWS")]
    pub partial: Option<u32>,
    /// Measure instead how much one cross-shard query per second slows single-shard writes.
    #[arg(long, conflicts_with_all = ["partial", "baseline"])]
    pub cross_shard: bool,
    /// Measure instead the marginal CPU time of a transaction on the busiest node, with and without position rounds.
    #[arg(long, conflicts_with_all = ["partial", "baseline", "cross_shard", "cpu_percent"])]
    pub marginal_cpu: bool,
}

/// Measures and prints.
///
/// # Errors
/// The cluster cannot be started, or a consistency condition is violated.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    if options.cross_shard {
        return super::cross_shard::run(&binary, &options).await;
    }
    if options.marginal_cpu {
        return super::marginal_cpu::run(&binary, &options).await;
    }
    if let Some(rows) = options.partial {
        return super::partial_replicas::run(&binary, &options, rows).await;
    }
    if let Some(path) = &options.baseline {
        ensure!(path.is_file(), "could not find the baseline binary {}", path.display());
        compare_builds(&binary.with_path(path.canonicalize()?), &binary, options.seconds).await?;
    }
    // The limits are dropped after the cluster.
    let mut limits = Vec::new();
    let cluster = binary.cluster(3).await;
    for node in cluster.nodes() {
        limits.extend(options.cpu_percent.map(|percent| CpuLimit::of(node, percent)).transpose()?);
    }
    let endpoint = cluster.write_endpoint();
    endpoint.try_rows(warehouses::TABLES).await?;
    let plain = rates(&cluster, 0, options.seconds).await;
    endpoint.try_rows(warehouses::DISTRIBUTE).await?;
    let owners = "select count(distinct owner) from synapsedb.shards";
    eventually("the shards are spread", Duration::from_secs(60), async || {
        endpoint.shows(owners, &["3"]).await
    })
    .await;
    let distributed = rates(&cluster, 100, options.seconds).await;
    println!(
        "| transactions per second | undistributed | distributed | ratio |\n|---|---|---|---|"
    );
    for (((label, ..), plain), distributed) in CASES.iter().zip(plain).zip(distributed) {
        println!("| {label} | {plain:.0} | {distributed:.0} | {:.2} |", distributed / plain);
    }
    let (clients, mut pauses) = (Clients::start(&endpoint, 200..204, 0.0), Vec::new());
    for to in ["1", "2", "3", "1", "2", "3"] {
        let moved: serde_json::Value =
            serde_json::from_str(&cluster.command(&["shards", "move", "7", "--to", to, "--json"]))?;
        pauses.extend(moved["pause_ms"].as_f64().filter(|_| moved["moved"] == 1));
    }
    clients.stop().await;
    println!("\npause of a planned move: {:.0} ms", median(&pauses).unwrap_or_default());
    let primary: u16 = endpoint.value("select node from synapsedb.node").await.parse()?;
    cluster.node(primary % 3 + 1).kill_agent();
    let lost = Instant::now();
    while endpoint.try_rows("update warehouse set paid = paid").await.is_err() {
        ensure!(lost.elapsed() < Duration::from_secs(60), "the writes did not resume");
    }
    println!("pause after the loss of an owner: {} ms", lost.elapsed().as_millis());
    let violations = endpoint.try_rows(warehouses::VIOLATIONS).await?;
    ensure!(violations.is_empty(), "consistency conditions are violated: {violations:?}");
    Ok(())
}

/// Alternates between the builds, so that a change in the machine's load affects both.
async fn compare_builds(baseline: &Binary, current: &Binary, seconds: u32) -> Result<()> {
    let (label, count, remote) = CASES[1];
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (binary, samples) in [baseline, current].into_iter().zip(&mut samples) {
            let cluster = binary.cluster(3).await;
            cluster.write_endpoint().try_rows(warehouses::TABLES).await?;
            samples.push(
                rate(Clients::start(&cluster.write_endpoint(), 0..count, remote), seconds).await,
            );
        }
    }
    let [baseline, current] = samples.map(|samples| median(&samples).unwrap_or_default());
    println!("| transactions per second, no distributed table | baseline | this build | ratio |");
    println!(
        "|---|---|---|---|\n| {label} | {baseline:.0} | {current:.0} | {:.2} |\n",
        current / baseline
    );
    Ok(())
}

async fn rates(cluster: &Cluster, mut seed: u64, seconds: u32) -> Vec<f64> {
    let mut medians = Vec::new();
    for (_, count, remote) in CASES {
        let clients = Clients::start(&cluster.write_endpoint(), seed..seed + count, remote);
        medians.push(rate(clients, seconds).await);
        seed += count;
    }
    medians
}

/// The median of the commits per second. Stops the clients.
pub(super) async fn rate(clients: Clients, seconds: u32) -> f64 {
    let mut samples = Vec::new();
    sleep(Duration::from_secs(2)).await;
    for _ in 0..seconds {
        let (before, started) = (clients.commits(), Instant::now());
        sleep(Duration::from_secs(1)).await;
        samples.push((clients.commits() - before) as f64 / started.elapsed().as_secs_f64());
    }
    clients.stop().await;
    median(&samples).unwrap_or_default()
}
