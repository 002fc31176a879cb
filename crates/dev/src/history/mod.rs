//! The history checker: clients append unique numbers to lists and read them during overlapping faults, and every
//! response is then checked against the final lists and real time.

mod attempt;
mod check;
mod injection;
mod load;
mod plan;
mod record;
mod schedule;
mod session;
mod site;
mod summary;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum as _;
use futures_util::future::join_all;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::sleep;

use self::injection::{Injector, is_supported};
use self::load::{Load, Pace, Workload};
use self::plan::Form;
use self::record::{FinalLists, Time};
use self::schedule::{Fault, Step};
use self::site::{Endpoint, RECOVERY_TIMEOUT, Site};
use self::summary::Episode;
use crate::{Binary, try_eventually};

/// The clients run at full speed for this long at the start of an episode.
const BURST: Duration = Duration::from_millis(900);
/// The time that the nodes have to become equal once the clients have stopped.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Checks the responses to concurrent transactions during overlapping faults.
#[derive(Clone, Debug, clap::Parser)]
pub struct Options {
    /// Determines the faults and the clients' choices, but not their timing
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Minimum number of transactions
    #[arg(long, default_value_t = 5_000)]
    transactions: usize,
    /// Number of faults
    #[arg(long, default_value_t = 20)]
    faults: usize,
    /// Kinds of faults [default: all that are possible]
    #[arg(long, value_enum, value_delimiter = ',')]
    kinds: Vec<Fault>,
    /// Forms of transactions [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    forms: Vec<Form>,
    /// Number of lists in use at a time; fewer lists cause more conflicts
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    keys: u32,
    /// Endpoint of the clients
    #[arg(long, value_enum, default_value_t = Endpoint::Write)]
    endpoint: Endpoint,
    /// Run each node on a simulated host; needs root
    #[arg(long)]
    hosts: bool,
    /// Use the running, disposable cluster in this directory; replaces its schema `history`
    #[arg(long, value_name = "DIR", conflicts_with_all = ["hosts", "bin_dir"])]
    data: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries [default: the newest installed version]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

/// Runs the clients and the faults on a cluster, checks the history, and prints a summary.
///
/// # Errors
/// The history has an anomaly, or the cluster does not recover. The logs and the history are then kept.
///
/// # Panics
/// The cluster cannot be created.
pub async fn run(mut binary: Binary, options: Options) -> Result<()> {
    println!("seed {}", options.seed);
    binary.quick = true;
    let bin_dir = options.bin_dir.as_ref().map(std::path::absolute).transpose()?;
    let site = match &options.data {
        Some(data) => Site::running(binary, &data.canonicalize()?)?,
        None if options.hosts => Site::hosts(&binary, bin_dir.as_deref()).await?,
        None => Site::local(&binary, bin_dir.as_deref()).await,
    };
    let result = tokio::select! {
        result = record_and_check(&site, &options) => result,
        () = site.supervise() => Ok(()),
    };
    result.inspect_err(|_| site.keep_logs())
}

async fn record_and_check(site: &Site, options: &Options) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(options.seed);
    let schedule = schedule::schedule(options.faults, &kinds(site, options)?, &mut rng);
    site.await_healthy().await?;
    site.install().await?;
    let endpoints = (0..site.slots()).map(|slot| site.endpoint(slot, options.endpoint));
    let forms = if options.forms.is_empty() { Form::value_variants() } else { &options.forms };
    let reads_primary = options.endpoint == Endpoint::Write;
    let workload = Workload { forms: forms.to_vec(), keys: options.keys, reads_primary };
    let load = Load::start(&endpoints.collect::<Result<Vec<_>>>()?, workload, &mut rng)?;
    let injector = Injector { site, load: &load, endpoint: options.endpoint };
    let mut episodes = Vec::new();
    // The history so far is checked even if the cluster has not recovered.
    let disturbed = tokio::select! {
        result = disturb(&injector, &schedule, options.transactions, &mut episodes) => result,
        error = report_progress(&load) => Err(error),
        // Dropping the faults resumes the processes that they have suspended.
        _ = tokio::signal::ctrl_c(), if options.data.is_some() => Err(anyhow!("interrupted")),
    };
    if let Err(error) = &disturbed {
        println!("{error:#}");
    }
    let recording = load.stop().await?;
    summary::print_counts(&recording, &episodes);
    let (nodes, read) = final_lists(site, *disturbed.as_ref().unwrap_or(&0)).await;
    let (primary, others) = nodes.split_first().context("could not read the lists of any node")?;
    let history = &recording.history;
    let anomalies = check::check(history, primary, others);
    summary::print_anomalies(&anomalies, history, &episodes);
    let verdict = match anomalies.len() {
        0 => disturbed.and(read),
        count => Err(anyhow!("{count} anomalies in {} transactions", history.len())),
    };
    if verdict.is_err() {
        let path = crate::binary::root().join(format!("target/history/seed-{}.log", options.seed));
        summary::save(&path, &anomalies, history, &episodes)?;
        println!("the history is saved in {}", path.display());
    }
    verdict.inspect(|()| println!("{} transactions are consistent", history.len()))
}

fn kinds(site: &Site, options: &Options) -> Result<Vec<Fault>> {
    for fault in &options.kinds {
        ensure!(is_supported(*fault, site), "the fault {fault:?} needs --hosts");
    }
    let kinds = if options.kinds.is_empty() { Fault::value_variants() } else { &options.kinds };
    Ok(kinds.iter().copied().filter(|fault| is_supported(*fault, site)).collect())
}

/// Runs the episodes, and then the remaining transactions. Returns the slot of the last primary.
async fn disturb(
    injector: &Injector<'_>,
    schedule: &[Vec<Step>],
    transactions: usize,
    episodes: &mut Vec<Episode>,
) -> Result<usize> {
    let Injector { site, load, .. } = injector;
    load.await_commits(RECOVERY_TIMEOUT).await?;
    let mut primary = site.await_healthy().await?;
    for (index, steps) in schedule.iter().enumerate() {
        // The transactions are spread evenly over the episodes.
        await_transactions(load, transactions * (index + 1) / (schedule.len() + 1)).await?;
        let (started_at, start) = (Time::now(), Instant::now());
        let burst = async {
            sleep(BURST).await;
            load.set_pace(Pace::Light);
        };
        let faults = join_all(steps.iter().map(|step| injector.run(step, primary)));
        let (results, ()) = tokio::join!(faults, burst);
        let incidents = results.iter().flatten().flatten().copied().collect();
        let recovery = async {
            results.into_iter().collect::<Result<Vec<_>>>()?;
            load.await_commits(RECOVERY_TIMEOUT).await?;
            site.await_healthy().await
        };
        let recovered = recovery.await;
        let episode = Episode { started_at, ended_at: Time::now(), incidents };
        println!(
            "{}/{} ({:.0?}) {}",
            index + 1,
            schedule.len(),
            start.elapsed(),
            episode.describe()
        );
        episodes.push(episode);
        primary = recovered?;
    }
    await_transactions(load, transactions).await?;
    site.await_healthy().await
}

/// Lets the clients run at full speed until the history has `count` transactions.
async fn await_transactions(load: &Load, count: usize) -> Result<()> {
    load.set_pace(Pace::Full);
    while load.transactions() < count {
        load.await_commits(RECOVERY_TIMEOUT).await?;
    }
    Ok(())
}

/// Never returns.
async fn report_progress(load: &Load) -> anyhow::Error {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        println!("  {} {} transactions", Time::now(), load.transactions());
    }
}

/// Waits for the nodes to become equal. Returns the lists of those that respond, starting with the primary, and the
/// error of any other.
async fn final_lists(site: &Site, primary: usize) -> (Vec<FinalLists>, Result<()>) {
    let (mut nodes, mut read) = (Vec::new(), Ok(()));
    let compare = async || {
        let slots = (0..site.slots()).map(|offset| (primary + offset) % site.slots());
        let results = join_all(slots.map(|slot| site.lists(slot))).await;
        (nodes, read) = (Vec::new(), Ok(()));
        for result in results {
            match result {
                Ok(lists) => nodes.push(lists),
                Err(error) => read = Err(error),
            }
        }
        let is_equal = nodes.windows(2).all(|pair| pair[0].lists == pair[1].lists);
        (is_equal && read.is_ok()).then_some(()).ok_or_else(String::new)
    };
    // The check reports the remaining differences.
    let _ = try_eventually(CONVERGENCE_TIMEOUT, compare).await;
    (nodes, read)
}
