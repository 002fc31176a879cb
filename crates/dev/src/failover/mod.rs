//! Measures how long clients cannot write after a fault on the primary, and checks that every transaction was atomic
//! and that no acknowledged transaction was lost.
//!
//! The nodes and the clients run on separate machines (network namespaces), so a frozen or lost host cannot respond on
//! behalf of the others, as it could if all shared one address.

pub(crate) mod ledger;
mod site;
mod workloads;
mod writers;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;

use crate::binary::Binary;
use crate::machines::Machines;
use site::Site;
use writers::{Writers, gap};

/// How long a host stays frozen or cut off.
const LOST_FOR: Duration = Duration::from_secs(3);
/// How long the cluster is observed after a failure.
const LOOKED_FOR: Duration = Duration::from_millis(5_500);
/// How long the clients write undisturbed before and after a fault.
const CALM: Duration = Duration::from_millis(400);
/// A longer pause is reported with the nodes' own view of it.
const SLOW_MS: u64 = 1_500;
/// How long the cluster may take to become healthy again.
const WELL_WITHIN: Duration = Duration::from_secs(90);

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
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
    /// Whether the operator initiates it, in which case no client may see an error.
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
    /// `failover`: so many failovers. The primary's agent and server are killed, then stopped for three seconds, then
    /// hit by one of the other faults in turn, and so on.
    #[arg(long, value_name = "N", conflicts_with_all = ["runs", "faults", "beside", "saturated"])]
    mixed: Option<u32>,
    /// `failover`: sets the durability class `quorum` explicitly, for a release whose default differs.
    #[arg(long)]
    quorum: bool,
    /// `failover`: in the durability class `local`, where an acknowledged transaction may be listed as discarded.
    #[arg(long, conflicts_with = "quorum")]
    local: bool,
    /// `failover`: with a busy loop on every processor.
    #[arg(long)]
    busy: bool,
    /// `failover`: the number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// `failover`: the one-way delay of every network link.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    delay_ms: u64,
    /// `failover`: creates the cluster with this older binary, and updates it node by node with a failover before
    /// each step. The requested faults follow the update. `sharding`: the same without failovers and faults.
    /// `hosts`: a rolling update and the replacement of a lost host, instead of the faults.
    #[arg(long, value_name = "BINARY")]
    pub update_from: Option<PathBuf>,
    /// `failover`: the faults hit a node beside the primary, while its client holds locks on the primary.
    #[arg(long)]
    beside: bool,
    /// `failover`: no faults, but a busy loop on every processor for so many minutes.
    #[arg(long, value_name = "MINUTES", conflicts_with = "faults")]
    saturated: Option<u64>,
}

/// The effects of one fault.
struct Seen {
    /// The longest write pause of a client connected to another node, and of a client connected to the lost node.
    others_ms: u64,
    own_ms: u64,
    errors: usize,
}

/// Keeps every processor busy until it is dropped.
struct BusyLoops {
    _running: Arc<()>,
}

impl BusyLoops {
    fn start() -> Self {
        let running = Arc::new(());
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            let running = Arc::downgrade(&running);
            std::thread::spawn(move || while running.strong_count() > 0 {});
        }
        Self { _running: running }
    }
}

/// Breaks the primary as the options specify, prints a table of the write pauses, and checks the data.
///
/// # Errors
/// The machines cannot be created, the cluster does not recover, a transaction took effect in part, or an acknowledged
/// transaction is missing.
pub fn run(binary: &Binary, options: &Options) -> Result<()> {
    // The last machine is that of the clients.
    let Some(machines) = Machines::new(options.nodes + 1)? else {
        bail!("network namespaces need root, iproute2 and TUN devices");
    };
    machines.set_round_trip(Duration::from_millis(2 * options.delay_ms));
    let program = options.update_from.as_deref().unwrap_or(binary.path());
    let mut site = Site::make(machines, options.nodes, program)?;
    let result = soak(&mut site, binary, options);
    if result.is_err() {
        site.machines.keep_logs();
    }
    result
}

fn soak(site: &mut Site, binary: &Binary, options: &Options) -> Result<()> {
    if options.quorum {
        site.set_durability("class", "quorum")?;
    } else if options.local {
        site.set_durability("endpoint_class", "local")?;
    }
    let busy = options.busy.then(BusyLoops::start);
    if options.update_from.is_some() {
        update(site, binary)?;
    }
    let all = <Fault as clap::ValueEnum>::value_variants();
    let faults = if options.faults.is_empty() { all } else { &options.faults };
    // In class local, a new primary does not know what the failed one had not sent yet.
    let may_lose = options.local
        && !options.beside
        && options.saturated.is_none()
        && !faults.iter().all(|fault| fault.is_planned());
    if may_lose {
        site.expect_discarded();
    }
    let writers = Writers::start(site)?;
    let done = match (options.saturated, options.mixed) {
        (Some(minutes), _) => saturate(site, &writers, minutes),
        (None, Some(failovers)) => mix(site, &writers, failovers),
        (None, None) => measure(site, &writers, options, faults),
    };
    let history = writers.finish();
    drop(busy);
    done?;
    check_rows(site, &history)?;
    check_ledger(site)?;
    println!("Every balance equals what the ledger implies, on every node.");
    let anomalies = workloads::anomalies(&history);
    anomalies.iter().for_each(|(rule, count)| println!("{count} {rule}"));
    ensure!(workloads::wrong_sums(&history) == 0, "a client saw a part of a transaction");
    ensure!(may_lose || anomalies.iter().all(|(_, count)| *count == 0), "a rule was broken");
    Ok(())
}

/// A rolling update with a failover before each step. While an older agent is a member, failover is not atomic: only
/// the older release's guarantees are checked, and the tables are reset afterwards.
fn update(site: &Site, binary: &Binary) -> Result<()> {
    let writers = Writers::start(site)?;
    let done = site.nodes().try_for_each(|machine| {
        once(site, &writers, mixed_fault(usize::from(machine - 1) % 2), false)?;
        site.install(machine, binary.path())?;
        eprintln!("{}", site.said(machine, &["update", "run", "--node", &machine.to_string()])?);
        anyhow::Ok(())
    });
    let history = writers.finish();
    done?;
    check_rows(site, &history)?;
    let wrong = ledger::wrong_balances(&site.query(1, ledger::BOOKS)?)?.len();
    println!("{wrong} balances contradict the ledger after the failovers with older agents.\n");
    site.query(1, include_str!("reset.sql"))?;
    site.said(1, &["verify"]).map(drop)
}

/// Keeps all processors busy, which must not cause a failover.
fn saturate(site: &Site, writers: &Writers, minutes: u64) -> Result<()> {
    let (epoch, begun) = (site.epoch()?, Instant::now());
    let busy = BusyLoops::start();
    std::thread::sleep(Duration::from_secs(minutes * 60));
    drop(busy);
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
    let mut seen = BTreeMap::<_, Vec<_>>::new();
    for fault in faults.iter().filter(|fault| !beside || **fault != Fault::Switchover) {
        for _ in 0..runs {
            seen.entry(*fault).or_default().push(once(site, writers, *fault, beside)?);
            check_ledger(site)?;
        }
    }
    print_pauses(&seen);
    Ok(())
}

/// The fault of step `step` of a mixed run.
fn mixed_fault(step: usize) -> Fault {
    const MAIN: [Fault; 2] = [Fault::Both, Fault::Frozen];
    let all = <Fault as clap::ValueEnum>::value_variants();
    let others: Vec<_> = all.iter().filter(|fault| !MAIN.contains(fault)).collect();
    *MAIN.get(step % 3).unwrap_or(others[step / 3 % others.len()])
}

/// Causes mixed faults until the requested number of them have changed the primary.
fn mix(site: &Site, writers: &Writers, failovers: u32) -> Result<()> {
    let mut seen = BTreeMap::<_, Vec<_>>::new();
    let (mut step, mut count) = (0, 0);
    while count < failovers {
        ensure!(
            step < 3 * (count as usize + 3),
            "{step} faults have caused only {count} failovers"
        );
        let (fault, epoch) = (mixed_fault(step), site.epoch()?);
        seen.entry(fault).or_default().push(once(site, writers, fault, false)?);
        check_ledger(site)?;
        count += u32::from(site.epoch()? > epoch);
        step += 1;
    }
    print_pauses(&seen);
    println!("\n{step} faults have caused {count} failovers.");
    Ok(())
}

fn print_pauses(faults: &BTreeMap<Fault, Vec<Seen>>) {
    println!("| fault | runs | others p50 | others max | own p50 | own max | errors |");
    println!("|---|---|---|---|---|---|---|");
    for (fault, seen) in faults {
        let runs = seen.len();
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
}

/// Fails if a transaction has taken effect in part on any node.
fn check_ledger(site: &Site) -> Result<()> {
    for machine in site.nodes() {
        let wrong = ledger::wrong_balances(&site.query(machine, ledger::BOOKS)?)?;
        ensure!(
            wrong.is_empty(),
            "{} balances on node {machine} contradict the ledger: {wrong:?}",
            wrong.len()
        );
    }
    Ok(())
}

/// All nodes must have the same rows: every acknowledged one, except those of transactions listed as discarded.
fn check_rows(site: &Site, history: &[workloads::Done]) -> Result<()> {
    for machine in site.nodes() {
        let deadline = Instant::now() + WELL_WITHIN;
        loop {
            site.wait_well(WELL_WITHIN)?;
            let (written, discarded) = (site.written(machine)?, site.discarded());
            let kept: Vec<_> = discarded.intersection(&written).collect();
            ensure!(kept.is_empty(), "node {machine} has rows of discarded transactions: {kept:?}");
            let missing = workloads::lost_rows(history, &written, &discarded);
            if missing.is_empty() {
                break;
            }
            // A node that was down catches up.
            ensure!(
                Instant::now() < deadline,
                "node {machine} lacks acknowledged rows: {missing:?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }
    site.said(1, &["verify"])?;
    println!(
        "\n{} acknowledged transactions; {} inserts and transfers are listed as discarded, no other one is lost, \
         and all nodes are equal.",
        history.len(),
        site.discarded().len()
    );
    Ok(())
}

/// Injects a fault on a machine, and removes it unless it ends automatically.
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
        Fault::Server => site.machines.signal(hit, &["pgdata/postmaster.pid"], Signal::KILL)?,
        Fault::Agent => site.machines.signal(hit, &["agent.pid"], Signal::KILL)?,
        Fault::Both => {
            site.machines.signal(hit, &["agent.pid", "pgdata/postmaster.pid"], Signal::KILL)?
        }
        Fault::AgentFrozen => site.machines.signal(hit, &["agent.pid"], Signal::STOP)?,
        Fault::ServerFrozen => {
            for_a_while(&|lost| site.machines.freeze(hit, Some("postgres"), lost))?
        }
        Fault::Frozen => for_a_while(&|lost| site.machines.freeze(hit, None, lost))?,
        Fault::CutOff => for_a_while(&|lost| site.machines.connect(hit, !lost))?,
        Fault::Deaf => for_a_while(&|lost| {
            site.machines.drop_incoming(hit, lost);
            Ok(())
        })?,
        Fault::Switchover => drop(site.said(hit, &["switchover"])?),
        Fault::Restart => {
            drop(site.said(hit, &["update", "run", "--node", &hit.to_string(), "--only-postgres"])?)
        }
        Fault::Update => drop(site.said(hit, &["update", "run", "--node", &hit.to_string()])?),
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
    let hit = if beside { primary % site.node_count() + 1 } else { primary };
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
    for (machine, acknowledged) in site.nodes().zip(writers.times()) {
        let ms = u64::try_from(gap(&acknowledged, begun, until).as_millis())?;
        let longest = if machine == hit { &mut seen.own_ms } else { &mut seen.others_ms };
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
