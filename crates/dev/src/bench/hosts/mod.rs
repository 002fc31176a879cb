//! Three hosts with the latencies of real disks and networks. `docs/benchmarks.md` describes the method.

mod system;
mod workloads;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use clap::builder::PossibleValuesParser;

use self::system::{Limit, System};
use self::workloads::{Setting, Workload};
use super::peer::Replication;
use super::report::{median, spread};
use super::scoreboard::workloads::SCHEMA;
use crate::machines::HostCluster;
use crate::{Binary, process};

const HOSTS: [u8; 3] = [1, 2, 3];
const SYNC_LATENCY: Duration = Duration::from_millis(3);
/// The pause in which the agents measure a new round-trip time.
const ADAPTATION: Duration = Duration::from_secs(5);
/// A quarter of the size of each index.
const INDEX_BUFFERS_MB: &str = "16";
/// The transactions per client that fill the caches before a measurement with read latency.
const COLD_WARM_UP: u32 = 30;
const AGENT_MEMORY_MAX_MIB: u64 = 300;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The settings; all if none is named.
    #[arg(value_enum)]
    settings: Vec<Setting>,
    /// The workloads; all if none is named. `hnsw` needs pgvector.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(workloads::names()))]
    workloads: Vec<String>,
    /// How often each system is measured; the median counts. The default is 3, or 1 for `cold` and `indexes`.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// The duration of each measurement. The default is 2, or 15 for `cold` and 12 for `indexes`.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: Option<u32>,
}

/// Measures each setting on new hosts, and prints a table for it.
///
/// # Errors
/// A system cannot be started, pgbench fails, replicas differ, or an agent needs too much memory.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let settings = if options.settings.is_empty() {
        Setting::value_variants()
    } else {
        options.settings.as_slice()
    };
    for name in &options.workloads {
        let mut available = settings.iter().flat_map(|setting| setting.workloads());
        ensure!(
            available.any(|workload| workload.name == name.as_str()),
            "none of the selected settings has the workload {name}"
        );
    }
    let is_wanted = |workload: &&Workload| {
        options.workloads.is_empty() || options.workloads.iter().any(|name| name == workload.name)
    };
    for &setting in settings {
        let workloads: Vec<_> = setting.workloads().iter().filter(is_wanted).collect();
        if workloads.is_empty() {
            continue;
        }
        let (rounds, seconds) = setting.defaults();
        let (rounds, seconds) =
            (options.rounds.unwrap_or(rounds), options.seconds.unwrap_or(seconds));
        let hosts = HostCluster::new(&binary, 3)?.context(HostCluster::REQUIREMENTS)?;
        let benchmark = Benchmark { hosts, setting, workloads, rounds, seconds };
        println!("\n{setting:?} (--rounds {rounds} --seconds {seconds})\n");
        let result = match setting {
            Setting::Zones | Setting::Regions => benchmark.cached().await,
            Setting::Cold => benchmark.cold().await,
            Setting::Indexes => benchmark.indexes().await,
        };
        result.inspect_err(|_| benchmark.hosts.keep_logs())?;
    }
    Ok(())
}

/// The measurements of one setting.
struct Benchmark {
    hosts: HostCluster,
    setting: Setting,
    workloads: Vec<&'static Workload>,
    rounds: u32,
    seconds: u32,
}

impl Benchmark {
    async fn cached(&self) -> Result<()> {
        let streaming = System::postgres(&self.hosts, Replication::Streaming, SCHEMA).await?;
        let own = System::synapsedb(&self.hosts, SCHEMA).await?;
        self.add_latency().await;
        print_header(&["SynapseDB, ms", "Streaming, ms", "Throughput ratio"]);
        for workload in &self.workloads {
            own.warm_up(workload, 2).await?;
            streaming.warm_up(workload, 2).await?;
            let (mut own_ms, mut peer_ms) = (Vec::new(), Vec::new());
            for _ in 0..self.rounds {
                for (system, times) in [(&own, &mut own_ms), (&streaming, &mut peer_ms)] {
                    let measurement = system.run(workload, Limit::Seconds(self.seconds)).await?;
                    times.push(1_000.0 * f64::from(workload.clients) / measurement.per_second());
                }
            }
            print_row(workload, &[spread(&own_ms), spread(&peer_ms), ratio(&peer_ms, &own_ms)]);
        }
        self.finish(&[&own, &streaming], self.peak_memory_mib()?).await
    }

    async fn cold(&self) -> Result<()> {
        let (hosts, schema, limit) = (&self.hosts, self.schema(), Limit::Seconds(self.seconds));
        let streaming = System::postgres(hosts, Replication::Streaming, &schema).await?;
        let logical = System::postgres(hosts, Replication::AsynchronousLogical, &schema).await?;
        let own = System::synapsedb(hosts, &schema).await?;
        let systems = [&own, &streaming, &logical];
        self.add_latency().await;
        print_header(&[
            "Sustained/s",
            "Final lag, s",
            "Streaming/s",
            "Ratio",
            "Logical/s",
            "Ratio",
        ]);
        for workload in &self.workloads {
            for system in systems {
                system.warm_up(workload, COLD_WARM_UP).await?;
            }
            let [mut rates, mut lags, mut committed, mut applied] = <[Vec<f64>; 4]>::default();
            for _ in 0..self.rounds {
                let measurement = own.sustained(workload, limit).await?;
                rates.push(measurement.per_second());
                lags.push(measurement.lag_s);
                committed.push(streaming.committed(workload, limit).await?.per_second());
                applied.push(logical.burst(workload, self.seconds).await?);
            }
            let mut cells = vec![spread(&rates), spread(&lags)];
            for baseline in [committed, applied] {
                cells.extend([spread(&baseline), ratio(&rates, &baseline)]);
            }
            print_row(workload, &cells);
        }
        self.finish(&systems, self.peak_memory_mib()?).await
    }

    async fn indexes(&self) -> Result<()> {
        for host in HOSTS {
            self.hosts.set_env(host, "SYNAPSEDB_POSTGRES__SHARED_BUFFERS_MB", INDEX_BUFFERS_MB);
        }
        let own = System::synapsedb(&self.hosts, &self.schema()).await?;
        self.add_latency().await;
        let mut parallel = Vec::new();
        for workload in &self.workloads {
            parallel.push(self.bursts(&own, workload).await?);
        }
        let parallel_mib = self.peak_memory_mib()?;
        for host in [2, 3] {
            self.hosts.set_env(host, "SYNAPSEDB_REPLICATION__PARALLEL_APPLY_WORKERS_MAX", "0");
            self.hosts.run(host, &["down"]).await;
            self.hosts.run(host, &["up", "--detach"]).await;
            self.hosts.wait_healthy(1).await;
        }
        print_header(&["Parallel apply/s", "Serial apply/s", "Ratio"]);
        for (workload, parallel) in self.workloads.iter().zip(&parallel) {
            let serial = self.bursts(&own, workload).await?;
            print_row(workload, &[spread(parallel), spread(&serial), ratio(parallel, &serial)]);
        }
        self.finish(&[&own], parallel_mib.max(self.peak_memory_mib()?)).await
    }

    async fn bursts(&self, system: &System<'_>, workload: &Workload) -> Result<Vec<f64>> {
        system.warm_up(workload, COLD_WARM_UP).await?;
        let mut rates = Vec::new();
        for _ in 0..self.rounds {
            rates.push(system.burst(workload, self.seconds).await?);
        }
        Ok(rates)
    }

    fn schema(&self) -> String {
        let mut scripts = vec![SCHEMA];
        scripts.extend(self.workloads.iter().map(|workload| workload.schema));
        scripts.dedup();
        scripts.join(";\n")
    }

    /// The systems are created and loaded before this.
    async fn add_latency(&self) {
        self.hosts.set_round_trip(self.setting.round_trip());
        HOSTS.into_iter().for_each(|host| self.hosts.set_sync_latency(host, SYNC_LATENCY));
        tokio::time::sleep(ADAPTATION).await;
    }

    /// The largest resident size that any of the running agents has had.
    fn peak_memory_mib(&self) -> Result<u64> {
        let mut peak_bytes = 0;
        for host in HOSTS {
            let pid = std::fs::read_to_string(self.hosts.node_directory(host).join("agent.pid"))?;
            let memory = process::memory(pid.trim().parse()?).context("an agent has exited")?;
            peak_bytes = memory.peak_bytes.max(peak_bytes);
        }
        Ok(peak_bytes >> 20)
    }

    async fn finish(&self, systems: &[&System<'_>], memory_mib: u64) -> Result<()> {
        ensure!(
            self.hosts.primary(1).await == 1,
            "the figures are invalid: the primary has changed"
        );
        for system in systems {
            system.verify().await?;
        }
        let version = self.hosts.server(1).try_rows("show server_version").await?.concat();
        println!("\nPostgreSQL {version}. All replicas have their primary's rows.");
        println!("Peak agent memory: {memory_mib} MiB");
        ensure!(memory_mib < AGENT_MEMORY_MAX_MIB, "an agent exceeded {AGENT_MEMORY_MAX_MIB} MiB");
        Ok(())
    }
}

/// The ratio of two medians.
fn ratio(values: &[f64], baseline: &[f64]) -> String {
    let medians = median(values).zip(median(baseline));
    medians.map_or_else(String::new, |(value, baseline)| format!("{:.2}", value / baseline))
}

fn print_header(columns: &[&str]) {
    println!("| Workload | {} |\n|---|{}", columns.join(" | "), "---|".repeat(columns.len()));
}

fn print_row(workload: &Workload, cells: &[String]) {
    println!("| `{}` | {} |", workload.name, cells.join(" | "));
}
