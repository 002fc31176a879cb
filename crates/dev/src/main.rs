//! `cargo dev …`: the developer's commands.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Parser, Subcommand};
use synapsedb_dev::causality::{self, Workload};
use synapsedb_dev::chaos::{self, Fault};
use synapsedb_dev::{
    Binary, Cluster, HttpPort, bench, differential, failover, history, mirror, monitoring,
    neighbors, outages, reach, regress, sim, tidy, warehouses,
};

/// The developer's commands.
#[derive(Parser)]
#[command(name = "cargo dev", version)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Checks format, lints (warnings are errors) and tidiness; writes nothing.
    Check,
    /// Formats, and applies what clippy can apply.
    Fix,
    /// Checks the style rules and invariants only.
    Tidy,
    /// Runs the tests whose name contains FILTER; without it all, and first those that the changed files can reach.
    Test {
        /// A part of the name, such as a component.
        filter: Option<String>,
    },
    /// Runs a cluster of the fixture until Ctrl-C.
    Up {
        /// How many nodes.
        #[arg(long, default_value_t = 3)]
        nodes: u16,
    },
    /// Runs a world of pure nodes, decided by a seed: tells every step of one, or tries many.
    Sim {
        /// The seed, or the first of many.
        #[arg(default_value_t = 0)]
        seed: u64,
        /// How many seeds to try; then only what is violated is told.
        #[arg(long)]
        seeds: Option<u64>,
        /// How many nodes.
        #[arg(long, default_value_t = 3)]
        nodes: u16,
        /// How many transactions users make before all is healed.
        #[arg(long, default_value_t = 60)]
        transactions: usize,
        /// Simulates leases, takeovers, orphans and incomplete nodes instead of conflicts.
        #[arg(long, conflicts_with = "transactions")]
        failover: bool,
    },
    /// Breaks a cluster under load for minutes and checks that nothing was lost or doubled.
    Soak {
        /// What is to be tried.
        #[arg(value_enum)]
        subject: Subject,
        #[command(flatten)]
        options: failover::Options,
        #[command(flatten)]
        neighbor_options: neighbors::Options,
        #[command(flatten)]
        host_options: outages::Options,
        /// `sharding`: stores each shard on this number of nodes.
        #[arg(long, value_parser = clap::value_parser!(u16).range(2..=3))]
        replicas: Option<u16>,
        /// `replication`: how long the faults go on.
        #[arg(long, default_value_t = 1.0)]
        minutes: f64,
        /// Seconds between two faults.
        #[arg(long, default_value_t = 4.0)]
        between: f64,
        /// Writers on every node.
        #[arg(long, default_value_t = 2)]
        writers: u16,
        /// Also stop the time of agents, cut them off from their peers, and give every node a clock of its own.
        #[arg(long)]
        all_faults: bool,
        /// Decides upon the faults and the writes; without it chance does.
        #[arg(long)]
        seed: Option<u64>,
        /// Writes on hot keys, and observers that look for effects without their causes.
        #[arg(long)]
        hot_keys: bool,
        /// The same observers on pglogical with paused apply workers, where they must find some.
        #[arg(long, conflicts_with = "all_faults")]
        pglogical: bool,
    },
    /// Measures a cluster.
    Bench {
        /// What is to be measured.
        #[command(subcommand)]
        subject: Measured,
    },
    /// Writes Prometheus' rules and Grafana's dashboards.
    Monitoring {
        /// Writes nothing, and asks the Prometheus at this address every expression instead.
        #[arg(long, value_name = "URL")]
        ask: Option<String>,
    },
    /// Runs PostgreSQL's own regression tests on one node of three, and compares the nodes with each other and with a
    /// plain server.
    Mirror(mirror::Options),
    /// Runs PostgreSQL's own regression tests through the router and compares with a direct connection.
    Regress(regress::Options),
    /// Runs generated SQL with switchovers, and compares the nodes with each other and with a plain server.
    Differential(differential::Options),
    /// Checks the responses to concurrent transactions during overlapping faults.
    History(history::Options),
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Subject {
    /// The rows on their way between the nodes.
    Replication,
    /// How long nobody can write when the primary fails or changes.
    Failover,
    /// A ledger on distributed tables during a rolling update.
    Sharding,
    /// A ledger during faults in other tables and databases.
    Neighbors,
    /// Ledgers on separate hosts during power losses, network faults, slow disks and crashes.
    Hosts,
}

#[derive(Subcommand)]
enum Measured {
    /// The rows on their way between the nodes, beside pglogical.
    Replication(bench::Options),
    /// Tables and transactions of various shapes and sizes, compared with PostgreSQL's logical replication.
    Shapes(bench::shapes::Options),
    /// Ordinary transactions, compared with logical and streaming replication, or with another binary.
    Scoreboard(bench::scoreboard::Options),
    /// Hosts with network and disk latency, compared with streaming and logical replication.
    Hosts(bench::hosts::Options),
    /// Two-phase commit, compared with commits of class `quorum`.
    Transactions(bench::transactions::Options),
    /// The statements on their way through the router, beside PgBouncer and HAProxy.
    Router(bench::router::Options),
    /// Migrations that make many tables, beside a plain server.
    Schema(bench::schema::Options),
    /// The replication lag during `CREATE INDEX CONCURRENTLY` on a large table.
    Index(bench::index::Options),
    /// The CPU time of idle clusters and their failover time, beside another binary.
    Idle(bench::idle::Options),
    /// An online import under load, compared with `pg_dump | psql`.
    Import(bench::import::Options),
    /// The cost of idle databases for a busy one.
    Databases(bench::databases::Options),
    /// Transactions on distributed tables, beside the same on the primary.
    Sharding(bench::sharding::Options),
    /// A TPC-C-like workload on one primary, on three owners and on six nodes.
    Tpcc(bench::tpcc::Options),
    /// Backups and their restore, beside `pg_basebackup`
    Backup(bench::backup::Options),
}

fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_default_env()
                .unwrap_or_else(|_| "info,tokio_postgres=warn".into()),
        )
        .with_writer(std::io::stderr)
        .init();
    match run(Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    match task {
        Task::Check => check(),
        Task::Fix => fix(),
        Task::Tidy => check_tidy(),
        Task::Test { filter: Some(filter) } => test_matching(&filter),
        Task::Test { filter: None } => test_all(),
        Task::Up { nodes } => async_run(up(release_binary()?, nodes)),
        Task::Sim { seed, seeds, nodes, failover: true, .. } => sim_failover(seed, seeds, nodes),
        Task::Sim { seed, seeds, nodes, transactions, failover: false } => {
            let trace = seeds.is_none();
            let config = sim::Config { nodes, transactions, trace, ..sim::Config::default() };
            simulate(seed..seed + seeds.unwrap_or(1), &config)
        }
        Task::Soak { subject: Subject::Failover, options, .. } => {
            failover::run(&release_binary()?, &options)
        }
        Task::Soak { subject: Subject::Neighbors, neighbor_options, seed, .. } => {
            let seed = seed.unwrap_or_else(rand::random);
            async_run(neighbors::run(release_binary()?, neighbor_options, seed))
        }
        Task::Soak { subject: Subject::Hosts, options, host_options, seed, .. } => {
            let (older, seed) = (options.update_from.as_deref(), seed.unwrap_or_else(rand::random));
            async_run(outages::run(release_binary()?, &host_options, older, seed))
        }
        Task::Soak { subject: Subject::Sharding, options, replicas, .. } => {
            let older = options.update_from.as_deref();
            async_run(warehouses::soak::run(release_binary()?, older, replicas))
        }
        Task::Soak {
            subject: Subject::Replication,
            minutes,
            between,
            writers,
            all_faults,
            seed,
            hot_keys,
            pglogical,
            ..
        } => {
            let mut config = chaos::Config {
                duration: Duration::from_secs_f64(minutes * 60.0),
                between: Duration::from_secs_f64(between),
                ..chaos::Config::default()
            };
            config.load.writers = writers;
            if all_faults {
                config.faults.extend([Fault::Pause, Fault::CutOff, Fault::SetClock]);
            }
            config.seed = seed.unwrap_or_else(rand::random);
            println!("seed {}", config.seed);
            let workload =
                Workload { writers: writers.into(), seed: config.seed, ..Workload::default() };
            match (pglogical, hot_keys) {
                (true, _) => async_run(soak_pglogical(config.duration, workload)),
                (false, true) => async_run(soak_hot_keys(release_binary()?, config, workload)),
                (false, false) => async_run(soak(release_binary()?, config)),
            }
        }
        Task::Bench { subject } => bench(subject),
        Task::Monitoring { ask: Some(url) } => monitoring::ask(&url),
        Task::Monitoring { ask: None } => monitoring::write(&synapsedb_dev::binary::root()),
        Task::Differential(options) => async_run(differential::run(options, release_binary)),
        Task::History(options) => async_run(history::run(release_binary()?, options)),
        Task::Mirror(options) => async_run(mirror::run(release_binary()?, options)),
        Task::Regress(options) => async_run(regress::run(release_binary()?, options)),
    }
}

fn bench(subject: Measured) -> Result<()> {
    let binary = release_binary()?;
    match subject {
        Measured::Replication(options) => async_run(bench::run(binary, options)),
        Measured::Shapes(options) => async_run(bench::shapes::run(binary, options)),
        Measured::Scoreboard(options) => async_run(bench::scoreboard::run(binary, options)),
        Measured::Hosts(options) => async_run(bench::hosts::run(binary, options)),
        Measured::Transactions(options) => async_run(bench::transactions::run(binary, options)),
        Measured::Router(options) => async_run(bench::router::run(binary, options)),
        Measured::Sharding(options) => async_run(bench::sharding::run(binary, options)),
        Measured::Tpcc(options) => async_run(bench::tpcc::run(binary, options)),
        Measured::Idle(options) => async_run(bench::idle::run(binary, options)),
        Measured::Import(options) => async_run(bench::import::run(binary, options)),
        Measured::Databases(options) => async_run(bench::databases::run(binary, options)),
        Measured::Index(options) => async_run(bench::index::run(binary, options)),
        Measured::Schema(options) => async_run(bench::schema::run(binary, options)),
        Measured::Backup(options) => async_run(bench::backup::run(binary, options)),
    }
}

fn test_matching(filter: &str) -> Result<()> {
    let runner: &[_] = if has_nextest() { &["nextest", "run"] } else { &["test"] };
    cargo(&[runner, &["--workspace", filter]].concat())
}

fn test_all() -> Result<()> {
    let root = synapsedb_dev::binary::root();
    let reached = reach::reached(&root, &reach::changed(&root)?)?;
    let first: Vec<_> = reached.sources.union(&reached.cluster).map(String::as_str).collect();
    if !first.is_empty() {
        println!("first the tests that the changed files can reach: {}", first.join(", "));
    }
    for run in reach::runs(&reached, has_nextest()) {
        cargo(&run.iter().map(String::as_str).collect::<Vec<_>>())?;
    }
    Ok(())
}

fn check() -> Result<()> {
    cargo(&["fmt", "--all", "--check"])?;
    cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"])?;
    check_tidy()
}

fn fix() -> Result<()> {
    let fix = ["--fix", "--allow-dirty", "--allow-staged"];
    cargo(&[["clippy", "--workspace", "--all-targets"], fix].concat())?;
    cargo(&["fmt", "--all"])
}

fn check_tidy() -> Result<()> {
    let findings = tidy::check(&synapsedb_dev::binary::root())?;
    for finding in &findings {
        println!("{finding}");
    }
    match findings.len() {
        0 => {
            println!("tidy");
            Ok(())
        }
        count => bail!("{count} findings"),
    }
}

fn simulate(seeds: std::ops::Range<u64>, config: &sim::Config) -> Result<()> {
    let (mut worlds, mut transactions, mut concurrent) = (0, 0, 0);
    for seed in seeds {
        match sim::run(seed, config) {
            Ok(report) if config.trace => println!("{report:#?}"),
            Ok(report) => {
                worlds += 1;
                transactions += report.transactions;
                concurrent += report.concurrent;
            }
            Err(reason) => bail!("{reason}\nevery step of it: cargo dev sim {seed}"),
        }
    }
    if !config.trace {
        println!("{worlds} worlds, {transactions} transactions, {concurrent} concurrent pairs");
    }
    println!("safe, and equal after the healing");
    Ok(())
}

fn sim_failover(seed: u64, seeds: Option<u64>, nodes: u16) -> Result<()> {
    anyhow::ensure!((3..=16).contains(&nodes), "--failover needs 3 to 16 nodes");
    let config = sim::failover::Config { nodes, trace: seeds.is_none(), without: None };
    let report = sim::failover::run(seed..seed + seeds.unwrap_or(1), config)?;
    println!("{report}all invariants hold");
    Ok(())
}

/// The release build of the binary, which is built now unless the environment names another binary.
fn release_binary() -> Result<Binary> {
    if std::env::var_os("SYNAPSEDB_BIN").is_none() {
        cargo(&["build", "--release", "--package", "synapsedb"])?;
    }
    Binary::find()
}

fn cargo(arguments: &[&str]) -> Result<()> {
    let program = std::env::var_os("CARGO").map_or_else(|| PathBuf::from("cargo"), Into::into);
    let mut command = Command::new(program);
    // `cargo run` sets these for this program. The build script of ring tracks them, so inheriting them would rebuild
    // most crates after every direct use of Cargo.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    let status = command
        .args(arguments)
        .current_dir(synapsedb_dev::binary::root())
        .status()
        .context("run cargo")?;
    if !status.success() {
        bail!("cargo {} failed", arguments.join(" "));
    }
    Ok(())
}

fn has_nextest() -> bool {
    let output = Command::new("cargo").args(["nextest", "--version"]).output();
    output.is_ok_and(|output| output.status.success())
}

fn async_run(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(work)
}

async fn up(binary: Binary, nodes: u16) -> Result<()> {
    let cluster = binary.cluster(nodes).await;
    println!("data       {}", cluster.data().display());
    for node in cluster.nodes() {
        println!("node {}     psql \"{}\"", node.number(), node.server().url());
        println!("           curl {}", node.url(HttpPort::Raft, "/status"));
    }
    println!("read       psql \"{}\"", cluster.read_endpoint().url());
    println!("write      psql \"{}\"", cluster.write_endpoint().url());
    println!("Ctrl-C ends and removes it");
    tokio::signal::ctrl_c().await?;
    Ok(())
}

async fn soaked_cluster(binary: &Binary, config: &chaos::Config) -> Cluster {
    let cluster = binary.lay_out(3);
    if config.faults.contains(&Fault::SetClock)
        && let Err(reason) = chaos::own_clocks(&cluster, config.seed)
    {
        println!("the nodes' clocks are the machine's: {reason}");
    }
    cluster.start().await;
    cluster
}

async fn soak(binary: Binary, config: chaos::Config) -> Result<()> {
    let cluster = soaked_cluster(&binary, &config).await;
    match chaos::run(&cluster, &config).await {
        Ok(report) => {
            println!("{report:#?}");
            println!("every node holds the same rows, every acknowledged one once");
            Ok(())
        }
        Err(error) => {
            cluster.keep();
            bail!("{error:#}\nthe data is kept in {}", cluster.data().display())
        }
    }
}

async fn soak_hot_keys(binary: Binary, config: chaos::Config, workload: Workload) -> Result<()> {
    let cluster = soaked_cluster(&binary, &config).await;
    match causality::run(&cluster, &workload, &config).await {
        Ok(report) => {
            println!("{report:#?}");
            println!(
                "no effect was seen before its cause; every node holds the rows that must have won"
            );
            Ok(())
        }
        Err(error) => {
            cluster.keep();
            bail!("{error:#}\nthe data is kept in {}", cluster.data().display())
        }
    }
}

async fn soak_pglogical(duration: Duration, workload: Workload) -> Result<()> {
    let report = causality::run_pglogical(duration, &workload).await?;
    println!("{report:#?}");
    if report.violations == 0 {
        bail!("no effect was seen before its cause: the observers have found nothing");
    }
    Ok(())
}
