//! How long clients cannot write when something happens to the primary, and whether all that was acknowledged is there
//! afterwards.
//!
//! The nodes and the clients are machines of their own (network namespaces), so a frozen or lost host cannot answer for
//! the others, as it could where all share one address.

mod site;
mod workloads;
mod writers;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;

use crate::binary::Binary;
use crate::machines::Machines;
use site::Site;
use writers::{Writers, gap};

/// The machine of the clients.
const CLIENTS: u8 = 4;
/// How long a host stays frozen or cut off.
const LOST_FOR: Duration = Duration::from_secs(3);
/// How long is looked at after a failure.
const LOOKED_FOR: Duration = Duration::from_millis(5_500);
/// How long the clients write undisturbed before and after a fault.
const CALM: Duration = Duration::from_millis(400);
/// What took longer is told as the nodes have seen it.
const SLOW_MS: u64 = 1_500;
/// How long the cluster may take until it is as before.
const WELL_WITHIN: Duration = Duration::from_secs(90);

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
    /// Its PostgreSQL server is killed.
    Server,
    /// Its agent is killed.
    Agent,
    /// Both are.
    Both,
    /// Its host stands still for three seconds.
    Frozen,
    /// Its host is without a network for three seconds.
    CutOff,
    /// Its host receives nothing for three seconds, and goes on sending.
    Deaf,
    /// Its agent stands still.
    AgentFrozen,
    /// Its PostgreSQL server stands still for three seconds.
    ServerFrozen,
    /// Another node is made the primary.
    Switchover,
    /// `synapsedb update run --only-postgres` on its machine.
    Restart,
    /// `synapsedb update run` on its machine.
    Update,
}

impl Fault {
    /// Whether somebody wants it: then no client may see an error.
    fn is_planned(self) -> bool {
        matches!(self, Self::Switchover | Self::Restart | Self::Update)
    }

    fn words(self) -> &'static str {
        match self {
            Self::Server => "PostgreSQL killed",
            Self::Agent => "agent killed",
            Self::Both => "both killed",
            Self::Frozen => "host frozen",
            Self::CutOff => "host cut off",
            Self::Switchover => "switchover",
            Self::Restart => "update of PostgreSQL",
            Self::Update => "update of the agent",
            Self::Deaf => "host cut off one way",
            Self::AgentFrozen => "agent frozen",
            Self::ServerFrozen => "PostgreSQL frozen",
        }
    }
}

/// What to try.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "failover")]
pub struct Options {
    /// `failover`: how often each fault happens.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// `failover`: which faults; without it all.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// `failover`: in the durability class `quorum`.
    #[arg(long)]
    quorum: bool,
    /// `failover`: the faults hit a node beside the primary, while its client holds locks on the primary.
    #[arg(long)]
    beside: bool,
    /// `failover`: no faults, but a busy loop on every processor for so many minutes.
    #[arg(long, value_name = "MINUTES", conflicts_with = "faults")]
    saturated: Option<u64>,
}

/// What one fault did.
struct Seen {
    /// The longest time without a write, of a client that is connected to another node, and of one to the lost node.
    others_ms: u64,
    own_ms: u64,
    errors: usize,
}

/// Breaks the primary `runs` times by each fault, or by all if none is named, and prints a table.
///
/// # Errors
/// The machines cannot be made, the cluster does not recover, or something that was acknowledged is not there.
pub fn run(binary: &Binary, options: &Options) -> Result<()> {
    let Some(machines) = Machines::new(CLIENTS)? else { bail!("network namespaces are needed") };
    let site = Site::make(machines, binary)?;
    if options.quorum {
        site.promise_quorum()?;
    }
    let writers = Writers::start(&site)?;
    let all = <Fault as clap::ValueEnum>::value_variants();
    let faults = if options.faults.is_empty() { all } else { &options.faults };
    match options.saturated {
        Some(minutes) => saturate(&site, &writers, minutes)?,
        None => measure(&site, &writers, options, faults)?,
    }
    let history = writers.finish();
    check_rows(&site, &history)?;
    let anomalies = workloads::anomalies(&history);
    anomalies.iter().for_each(|(rule, count)| println!("{count} {rule}"));
    // No class prevents that.
    println!(
        "{} transfers without an answer have arrived in part",
        workloads::sum_changes(&history).0
    );
    // In class local, a new primary does not know what the failed one had not sent yet.
    let is_promised = options.quorum
        || options.beside
        || options.saturated.is_some()
        || faults.iter().all(|fault| fault.is_planned());
    ensure!(!is_promised || anomalies.iter().all(|(_, count)| *count == 0), "a rule was broken");
    Ok(())
}

/// Keeps all processors busy: that is no reason for another primary.
fn saturate(site: &Site, writers: &Writers, minutes: u64) -> Result<()> {
    let (epoch, begun) = (site.epoch()?, Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| while begun.elapsed().as_secs() / 60 < minutes {});
        }
    });
    let until = Instant::now();
    let longest =
        writers.times().iter().map(|times| gap(times, begun, until)).max().unwrap_or_default();
    let (changes, errors) = (site.epoch()? - epoch, writers.errors());
    println!(
        "{minutes} minutes: {changes} changes of the primary, {errors} errors, at most {longest:.2?} without a write"
    );
    ensure!(changes == 0, "{}", site.said(1, &["history"])?);
    Ok(())
}

fn measure(site: &Site, writers: &Writers, options: &Options, faults: &[Fault]) -> Result<()> {
    let Options { runs, beside, .. } = *options;
    println!("| fault | runs | others p50 | others max | own p50 | own max | errors |");
    println!("|---|---|---|---|---|---|---|");
    for fault in faults.iter().filter(|fault| !beside || **fault != Fault::Switchover) {
        let mut seen = Vec::new();
        for _ in 0..runs {
            seen.push(once(site, writers, *fault, beside)?);
        }
        let of = |pick: fn(&Seen) -> u64| {
            let mut all: Vec<_> = seen.iter().map(pick).collect();
            all.sort_unstable();
            (all[all.len() / 2], all[all.len() - 1])
        };
        let (others, own) = (of(|seen| seen.others_ms), of(|seen| seen.own_ms));
        let errors: usize = seen.iter().map(|seen| seen.errors).sum();
        println!(
            "| {} | {runs} | {} ms | {} ms | {} ms | {} ms | {errors} |",
            fault.words(),
            others.0,
            others.1,
            own.0,
            own.1
        );
    }
    Ok(())
}

/// All nodes must have every acknowledged insert, and the same rows.
fn check_rows(site: &Site, history: &[workloads::Done]) -> Result<()> {
    site.wait_well(WELL_WITHIN)?;
    for machine in site::NODES {
        let deadline = Instant::now() + WELL_WITHIN;
        loop {
            let missing = workloads::lost_inserts(history, &site.written(machine)?);
            if missing.is_empty() {
                break;
            }
            // A node that was away catches up.
            ensure!(
                Instant::now() < deadline,
                "node {machine} lacks acknowledged rows: {missing:?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }
    site.said(1, &["verify"])?;
    println!(
        "\n{} acknowledged transactions; no insert is lost, and all nodes are equal.",
        history.len()
    );
    Ok(())
}

/// Lets a fault happen to a machine, and pass if it does not by itself.
fn cause(site: &Site, writers: &Writers, fault: Fault, hit: u8) -> Result<()> {
    let for_a_while = |lose: &dyn Fn(bool) -> Result<()>| {
        lose(true)?;
        writers.release();
        std::thread::sleep(LOST_FOR);
        lose(false)
    };
    if matches!(fault, Fault::Frozen | Fault::CutOff | Fault::Deaf) {
        writers.lose(hit);
    }
    match fault {
        Fault::Server => site.send(hit, &["pgdata/postmaster.pid"], Signal::KILL)?,
        Fault::Agent => site.send(hit, &["agent.pid"], Signal::KILL)?,
        Fault::Both => site.send(hit, &["agent.pid", "pgdata/postmaster.pid"], Signal::KILL)?,
        Fault::AgentFrozen => site.send(hit, &["agent.pid"], Signal::STOP)?,
        Fault::ServerFrozen => for_a_while(&|lost| site.freeze_server(hit, lost))?,
        Fault::Frozen => for_a_while(&|lost| site.freeze(hit, lost))?,
        Fault::CutOff => for_a_while(&|lost| site.machines.connect(hit, !lost))?,
        Fault::Deaf => for_a_while(&|lost| site.deafen(hit, lost))?,
        Fault::Switchover => drop(site.said(hit, &["switchover"])?),
        Fault::Restart => drop(site.said(hit, &["update", "run", "--only-postgres"])?),
        Fault::Update => drop(site.said(hit, &["update", "run"])?),
    }
    writers.release();
    Ok(())
}

/// One fault, from a healthy cluster to a healthy cluster.
fn once(site: &Site, writers: &Writers, fault: Fault, beside: bool) -> Result<Seen> {
    let primary = site.wait_well(WELL_WITHIN)?;
    writers.go_home();
    std::thread::sleep(CALM);
    let (begun, errors) = (Instant::now(), writers.errors());
    let hit = if beside { primary % 3 + 1 } else { primary };
    if beside && !fault.is_planned() {
        writers.catch_in_transaction(hit)?;
    }
    cause(site, writers, fault, hit)?;
    std::thread::sleep(if fault.is_planned() {
        CALM
    } else {
        LOOKED_FOR.saturating_sub(begun.elapsed())
    });
    let has_moved_in_vain = site.wait_well(WELL_WITHIN)? != primary && hit != primary;
    let until = Instant::now();
    writers.lose(0);
    let mut seen = Seen { others_ms: 0, own_ms: 0, errors: writers.errors() - errors };
    for (machine, acknowledged) in site::NODES.iter().zip(writers.times()) {
        let ms = u64::try_from(gap(&acknowledged, begun, until).as_millis())?;
        let longest = if *machine == hit { &mut seen.own_ms } else { &mut seen.others_ms };
        *longest = ms.max(*longest);
    }
    eprintln!(
        "{} (node {hit}): others {} ms, own {} ms, {} errors",
        fault.words(),
        seen.others_ms,
        seen.own_ms,
        seen.errors
    );
    if seen.others_ms > SLOW_MS || has_moved_in_vain {
        let since = format!("{}s", begun.elapsed().as_secs() + 1);
        eprintln!("{}", site.said(primary, &["history", "--since", &since])?);
    }
    if fault.is_planned() && seen.errors > 0 {
        eprintln!("  {}", writers.last_error());
    }
    ensure!(!has_moved_in_vain, "the primary was replaced, though nothing has happened to it");
    Ok(seen)
}
