//! How long a peer needs for tables and transactions of various shapes, compared with PostgreSQL's logical replication.

mod cells;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::SETTINGS;
use super::report::median;
use crate::binary::Binary;
use crate::client::{Server, Session};
use crate::postgres::{Postgres, programs};
use cells::{CELLS, Workload};

/// How long a peer may take.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How often the peer is queried.
const POLL: Duration = Duration::from_millis(5);
const PASSWORD: &str = "bench";
/// Must be equal on both servers after a workload.
const CHECKSUM: &str = "select count(*), sum(hashtext(t::text)) from shape.t";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The cells of the grid; all if none is named.
    #[arg(long, value_delimiter = ',', value_parser = CELLS.map(|cell| cell.name))]
    pub cells: Vec<String>,
    /// How often each cell is measured; the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
}

/// An origin and a peer.
struct Pair {
    origin: Session,
    peer: Session,
    /// Whether the peer is a subscriber, which does not receive DDL.
    is_subscription: bool,
}

/// Measures and prints.
///
/// # Errors
/// A server cannot be started, or the rows do not arrive.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let cluster = binary.cluster(2).await;
    let ours = Pair::new(cluster.node(1).server(), cluster.node(2).server(), false).await?;
    let settings = cluster.node(1).server().try_rows(SETTINGS).await?.join("\n");
    let settings = format!("{settings}\nwal_level = logical");
    let publisher = Postgres::start("publisher", &programs(None)?, &settings, PASSWORD).await?;
    let subscriber = Postgres::start("subscriber", &programs(None)?, &settings, PASSWORD).await?;
    let theirs = Pair::new(publisher.server(), subscriber.server(), true).await?;
    println!(
        "| Cell | Size | SynapseDB, s | PostgreSQL, s | Ratio | Growth |\n|---|---|---|---|---|---|"
    );
    let is_wanted =
        |name: &str| options.cells.is_empty() || options.cells.iter().any(|cell| cell == name);
    for cell in CELLS.iter().filter(|cell| is_wanted(cell.name)) {
        let mut usual = None;
        for size in [cell.usual_size, 10 * cell.usual_size] {
            let (workload, mut times) = ((cell.workload)(size), [Vec::new(), Vec::new()]);
            for _ in 0..options.rounds {
                for (pair, times) in [&ours, &theirs].into_iter().zip(&mut times) {
                    times.push(pair.measure(&workload).await.context(cell.name)?);
                }
            }
            let [ours, theirs] = times.map(|times| median(&times).unwrap_or(f64::NAN));
            let growth = usual.replace(ours).map(|usual| format!("{:.1}", ours / usual));
            println!(
                "| {} | {size} {} | {ours:.2} | {theirs:.2} | {:.2} | {} |",
                cell.name,
                cell.dimension,
                ours / theirs,
                growth.unwrap_or_default()
            );
        }
    }
    Ok(())
}

impl Pair {
    async fn new(origin: &Server, peer: &Server, is_subscription: bool) -> Result<Self> {
        let sessions = (origin.try_session().await?, peer.try_session().await?);
        let pair = Self { origin: sessions.0, peer: sessions.1, is_subscription };
        pair.define("create table marker (n bigint primary key); insert into marker values (0)")
            .await?;
        if is_subscription {
            pair.origin.rows("create publication shapes for all tables").await?;
            let subscribe = format!(
                "create subscription shapes connection 'host=127.0.0.1 port={} user=postgres password={PASSWORD}' \
                 publication shapes with (copy_data = false)",
                origin.port
            );
            pair.peer.rows(&subscribe).await?;
        }
        for session in [&pair.origin, &pair.peer] {
            session.rows("set search_path = shape, public").await?;
        }
        Ok(pair)
    }

    /// Runs DDL so that both servers have its effect.
    async fn define(&self, sql: &str) -> Result<()> {
        self.origin.rows(sql).await?;
        if self.is_subscription {
            self.peer.rows(sql).await?;
        }
        Ok(())
    }

    /// The seconds from the start of the first transaction until the peer has the last.
    async fn measure(&self, workload: &Workload) -> Result<f64> {
        self.define(&format!("create schema shape; {}", workload.schema)).await?;
        if self.is_subscription {
            let refresh = "alter subscription shapes refresh publication with (copy_data = false)";
            self.peer.rows(refresh).await?;
        }
        self.origin.rows(&workload.load).await?;
        self.settle().await?;
        for session in [&self.origin, &self.peer] {
            session.rows("vacuum analyze t").await?;
        }
        let started = Instant::now();
        for transaction in &workload.transactions {
            self.origin.rows(transaction).await?;
        }
        self.settle().await?;
        let seconds = started.elapsed().as_secs_f64();
        let (there, here) = (self.peer.rows(CHECKSUM).await?, self.origin.rows(CHECKSUM).await?);
        ensure!(there == here, "the peer has {there:?}, but the origin has {here:?}");
        self.define("drop schema shape cascade").await?;
        self.settle().await?;
        Ok(seconds)
    }

    /// Waits until the peer has everything that the origin has committed.
    async fn settle(&self) -> Result<()> {
        let marker = self.origin.rows("update public.marker set n = n + 1 returning n").await?;
        let deadline = Instant::now() + TIMEOUT;
        while self.peer.rows("select n from public.marker").await.ok().as_ref() != Some(&marker) {
            ensure!(Instant::now() < deadline, "the rows have not arrived within {TIMEOUT:?}");
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}
