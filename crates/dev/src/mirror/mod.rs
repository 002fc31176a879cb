//! Checks that three nodes end in the same state as one server: PostgreSQL's regression tests run on one node, and then
//! all nodes are compared.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use crate::binary::Binary;
use crate::client::Server;
use crate::cluster::Cluster;
use crate::eventually::try_eventually;
use crate::postgres::{Postgres, programs};
use crate::regress::suite::{self, Printed};

mod printed;
mod state;

pub use state::Kind;

/// The quarantined changes of a node, by cause.
const QUARANTINE: &str = include_str!("quarantine.sql");
/// The database on the plain server, created as the agents create theirs.
const DATABASE: &str =
    "create database synapsedb template template0 encoding 'UTF8' lc_collate 'C' lc_ctype 'C'";
/// How long the nodes may take until each has applied what the others have written.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long nodes that still differ may take to repair themselves.
const MEND_TIMEOUT: Duration = Duration::from_secs(20);
/// How many differences of a kind are printed.
const SHOWN: usize = 40;

/// What to run.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Options {
    /// Which tests.
    #[command(flatten)]
    pub chosen: suite::Chosen,
    /// Does not compare with what the tests print on a plain server.
    #[arg(long)]
    pub without_plain: bool,
    /// Runs each test on another node in turn, when that has applied what the others have written.
    #[arg(long)]
    pub turns: bool,
    /// Keeps the data of the cluster.
    #[arg(long)]
    pub keep: bool,
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// What differs between the nodes.
    pub differences: BTreeMap<Kind, Vec<String>>,
    /// The quarantined changes, with their nodes.
    pub quarantined: Vec<String>,
    /// The reason for each node that is not ready at the end.
    pub out_of_service: Vec<String>,
    /// The number of files whose output differs from that on a plain server.
    pub printed_otherwise: usize,
}

impl Report {
    fn is_right(&self) -> bool {
        self.is_cluster_healthy() && self.printed_otherwise == 0
    }

    fn is_cluster_healthy(&self) -> bool {
        self.differences.is_empty() && self.quarantined.is_empty() && self.out_of_service.is_empty()
    }
}

/// Runs the tests, prints what differs, and fails if anything does.
///
/// # Errors
/// The tests cannot be run, or something differs.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let report = compare(&binary, &options).await?;
    for kind in Kind::ALL {
        let differing = report.differences.get(&kind).map_or(&[][..], Vec::as_slice);
        println!("{} {kind} differ", differing.len());
        differing.iter().take(SHOWN).for_each(|line| println!("    {line}"));
        if differing.len() > SHOWN {
            println!("    and {} more", differing.len() - SHOWN);
        }
    }
    println!("in quarantine:{}", if report.quarantined.is_empty() { " nothing" } else { "" });
    report.quarantined.iter().for_each(|line| println!("    {line}"));
    println!("{} nodes are out of service", report.out_of_service.len());
    report.out_of_service.iter().for_each(|line| println!("    {line}"));
    if !options.without_plain {
        println!("{} files print something else than on a plain server", report.printed_otherwise);
        for (test, finds) in printed::EXPECTED {
            println!("    {test} is not compared: it prints {finds}");
        }
    }
    if !report.is_right() {
        bail!("the nodes do not end like one server");
    }
    Ok(())
}

/// Whether PostgreSQL's regression tests are installed or can be fetched.
///
/// # Errors
/// Why not.
pub fn can_run() -> Result<()> {
    let programs = programs(None)?;
    suite::runner(&programs)?;
    suite::source(&programs, None)?;
    Ok(())
}

/// Runs the tests on a plain server and on node 1 of a fresh cluster, and compares both and all nodes.
///
/// # Errors
/// The tests cannot be run, or a node cannot be queried.
pub async fn compare(binary: &Binary, options: &Options) -> Result<Report> {
    let programs = programs(None)?;
    let source = suite::source(&programs, options.chosen.source.as_deref())?;
    let plain = match options.without_plain {
        true => None,
        false => Some(on_a_plain_server(&programs, &source, &options.chosen.tests).await?),
    };
    let cluster = binary.cluster(3).await;
    if options.keep {
        cluster.keep();
    }
    // Roles and the settings of the database replicate.
    let admin = cluster.node(1).agent_server();
    admin.sql(suite::SUPERUSER).await;
    suite::set_up(&admin).await;
    settle(&cluster).await?;
    cluster.all_show("select count(*) from pg_roles where rolname = 'postgres'", &["1"]).await;
    let word = || "postgres".to_owned();
    let servers: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|node| Server { user: word(), password: word(), ..node.agent_server() })
        .collect();
    let first = servers.first().context("a cluster has nodes")?;
    let started = Instant::now();
    let entrances = if options.turns { &servers[..] } else { std::slice::from_ref(first) };
    let run = suite::run_in_turn(&programs, &source, entrances, &options.chosen.tests).await?;
    let ran = started.elapsed();
    eprintln!("waiting for the other nodes to catch up");
    settle(&cluster).await?;
    eprintln!("the tests took {ran:.0?}, the other nodes {:.0?} more", started.elapsed() - ran);
    let mut report = Report {
        printed_otherwise: match &plain {
            Some(plain) => {
                let (plain, printed) =
                    (printed::comparable(plain), printed::comparable(&run.printed));
                suite::compare(
                    ("plain", &plain),
                    ("node", &printed),
                    options.chosen.output.as_deref(),
                )?
            }
            None => 0,
        },
        ..Report::default()
    };
    let deadline = Instant::now() + MEND_TIMEOUT;
    loop {
        let mut states = Vec::new();
        for server in &servers {
            states.push((server.name.clone(), state::take(&programs, server).await?));
        }
        report.differences = state::differences(&states);
        report.quarantined = quarantined(&servers).await?;
        report.out_of_service = out_of_service(&cluster).await;
        if report.is_cluster_healthy() || Instant::now() > deadline {
            return Ok(report);
        }
        tokio::time::sleep(MEND_TIMEOUT / 4).await;
    }
}

async fn on_a_plain_server(programs: &Path, source: &Path, tests: &[String]) -> Result<Printed> {
    let plain =
        Postgres::start("a plain server", programs, "max_prepared_transactions = 64", "postgres")
            .await?;
    let mut server = plain.server().clone();
    server.sql(DATABASE).await;
    server.database = "synapsedb".to_owned();
    server.sql(include_str!("../../../cluster/src/postgres/add_vector.sql")).await;
    suite::set_up(&server).await;
    Ok(suite::run(programs, source, &server, tests).await?.printed)
}

async fn out_of_service(cluster: &Cluster) -> Vec<String> {
    let mut reasons = Vec::new();
    for node in cluster.nodes() {
        reasons.extend(node.ready().await.err());
    }
    reasons
}

async fn quarantined(servers: &[Server]) -> Result<Vec<String>> {
    let mut quarantined = Vec::new();
    for server in servers {
        let causes = server.try_rows(QUARANTINE).await?;
        quarantined.extend(causes.iter().map(|cause| format!("{}, {cause}", server.name)));
    }
    Ok(quarantined)
}

/// Waits until every node has applied everything that the others have written so far.
async fn settle(cluster: &Cluster) -> Result<()> {
    let mut last = BTreeMap::new();
    for node in cluster.nodes() {
        let now = node.agent_server().value("select clock_timestamp()").await;
        last.insert(node.number(), now);
    }
    let settled = try_eventually(SETTLE_TIMEOUT, async || {
        for node in cluster.nodes() {
            for (origin, now) in &last {
                let sql = format!(
                    "select coalesce(max(written_at) > '{now}', false) from synapsedb.probe where node = {origin}"
                );
                node.agent_server().shows(&sql, &["t"]).await?;
            }
        }
        Ok(())
    });
    settled.await.map_err(|reason| anyhow::anyhow!("the nodes do not settle: {reason}"))
}
