//! Ordinary transactions through the write endpoint of three nodes with default settings. They are compared with
//! PostgreSQL's logical and streaming replication behind PgBouncer, or with another binary.

mod systems;
pub(super) mod workloads;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::peer::Replication;
use super::report::median;
use super::writer::{PROCESSED, figure, run_pgbench};
use crate::binary::Binary;
use systems::System;
use workloads::{WORKLOADS, Workload};

/// The pause after tables have been distributed, in which their shards move.
const REBALANCING: Duration = Duration::from_secs(15);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The workloads; all if none is named.
    #[arg(value_parser = WORKLOADS.map(|workload| workload.name))]
    pub workloads: Vec<String>,
    /// Compare with this binary, built with the same profile, instead of with PostgreSQL.
    #[arg(long)]
    pub baseline: Option<PathBuf>,
    /// The numbers of clients.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16])]
    pub clients: Vec<u32>,
    /// The query protocol.
    #[arg(long, default_value = "extended", value_parser = ["simple", "extended", "prepared"])]
    pub protocol: String,
    /// How often the systems alternate; the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 5)]
    pub seconds: u32,
}

/// Measures and prints.
///
/// # Errors
/// PgBouncer is not installed, a server cannot be started, or pgbench fails.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let mut systems = vec![System::synapsedb(&binary).await?];
    if let Some(path) = &options.baseline {
        systems.push(System::synapsedb(&binary.with_path(path.clone())).await?);
        println!(
            "| Workload | Clients | Transactions/s | Ratio to the baseline |\n|---|---|---|---|"
        );
    } else {
        for replication in [Replication::Logical, Replication::Streaming] {
            systems.push(System::postgres(replication, &options.protocol).await?);
        }
        println!("| Workload | Clients | Transactions/s | Ratio to logical | Ratio to streaming |");
        println!("|---|---|---|---|---|");
    }
    let script = tempfile::NamedTempFile::new()?;
    let is_wanted = |workload: &&Workload| {
        options.workloads.is_empty() || options.workloads.iter().any(|name| name == workload.name)
    };
    let mut prepared = None;
    for workload in WORKLOADS.iter().filter(is_wanted) {
        std::fs::write(&script, format!("\\set k random(1, 20000)\n{}\n", workload.script))?;
        if let Some(sql) = workload.preparation.filter(|sql| prepared.replace(*sql) != Some(*sql)) {
            for system in systems.iter().filter(|system| matches!(system, System::SynapseDb(_))) {
                system.endpoint().try_rows(sql).await?;
            }
            tokio::time::sleep(REBALANCING).await;
        }
        for &clients in &options.clients {
            // The first run opens server connections and fills caches. Its time includes the logins.
            let warm_up = Options { seconds: 1 + clients / 25, ..options.clone() };
            for system in &systems {
                measure(system, workload, script.path(), clients, &warm_up)
                    .await
                    .context(workload.name)?;
            }
            let mut rates = vec![Vec::new(); systems.len()];
            for _ in 0..options.rounds {
                for (system, rates) in systems.iter().zip(&mut rates) {
                    let rate = measure(system, workload, script.path(), clients, &options).await;
                    rates.push(rate.context(workload.name)?);
                }
            }
            let mut medians = rates.iter().map(|rates| median(rates).unwrap_or(f64::NAN));
            let own = medians.next().unwrap_or(f64::NAN);
            let ratios: Vec<_> = medians.map(|other| format!("{:.2}", own / other)).collect();
            println!("| `{}` | {clients} | {own:.0} | {} |", workload.name, ratios.join(" | "));
        }
    }
    Ok(())
}

/// The sustained transactions per second: the time excludes logins, and ends when every server shows the last row.
async fn measure(
    system: &System,
    workload: &Workload,
    script: &Path,
    clients: u32,
    options: &Options,
) -> Result<f64> {
    let settings = if matches!(system, System::SynapseDb(_)) { workload.settings } else { "" };
    let mut endpoint = system.endpoint();
    endpoint.database = format!("dbname={} sslmode=disable", endpoint.database);
    let arguments = [
        "--no-vacuum",
        "--max-tries=20",
        &format!("--client={clients}"),
        &format!("--time={}", options.seconds),
        &format!("--protocol={}", options.protocol),
        &format!("--file={}", script.display()),
    ];
    let marker = system.marker().await?;
    marker.await_replicas().await?;
    let started = Instant::now();
    let output = run_pgbench(&endpoint, settings, &arguments).await?;
    marker.await_replicas().await?;
    let logins_ms: f64 = figure(&output, "initial connection time = ")?;
    Ok(figure::<f64>(&output, PROCESSED)? / (started.elapsed().as_secs_f64() - logins_ms / 1_000.0))
}
