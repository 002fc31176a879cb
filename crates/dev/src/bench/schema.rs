//! Measures the duration of schema changes, compared with a plain server: a migration creates tables with keys, indexes
//! and foreign keys, one statement at a time, as migration tools do.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::SETTINGS;
use crate::binary::Binary;
use crate::client::{Session, words};
use crate::cluster::Cluster;
use crate::eventually::try_eventually;
use crate::postgres::{Postgres, programs};

/// How long the other nodes may take.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Tables that are created beforehand, so that a server's one-time costs are not attributed to the migration.
const WARM_UP: u32 = 200;
/// The servers alternate after this many tables, because the speed of a disk changes from second to second.
const TURN: u32 = 100;

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// How many tables a migration makes; several are measured one after the other.
    #[arg(long, value_delimiter = ',', default_values_t = [400, 4000])]
    pub tables: Vec<u32>,
    /// How often each is measured; the middle one counts.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
}

/// Seconds of one migration.
struct Took {
    plain: f64,
    node: f64,
    others: f64,
}

/// Measures and prints.
///
/// # Errors
/// When a server cannot be started, or the tables do not arrive.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    println!("| tables | plain server | node 1 | ratio | on another node later by | ms a table |");
    println!("|---|---|---|---|---|---|");
    for tables in options.tables {
        let mut rounds = Vec::new();
        for _ in 0..options.rounds.max(1) {
            let took = round(&binary, tables).await?;
            eprintln!(
                "{tables} tables: {:.2} times as long, {:.2} s later",
                took.node / took.plain,
                took.others
            );
            rounds.push(took);
        }
        rounds.sort_by(|one, other| (one.node / one.plain).total_cmp(&(other.node / other.plain)));
        let Took { plain, node, others } = rounds[rounds.len() / 2];
        let (ratio, each) = (node / plain, node * 1000.0 / f64::from(tables));
        println!(
            "| {tables} | {plain:.2} s | {node:.2} s | {ratio:.2} | {others:.2} s | {each:.2} |"
        );
    }
    Ok(())
}

async fn round(binary: &Binary, tables: u32) -> Result<Took> {
    // As if each node had its own machine: the other nodes' concurrent work must not count as a cost here.
    let cluster = binary.cluster(1).await;
    let settings = cluster.node(1).agent_server().rows(SETTINGS).await.join("\n");
    let server = Postgres::start("a plain server", &programs(None)?, &settings, "bench").await?;
    let first = cluster.node(1);
    let (on_plain, on_node) =
        (server.server().try_session().await?, first.server().try_session().await?);
    migrate(&on_plain, "before", 1..=WARM_UP).await?;
    migrate(&on_node, "before", 1..=WARM_UP).await?;
    let (mut plain, mut node) = (0.0, 0.0);
    for from in (1..=tables).step_by(TURN as usize) {
        let turn = from..=tables.min(from + TURN - 1);
        // The agent's remaining work must slow down the node, and not the plain server.
        first.pause_agent();
        plain += migrate(&on_plain, "alone", turn.clone()).await?;
        first.resume();
        node += migrate(&on_node, "alone", turn).await?;
    }
    drop((server, cluster));
    Ok(Took { plain, node, others: lag(binary, tables).await? })
}

/// The seconds from the end of a migration until a node that replicates concurrently has applied it.
async fn lag(binary: &Binary, tables: u32) -> Result<f64> {
    let cluster = binary.cluster(2).await;
    migrate(&cluster.node(1).server().try_session().await?, "followed", 1..=tables).await?;
    let ended = Instant::now();
    all_have(&cluster, "followed", tables).await?;
    Ok(ended.elapsed().as_secs_f64())
}

/// Waits until all nodes have the tables.
async fn all_have(cluster: &Cluster, name: &str, tables: u32) -> Result<()> {
    let last = format!("select to_regclass('{name}_{tables}_name') is not null");
    let all = try_eventually(TIMEOUT, async || {
        for node in cluster.nodes() {
            node.shows(&last, &["t"]).await?;
        }
        Ok(())
    });
    all.await.map_err(|reason| anyhow::anyhow!("the tables do not arrive: {reason}"))
}

/// Creates the tables, and returns the duration in seconds.
async fn migrate(session: &Session, name: &str, tables: RangeInclusive<u32>) -> Result<f64> {
    session.rows("set client_min_messages = warning").await?;
    let begun = Instant::now();
    for number in tables {
        let parent = if number == 1 { 1 } else { number - 1 };
        for statement in [
            format!(
                "create table {name}_{number} (id bigserial primary key, name text not null, \
                 made timestamptz not null default now(), parent bigint references {name}_{parent})"
            ),
            format!("create index {name}_{number}_parent on {name}_{number} (parent)"),
            format!("create index {name}_{number}_name on {name}_{number} (name)"),
        ] {
            let made = session.rows(&statement).await;
            made.map_err(|error| anyhow::anyhow!("{}\n  {statement}", words(&error)))?;
        }
    }
    Ok(begun.elapsed().as_secs_f64())
}
