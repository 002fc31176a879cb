//! The command `cargo dev differential`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::campaign::{Campaign, count};
use super::clients::{self, concurrent};
use super::generator::{Grammar, Storage, generate};
use super::harness::{Deployment, Harness};
use super::reference::{Expectation, Reference};
use super::script::Script;
use super::statistics::Statistics;
use crate::binary::Binary;
use crate::update::RollingUpdate;

/// The command's options.
#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    campaign: Campaign,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=16), conflicts_with = "data")]
    nodes: u16,
    /// Test distributed tables that every node stores
    #[arg(long)]
    distributed: bool,
    /// Test distributed tables, most of them partially stored with this number of replicas
    #[arg(long, value_parser = clap::value_parser!(u16).range(2..=16))]
    replicas: Option<u16>,
    /// Interleave this many clients on a pool of one or two connections, and compare their session state
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=16))]
    #[arg(conflicts_with_all = ["distributed", "replicas", "update_from", "print", "jobs"])]
    clients: Option<u16>,
    /// Give each client its own backend, as by default, and change the primary in the middle of each schedule
    #[arg(long, requires = "clients", conflicts_with = "data")]
    own_backends: bool,
    /// Run this many schedules of concurrent transactions; with --replay, repeat each script this many times
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(conflicts_with_all = ["clients", "update_from", "print", "statements"])]
    schedules: Option<u64>,
    /// Run the schedules on the plain server instead of a cluster, to test the oracle
    #[arg(long, requires = "schedules", conflicts_with_all = ["distributed", "replicas", "data", "nodes"])]
    plain: bool,
    /// During the schedules, stop the apply workers of each node in turn for this time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1000))]
    #[arg(requires = "schedules", conflicts_with_all = ["plain", "data"])]
    apply_delay_ms: Option<u64>,
    /// Directory of the PostgreSQL binaries [default: the newest installed version]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Use the running, otherwise idle cluster in this directory; the test discards changes that it quarantines
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Create the cluster with this older binary, and first run one scenario between the steps of its rolling update
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["data", "bin_dir", "replay", "print"])]
    update_from: Option<PathBuf>,
    /// Run saved scripts instead of generating scenarios
    #[arg(long, value_name = "FILE", num_args = 1..)]
    replay: Vec<PathBuf>,
    /// Read the grammar from this directory instead of using the built-in copy
    #[arg(long, value_name = "DIR")]
    grammar: Option<PathBuf>,
    /// Omit these rules and data types, such as ddl.change_type,ltree
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,
    /// Print the scenarios with the plain server's errors, without a cluster
    #[arg(long, conflicts_with_all = ["data", "replay"])]
    print: bool,
}

impl Options {
    fn storage(&self) -> Storage {
        match self.distributed || self.replicas.is_some() {
            true => Storage::Sharded { replicas: self.replicas },
            false => Storage::Replicated,
        }
    }

    fn deployment(&self, binary: impl FnOnce() -> Result<Binary>) -> Result<Deployment> {
        Ok(match &self.data {
            Some(data) => Deployment::Running(data.clone()),
            None => Deployment::Temporary(binary()?, self.nodes),
        })
    }

    fn client_grammar(&self, built_in: clients::Grammar) -> Result<clients::Grammar> {
        let mut grammar = match &self.grammar {
            Some(directory) => clients::Grammar::read(directory)?,
            None => built_in,
        };
        self.without.iter().try_for_each(|name| grammar.omit(name))?;
        Ok(grammar)
    }
}

/// Runs the command. `binary` is called only if a cluster must be started.
///
/// # Errors
/// When a difference is found, or the test cannot run.
pub async fn run(options: Options, binary: impl FnOnce() -> Result<Binary>) -> Result<()> {
    let bin_dir = match &options.bin_dir {
        Some(directory) => std::path::absolute(directory)?,
        None => crate::postgres::programs(None)?,
    };
    let read = |path: &PathBuf| {
        fs::read_to_string(path).with_context(|| format!("could not read {}", path.display()))
    };
    let scripts = options.replay.iter().map(read).collect::<Result<Vec<_>>>()?;
    // Durability is not under test, so the data may be kept in memory, as in the cluster tests.
    let binary = || binary().map(|binary| crate::binary::binary(binary.path()));
    if let Some(count) = options.clients {
        let routed = |it: Binary| if options.own_backends { it.with_default_routing() } else { it };
        let deployment = options.deployment(|| binary().map(routed))?;
        return run_clients(&options, count, deployment, &bin_dir, &scripts).await;
    }
    if let Some(count) = options.schedules {
        let deployment = if options.plain { None } else { Some(options.deployment(binary)?) };
        return run_schedules(&options, count, deployment, &bin_dir, &scripts).await;
    }
    let storage = options.storage();
    let is_valid = scripts.is_empty() || matches!(storage, Storage::Replicated);
    ensure!(is_valid, "--replay with --distributed or --replicas requires --schedules");
    let mut grammar = match &options.grammar {
        Some(directory) => Grammar::read(directory, storage)?,
        None => Grammar::built_in(storage)?,
    };
    options.without.iter().try_for_each(|name| grammar.omit(name))?;
    if options.print {
        return print_scenarios(&options.campaign, &grammar, &bin_dir).await;
    }
    let update;
    let deployment = match (options.data, &options.update_from) {
        (Some(data), _) => Deployment::Running(data),
        (None, None) => Deployment::Temporary(binary()?, options.nodes),
        (None, Some(older)) => {
            update = RollingUpdate::lay_out(older, binary()?, options.nodes)?;
            let updating =
                super::mixed_versions::run(&update, &options.campaign, &grammar, &bin_dir);
            updating.await.inspect_err(|_| update.cluster.keep())?;
            Deployment::Running(update.cluster.data().to_owned())
        }
    };
    let mut harness = Harness::start(deployment, &bin_dir).await?;
    println!("PostgreSQL {}", harness.reference().major_version());
    let (mut failed, mut refusals) = (Vec::new(), Ok(()));
    if scripts.is_empty() {
        let report = options.campaign.run(&mut harness, &grammar).await?;
        println!("\n{}", report.statistics);
        refusals = report.statistics.check_refusals();
        failed.extend(report.failed_seeds.iter().map(|seed| format!("seed {seed}")));
    }
    for (path, text) in options.replay.iter().zip(scripts) {
        let script = Script::parse(&text);
        if let Some(failure) = harness.replay(&script).await? {
            let name = format!("{}-replayed", path.file_stem().unwrap_or_default().display());
            options.campaign.report_failure(&mut harness, &name, script, failure).await?;
            failed.push(path.display().to_string());
        }
    }
    let usage = harness.target().parallel_apply_usage().await;
    println!("{usage}");
    harness.finish().await?;
    ensure!(failed.is_empty(), "found differences: {}", failed.join(", "));
    refusals?;
    usage.check()?;
    println!("no differences");
    Ok(())
}

async fn run_clients(
    options: &Options,
    count: u16,
    deployment: Deployment,
    bin_dir: &Path,
    scripts: &[String],
) -> Result<()> {
    let grammar = options.client_grammar(clients::Grammar::built_in()?)?;
    let schedules = scripts.iter().map(|text| clients::Schedule::parse(text));
    let schedules = schedules.collect::<Result<Vec<_>>>()?;
    let fixture = clients::Fixture::start(deployment, bin_dir, grammar.schema()).await?;
    let fixture = fixture.with_switchovers(options.own_backends);
    let mut failed = Vec::new();
    if schedules.is_empty() {
        let summary = clients::run_seeds(&options.campaign, &fixture, &grammar, count).await?;
        println!("\n{summary}");
        failed.extend(summary.failed_seeds.iter().map(|seed| format!("seed {seed}")));
    }
    for (path, schedule) in options.replay.iter().zip(schedules) {
        if let Some(difference) = clients::replay(&fixture, &schedule).await? {
            let name = format!("{}-replayed", path.file_stem().unwrap_or_default().display());
            clients::report(&options.campaign, &fixture, &name, difference).await?;
            failed.push(path.display().to_string());
        }
    }
    fixture.finish().await?;
    ensure!(failed.is_empty(), "found differences: {}", failed.join(", "));
    println!("no differences");
    Ok(())
}

async fn run_schedules(
    options: &Options,
    count: u64,
    deployment: Option<Deployment>,
    bin_dir: &Path,
    scripts: &[String],
) -> Result<()> {
    let grammar = options.client_grammar(concurrent::built_in_grammar()?)?;
    let schedules = scripts.iter().map(|text| concurrent::Schedule::parse(text));
    let schedules = schedules.collect::<Result<Vec<_>>>()?;
    let mut workloads = Vec::new();
    for (path, schedule) in options.replay.iter().zip(&schedules) {
        let name = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or("replayed");
        workloads.push(concurrent::Workload::Replayed(name, schedule));
    }
    if workloads.is_empty() {
        workloads.push(concurrent::Workload::Generated(&grammar));
    }
    let mut fixture =
        concurrent::Fixture::start(deployment, bin_dir, grammar.schema(), options.storage())
            .await?;
    fixture.apply_delay = options.apply_delay_ms.map(Duration::from_millis);
    let mut verdict: Result<()> = Ok(());
    for workload in workloads {
        let summary = concurrent::run(&options.campaign, &fixture, workload, count).await?;
        println!("\n{summary}");
        verdict = verdict.and(summary.check());
    }
    fixture.finish().await?;
    verdict?;
    println!("no differences");
    Ok(())
}

async fn print_scenarios(campaign: &Campaign, grammar: &Grammar, bin_dir: &Path) -> Result<()> {
    let reference = Reference::start(bin_dir).await?;
    let mut statistics = Statistics::default();
    let mut seed = campaign.seed;
    while statistics.total.statements < campaign.statements {
        let scenario = generate(grammar, &reference, seed).await?;
        count(&mut statistics, &scenario);
        println!("-- seed {seed}");
        for Expectation { step, outcome, .. } in scenario {
            print!("{}", Script { steps: vec![step] });
            outcome.message.lines().take(1).for_each(|line| println!("--   {line}"));
        }
        seed = seed.wrapping_add(1);
    }
    eprintln!("{statistics}");
    Ok(())
}
