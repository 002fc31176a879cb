//! Measures replication between nodes, compared with pglogical on the same machine in the same run.
//!
//! Both systems have one origin and the same number of servers with the same settings and fsync on. They alternate over
//! several rounds, each newly created and alone on the machine; the result is the median of the rounds. Results are
//! printed as a table and optionally written as JSON; `docs/benchmarks.md` explains each figure.

pub mod backup;
mod cpu;
mod cpu_limit;
mod cross_shard;
pub mod databases;
mod endurance;
pub mod hosts;
pub mod idle;
pub mod import;
pub mod index;
mod marginal_cpu;
mod marker;
mod measure;
mod partial_replicas;
mod peer;
pub mod pglogical;
mod report;
pub mod router;
pub mod schema;
pub mod scoreboard;
pub mod shapes;
pub mod sharding;
mod system;
pub mod tpcc;
pub mod transactions;
mod writer;

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::binary::Binary;
use report::{Figures, Report};
use system::System;

/// The settings of a running server that affect performance.
const SETTINGS: &str = include_str!("settings.sql");

/// A group of figures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// How fast a backlog of single-row transactions drains.
    Drain,
    /// How fast one large transaction drains.
    Large,
    /// How long after its commit a row is seen.
    Lag,
    /// What replication leaves of a writer's speed, with two receivers.
    Writer,
    /// What a transaction costs on its way.
    Cpu,
    /// The agents' memory; SynapseDB only, once.
    Memory,
    /// False conflicts; SynapseDB only, once.
    Conflicts,
}

/// What to measure.
#[derive(Clone, Debug, clap::Args, serde::Serialize)]
pub struct Options {
    /// Groups of figures; all if none is named.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub parts: Vec<Part>,
    /// How often both systems are measured.
    #[arg(long, default_value_t = 5)]
    pub rounds: u32,
    /// Single-row transactions that accumulate while the receiver stands still.
    #[arg(long, default_value_t = 300_000)]
    pub transactions: u64,
    /// Rows of one large transaction.
    #[arg(long, default_value_t = 500_000)]
    pub rows: u64,
    /// Rows of the transaction, and number of transactions, during which the agents' memory is watched.
    #[arg(long, default_value_t = 1_000_000)]
    pub memory_rows: u64,
    /// Transactions without a conflict after which the false conflicts are counted.
    #[arg(long, default_value_t = 1_000_000)]
    pub conflict_transactions: u64,
    /// Transactions per second while the lag is measured.
    #[arg(long, default_value_t = 1000)]
    pub rate: u32,
    /// Transactions per second while the costs are measured.
    #[arg(long, default_value_t = 4000)]
    pub cpu_rate: u32,
    /// Seconds for which the lag under load, the costs and the writer are measured.
    #[arg(long, default_value_t = 10)]
    pub seconds: u32,
    /// The scale of the writer's tables: 100,000 accounts each.
    #[arg(long, default_value_t = 5)]
    pub scale: u32,
    /// Sessions of the writer.
    #[arg(long, default_value_t = 8)]
    pub clients: u32,
    /// Servers of either system; the writer has three.
    #[arg(long, default_value_t = 2)]
    pub nodes: u16,
    /// Leave pglogical out.
    #[arg(long)]
    pub without_pglogical: bool,
    /// Leave SynapseDB out.
    #[arg(long)]
    pub without_native: bool,
    /// Also write the figures to this file.
    #[arg(long)]
    pub json: Option<PathBuf>,
}

impl Options {
    fn has(&self, part: Part) -> bool {
        self.parts.is_empty() || self.parts.contains(&part)
    }

    fn has_any(&self, parts: &[Part]) -> bool {
        parts.iter().any(|part| self.has(*part))
    }
}

/// Measures and prints.
///
/// # Errors
/// When a system cannot be set up, or rows do not arrive.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let mut report = Report::new(&options);
    // Both systems use the settings of the agent's servers, so the mesh is always created.
    let native = System::native(&binary, options.nodes).await?;
    let settings = native.settings().await?;
    let major = native.major().await?;
    report.describe(&native, &settings).await?;
    drop(native);
    for round in 1..=options.rounds {
        if !options.without_native {
            let make = async |receivers| System::native(&binary, receivers + 1).await;
            let figures = round_of(make, &options).await;
            report.add("SynapseDB", figures.context("SynapseDB")?);
        }
        if !options.without_pglogical {
            let make = async |receivers| System::pglogical(major, &settings, receivers).await;
            let figures = round_of(make, &options).await;
            report.add("pglogical", figures.context("pglogical")?);
        }
        eprintln!("round {round} of {} is done", options.rounds);
    }
    if !options.without_native && options.has_any(&[Part::Memory, Part::Conflicts]) {
        let figures = endurance::measure(&binary, &options).await;
        report.add("SynapseDB", figures.context("SynapseDB")?);
    }
    report.print();
    if let Some(path) = &options.json {
        let text = serde_json::to_string_pretty(&report)?;
        std::fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// All measurements of one system, once.
async fn round_of(make: impl AsyncFn(u16) -> Result<System>, options: &Options) -> Result<Figures> {
    let mut figures = Figures::default();
    if options.has_any(&[Part::Drain, Part::Large, Part::Lag, Part::Cpu]) {
        let system = make(options.nodes - 1).await?;
        figures.version = system.version().await?;
        one_receiver(&system, options, &mut figures).await?;
    }
    if options.has(Part::Writer) {
        let system = make(2).await?;
        figures.version = system.version().await?;
        let written = writer::measure(&system, options).await?;
        let what = format!("a TPC-B-like writer of {} sessions, two receivers", options.clients);
        figures.add(&what, written.per_second, "tx/s");
        figures.add("the receivers are behind at its end by", written.behind_s, "s");
        let counted = (written.transactions, PER_TRANSACTION);
        figures.add_cpu("cost of a TPC-B-like transaction", &written.parts, counted);
    }
    Ok(figures)
}

/// The unit of what a transaction costs.
const PER_TRANSACTION: &str = "us/tx";

/// The CPU time used since `before`, measured once all processes are idle.
async fn spent(system: &System, before: &cpu::Usage) -> Result<Vec<(&'static str, f64)>> {
    measure::rest(system, &system.origin().try_session().await?).await?;
    Ok(cpu::Usage::of(system).await?.since(before))
}

async fn one_receiver(system: &System, options: &Options, figures: &mut Figures) -> Result<()> {
    // This comes first: a drain leaves pending work (vacuum, dirty pages), so the system is not idle afterwards.
    if options.has(Part::Lag) {
        let idle = measure::lag(system, 0, options.seconds).await?;
        figures.add_lag("lag when idle", &idle);
        let loaded = measure::lag(system, options.rate, options.seconds).await?;
        figures.add_lag(&format!("lag at {} tx/s", options.rate), &loaded);
        figures.add("the load that was really made", loaded.rate_per_s, "tx/s");
    }
    let transactions = options.transactions;
    if options.has(Part::Drain) {
        for pause in system.pauses() {
            let before = cpu::Usage::of(system).await?;
            let drained = measure::drain_single(system, *pause, transactions).await?;
            let what = format!("drain of {transactions} single-row transactions, {pause}");
            figures.add(&what, transactions as f64 / drained.as_secs_f64(), "tx/s");
            if *pause == *system.pauses().last().unwrap_or(pause) {
                let parts = spent(system, &before).await?;
                figures.add_cpu("cost in a drain", &parts, (transactions, PER_TRANSACTION));
            }
        }
    }
    if options.has(Part::Large) {
        for large in measure::Large::ALL {
            let before = cpu::Usage::of(system).await?;
            let drained = measure::drain_large(system, large, options.rows).await?;
            let parts = spent(system, &before).await?;
            let what =
                format!("drain of one transaction of {} rows{}", options.rows, large.label());
            figures.add(&what, options.rows as f64 / drained.as_secs_f64(), "rows/s");
            let what = format!("cost of a large one{}", large.label());
            figures.add_cpu(&what, &parts, (options.rows, "us/row"));
        }
    }
    if options.has(Part::Cpu) {
        let before = cpu::Usage::of(system).await?;
        let written = measure::load(system, options.cpu_rate, options.seconds).await?;
        let parts = cpu::Usage::of(system).await?.since(&before);
        let what = format!("cost at {} tx/s", options.cpu_rate);
        figures.add_cpu(&what, &parts, (written, PER_TRANSACTION));
    }
    Ok(())
}

impl Figures {
    /// Adds the CPU time of each part of the replication path, divided by `count` and labeled with `unit`.
    fn add_cpu(
        &mut self,
        what: &str,
        parts: &[(&'static str, f64)],
        (count, unit): (u64, &'static str),
    ) {
        let (mut whole, mut applied) = (0.0, 0.0);
        for (part, seconds) in parts {
            let us = seconds * 1e6 / count as f64;
            whole += us;
            if *part != cpu::PUBLISHES_TOO {
                applied += us;
            }
            self.add(&format!("{what}, {part}"), us, unit);
        }
        self.add(&format!("{what}, until it is applied"), applied, unit);
        self.add(&format!("{what}, the whole way"), whole, unit);
    }

    fn add_lag(&mut self, what: &str, lags: &measure::Lags) {
        for (name, share) in [("p50", 0.5), ("p99", 0.99)] {
            self.add(&format!("{what}, {name}"), lags.percentile_ms(share), "ms");
        }
    }
}
