//! Writes on all nodes while agents and servers are killed and started again; then every node must hold the same
//! rows and every acknowledged one exactly once.
//!
//! The seed determines the faults and their durations, but not the timing of the processes: runs with the same seed are
//! similar, not identical.

use std::time::Duration;

use anyhow::{Result, anyhow};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::time::Instant;

use crate::cluster::{Cluster, EQUAL_TIMEOUT};
use crate::load::{self, Load};
use crate::node::Node;

/// The faults to inject into the cluster, and for how long.
#[derive(Clone, Debug)]
pub struct Config {
    /// How long faults are injected.
    pub duration: Duration,
    /// The pause between two faults.
    pub between: Duration,
    /// The maximum downtime of a killed agent.
    pub away_ms_max: u64,
    /// The writers.
    pub load: load::Config,
    /// The faults to choose from.
    pub faults: Vec<Fault>,
    /// Determines how long a node is down and how its clock is set.
    pub seed: u64,
}

/// A fault that affects one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of the agent, which is started again.
    KillAgent,
    /// SIGKILL of the postmaster, which the agent starts again.
    KillPostgres,
    /// SIGKILL of both.
    KillBoth,
    /// The agent is paused and resumed.
    Pause,
    /// The agent is cut off from its peers and joins them again (where the machine allows it).
    CutOff,
    /// The node's clock is changed within the allowed skew, if the node has its own clock. It is set forward while the
    /// node runs, and back while the agent and the server are down for at least the size of the step.
    SetClock,
}

/// How far a clock is set ahead at most: the nodes' clocks then differ by less than `replication.clock_skew_max_ms`.
const AHEAD_MS_MAX: i64 = 400;

impl Default for Config {
    fn default() -> Self {
        Self {
            duration: Duration::from_secs(60),
            between: Duration::from_secs(4),
            away_ms_max: 3000,
            load: load::Config::default(),
            faults: vec![Fault::KillAgent, Fault::KillPostgres, Fault::KillBoth],
            seed: crate::seed(),
        }
    }
}

/// The result of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Report {
    /// Transactions that were acknowledged.
    pub acknowledged: usize,
    /// Transactions whose outcome the writer does not know.
    pub ambiguous: usize,
    /// Transactions that the server refused.
    pub refused: usize,
    /// Faults that were injected.
    pub faults: usize,
    /// Seconds from the last write until all nodes were equal.
    pub settle_s: f64,
}

/// Creates the tables, runs load and faults, and checks the outcome.
///
/// # Errors
/// Rows are lost, duplicated or different, or the cluster did not recover.
pub async fn run(cluster: &Cluster, config: &Config) -> Result<Report> {
    load::prepare(cluster, &config.load).await;
    let load = Load::start(cluster, &config.load);
    let end = Instant::now() + config.duration;
    let mut report = Report::default();
    while Instant::now() + config.between < end {
        tokio::time::sleep(config.between).await;
        befall(cluster, config, report.faults).await;
        report.faults += 1;
    }
    tokio::time::sleep_until(end).await;
    cluster.wait_ready().await;
    let accounts = load.finish().await;
    let stopped = Instant::now();
    cluster.equal_rows_within(EQUAL_TIMEOUT).await.map_err(|reason| anyhow!(reason))?;
    report.settle_s = stopped.elapsed().as_secs_f64();
    for node in cluster.nodes() {
        load::verify(cluster, node.number(), &accounts).await.map_err(|reason| anyhow!(reason))?;
    }
    for account in accounts.values() {
        report.acknowledged += account.acknowledged.len();
        report.ambiguous += account.ambiguous.len();
        report.refused += account.refused.len();
    }
    if report.acknowledged == 0 {
        return Err(anyhow!("no write was acknowledged: the run has shown nothing"));
    }
    Ok(report)
}

/// Injects one fault into one node. Faults and nodes both rotate, so that a short run covers every fault and every
/// node. The rotations shift, so that a long run covers every combination.
pub(crate) async fn befall(cluster: &Cluster, config: &Config, turn: usize) {
    let nodes = cluster.nodes();
    let node = &nodes[turn % nodes.len()];
    let faults = config.faults.len().max(1);
    let round = (1..).map(|times| times * faults).find(|turns| turns % nodes.len() == 0);
    let shifted = turn + turn / round.unwrap_or(faults);
    let Some(fault) = config.faults.get(shifted % faults) else { return };
    let mut chance = StdRng::seed_from_u64(config.seed.wrapping_add(turn as u64));
    let away = Duration::from_millis(chance.random_range(0..=config.away_ms_max));
    tracing::info!("{fault:?} on node {}, away for {away:?}", node.number());
    match fault {
        Fault::KillAgent => {
            node.kill_agent();
            tokio::time::sleep(away).await;
            node.start();
        }
        Fault::KillPostgres => kill_server(node),
        Fault::KillBoth => {
            node.kill_agent();
            kill_server(node);
            tokio::time::sleep(away).await;
            node.start();
        }
        Fault::Pause => {
            node.pause_agent();
            tokio::time::sleep(away).await;
            node.resume();
        }
        Fault::CutOff => {
            if node.can_be_cut_off().is_ok() {
                node.cut_off();
                tokio::time::sleep(away).await;
                node.rejoin();
            }
        }
        Fault::SetClock => {
            if let Some(before) = node.clock_ahead_ms() {
                set_clock(node, before, chance.random_range(0..=AHEAD_MS_MAX)).await;
            }
        }
    }
}

/// Changes a node's clock offset. The node is stopped while its clock is set back, because doing so on a running node
/// would violate an assumption about the host. The fault simulates only an inaccurate clock.
async fn set_clock(node: &Node, before: i64, after: i64) {
    tracing::info!("the clock of node {} from {before} ms to {after} ms ahead", node.number());
    if after >= before {
        return node.set_clock(after);
    }
    node.kill_agent();
    kill_server(node);
    node.set_clock(after);
    tokio::time::sleep(Duration::from_millis((before - after).unsigned_abs())).await;
    node.start();
}

/// Gives every node its own clock, each with a different offset. Call this before the cluster is started.
///
/// # Errors
/// This machine lacks a prerequisite.
pub fn own_clocks(cluster: &Cluster, seed: u64) -> Result<(), String> {
    Node::can_have_own_clock()?;
    let mut chance = StdRng::seed_from_u64(seed);
    for node in cluster.nodes() {
        let ahead_ms = chance.random_range(0..=AHEAD_MS_MAX);
        tracing::info!("the clock of node {} is {ahead_ms} ms ahead", node.number());
        node.own_clock(ahead_ms);
    }
    Ok(())
}

fn kill_server(node: &Node) {
    // The node may still be down from the previous fault.
    if crate::process::postmaster(&node.pgdata()).is_some() {
        node.kill_postgres();
    }
}
