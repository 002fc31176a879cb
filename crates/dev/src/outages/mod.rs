//! The soak test of separate hosts: ledgers must survive power losses, slow disks, network faults and crashes with
//! default settings and without an operator.

mod faults;
mod ledger;
mod load;
mod update;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::try_join_all;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::signal::unix::{SignalKind, signal};

pub use self::faults::Fault;
use self::load::Load;
use crate::Binary;
use crate::machines::HostCluster;
use crate::parallel_apply::Usage;

/// The hosts of the initial cluster.
const NODES: [u8; 3] = [1, 2, 3];
/// After this time, a cluster is considered to need an operator.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);
/// How often a fault that is still in progress is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
/// The limit for a fault with all its commands and checks.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// The options of `cargo dev soak hosts`.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "hosts")]
pub struct Options {
    /// `hosts`: the number of faults.
    #[arg(long, default_value_t = 100)]
    pub count: usize,
    /// `hosts`: repeats these faults in order. By default all are mixed, and every third is a power loss.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub sequence: Vec<Fault>,
    /// `hosts`: keeps the logs even if the test passes.
    #[arg(long)]
    pub keep_logs: bool,
}

/// Runs [`soak`] on new hosts, or else a rolling update from `older` and the replacement of a host.
///
/// # Errors
/// The hosts cannot be created, or a check fails. The logs are then kept.
pub async fn run(binary: Binary, options: &Options, older: Option<&Path>, seed: u64) -> Result<()> {
    let count = if older.is_some() { 4 } else { 3 };
    let hosts = HostCluster::new(&binary, count)?.context(HostCluster::REQUIREMENTS)?;
    let mut terminated = signal(SignalKind::terminate())?;
    let test = async {
        match older {
            Some(older) => update::run(&hosts, older, binary.path(), seed).await,
            None => soak(&hosts, options, seed).await,
        }
    };
    let result = tokio::select! {
        result = test => result,
        _ = terminated.recv() => Err(anyhow!("terminated")),
        _ = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
    };
    if options.keep_logs || result.is_err() {
        hosts.keep_logs();
    }
    result
}

/// Creates a cluster on three empty hosts, and checks it after each fault. The seed determines the faults, but not the
/// timing of the processes.
///
/// # Errors
/// A transfer is lost or incomplete, the nodes differ, or the cluster does not recover.
///
/// # Panics
/// A `synapsedb` command fails.
pub async fn soak(hosts: &HostCluster, options: &Options, seed: u64) -> Result<()> {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let steps = faults::schedule(options.count, &options.sequence, &mut rng);
    hosts.create(3).await;
    let load = Load::start(hosts, &mut rng).await?;
    await_healthy(hosts, &NODES).await?;
    let mut usage = Usage::default();
    for (index, step) in steps.iter().enumerate() {
        let (started_at, primary) = (Instant::now(), hosts.primary(1).await);
        let victim = step.victim(primary);
        let label = format!("{}/{} {:?}, host {victim}", index + 1, steps.len(), step.fault);
        let result = async {
            step.run(hosts, &load, victim).await?;
            let ended_at = Instant::now();
            load.await_commits(&NODES).await?;
            let committing = ended_at.elapsed();
            await_healthy(hosts, &NODES).await?;
            let times = (ended_at - started_at, committing, ended_at.elapsed());
            load.check(hosts, &NODES).await.map(|()| times)
        };
        let result = tokio::select! {
            result = result => result,
            error = report_delays(hosts, &load, &label, victim % 3 + 1) => Err(error),
        };
        let (fault, committing, healthy) = result.with_context(|| format!("{label}, {step:?}"))?;
        println!(
            "{} {label}: {:.1?} (fault {fault:.1?}, commits after {committing:.1?}, healthy after {healthy:.1?}), \
             primary {primary} -> {}, {} acknowledged",
            time_of_day(),
            started_at.elapsed(),
            hosts.primary(1).await,
            load.acknowledged()
        );
        for host in NODES {
            if let Ok(metrics) = hosts.try_http_text(host, "/metrics").await {
                usage.sample(host.into(), &metrics);
            }
        }
    }
    let power_losses = steps.iter().filter(|step| step.fault.is_power_loss()).count();
    println!("{} faults, including {power_losses} power losses", steps.len());
    println!("at least {usage}");
    load.finish(hosts, &NODES).await?;
    usage.check()
}

/// Periodically prints the clients that do not commit and the status on `host`. Returns after [`STEP_TIMEOUT`].
async fn report_delays(hosts: &HostCluster, load: &Load, label: &str, host: u8) -> anyhow::Error {
    let started_at = Instant::now();
    while started_at.elapsed() < STEP_TIMEOUT {
        tokio::time::sleep(REPORT_INTERVAL).await;
        println!(
            "  {label} is unfinished after {:.0?}, at {}",
            started_at.elapsed(),
            time_of_day()
        );
        load.stalled_writers().iter().for_each(|line| println!("    {line}"));
        match tokio::time::timeout(REPORT_INTERVAL, hosts.try_run(host, &["status"])).await {
            Ok(Ok(_)) => println!("    the cluster is healthy on host {host}"),
            Ok(Err(status)) => status.lines().for_each(|line| println!("    {line}")),
            Err(_) => println!("    synapsedb status does not finish on host {host}"),
        }
    }
    anyhow!("unfinished after {STEP_TIMEOUT:?}")
}

/// Waits until `synapsedb status` has succeeded on each of the hosts.
async fn await_healthy(hosts: &HostCluster, nodes: &[u8]) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let await_host = |host: u8| async move {
        while let Err(status) = hosts.try_run(host, &["status"]).await {
            ensure!(
                Instant::now() < deadline,
                "the cluster is not healthy on host {host}: {status}"
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        anyhow::Ok(())
    };
    // Polling all hosts would slow the recovery down.
    await_host(nodes[0]).await?;
    try_join_all(nodes[1..].iter().copied().map(await_host)).await.map(drop)
}

/// The current time in UTC, as in the logs.
fn time_of_day() -> String {
    let seconds = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}
