//! The soak test of separate hosts: ledgers must survive power losses, slow disks, network faults and crashes with
//! default settings and without an operator.

mod faults;
mod ledger;
mod load;
mod update;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

pub use self::faults::Fault;
use self::load::Load;
use crate::Binary;
use crate::machines::HostCluster;
use crate::parallel_apply::Usage;

/// The hosts of the initial cluster.
const NODES: [u8; 3] = [1, 2, 3];
/// After this time, a cluster is considered to need an operator.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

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
}

/// Runs [`soak`] on new hosts, or else a rolling update from `older` and the replacement of a host.
///
/// # Errors
/// The hosts cannot be created, or a check fails. The logs are then kept.
pub async fn run(binary: Binary, options: &Options, older: Option<&Path>, seed: u64) -> Result<()> {
    let count = if older.is_some() { 4 } else { 3 };
    let hosts = HostCluster::new(&binary, count)?.context(HostCluster::REQUIREMENTS)?;
    let result = match older {
        Some(older) => update::run(&hosts, older, binary.path(), seed).await,
        None => soak(&hosts, options, seed).await,
    };
    result.inspect_err(|_| hosts.keep_logs())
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
            await_healthy(hosts, &NODES).await?;
            let recovery = ended_at.elapsed();
            load.check(hosts, &NODES).await.map(|()| recovery)
        };
        let recovery = result.await.with_context(|| format!("{label}, {step:?}"))?;
        println!(
            "{label}: {:.1?} including {recovery:.1?} of recovery, primary {primary} -> {}, {} acknowledged",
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

/// Waits until `synapsedb status` has succeeded on each of the hosts.
async fn await_healthy(hosts: &HostCluster, nodes: &[u8]) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for &host in nodes {
        while let Err(status) = hosts.try_run(host, &["status"]).await {
            ensure!(
                Instant::now() < deadline,
                "the cluster is not healthy on host {host}: {status}"
            );
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(())
}
