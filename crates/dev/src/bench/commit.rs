//! pgbench's TPC-B-like script through the write endpoint of three nodes, compared with PgBouncer in front of a primary
//! and two streaming standbys.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::SETTINGS;
use super::report::median;
use super::router::proxy::{self, PgBouncer, Proxy};
use super::writer::{run_pgbench, tpcb};
use crate::binary::Binary;
use crate::client::Server;
use crate::cluster::EQUAL_TIMEOUT;
use crate::eventually::try_eventually;
use crate::postgres::{Postgres, programs};

const PASSWORD: &str = "bench";
/// Each class, and its `synchronous_commit`.
const CLASSES: [(&str, &str); 2] = [("local", "local"), ("quorum", "on")];
/// The pause after each measurement, in which the replicas catch up.
const PAUSE: Duration = Duration::from_secs(1);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The numbers of clients.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 8])]
    pub clients: Vec<u32>,
    /// How often the systems alternate; the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 6)]
    pub seconds: u32,
    /// The scale of pgbench's tables.
    #[arg(long, default_value_t = 8)]
    pub scale: u32,
}

/// Measures and prints.
///
/// # Errors
/// PgBouncer is not installed, a server cannot be started, or pgbench fails.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let program = proxy::find("pgbouncer", None)?;
    let cluster = binary.cluster(3).await;
    let settings = cluster.node(1).server().try_rows(SETTINGS).await?.join("\n");
    let primary = Postgres::start("primary", &programs(None)?, &settings, PASSWORD).await?;
    let initialize = ["--initialize", "--quiet", "--scale", &options.scale.to_string()];
    for server in [primary.server(), &cluster.write_endpoint()] {
        run_pgbench(server, "", &initialize).await?;
    }
    let indexed = "select to_regclass('pgbench_accounts_pkey') is not null";
    for node in cluster.nodes() {
        let arrived = try_eventually(EQUAL_TIMEOUT, async || node.shows(indexed, &["t"]).await);
        arrived.await.map_err(|reason| anyhow!("the tables have not arrived: {reason}"))?;
        node.server().try_rows("vacuum analyze").await?;
    }
    let _standbys = [
        primary.start_standby("first standby", &programs(None)?, &settings).await?,
        primary.start_standby("second standby", &programs(None)?, &settings).await?,
    ];
    reconfigure(primary.server(), "synchronous_standby_names = 'ANY 1 (*)'").await?;
    let verifier = "select rolpassword from pg_authid where rolname = current_user";
    let config = PgBouncer {
        program,
        verifier: primary.server().try_rows(verifier).await?.concat(),
        socket_dir: None,
        clients_max: 100 + options.clients.iter().sum::<u32>(),
        pool_mode: "transaction",
        pool_size: 20,
    };
    let pooler = Proxy::pgbouncer(primary.server(), &config).await?;
    println!(
        "| Class | Clients | SynapseDB, tx/s | Streaming, tx/s | Ratio |\n|---|---|---|---|---|"
    );
    for (class, level) in CLASSES {
        reconfigure(primary.server(), &format!("synchronous_commit = {level}")).await?;
        let ours = (cluster.write_endpoint(), format!("-c synchronous_commit={level}"));
        let systems = [ours, (pooler.server().clone(), String::new())];
        for clients in &options.clients {
            let mut rates = [Vec::new(), Vec::new()];
            for _ in 0..options.rounds {
                for ((server, settings), rates) in systems.iter().zip(&mut rates) {
                    rates.push(tpcb(server, settings, *clients, options.seconds).await?.0);
                    tokio::time::sleep(PAUSE).await;
                }
            }
            let [ours, theirs] = rates.map(|rates| median(&rates).unwrap_or(f64::NAN));
            println!("| {class} | {clients} | {ours:.0} | {theirs:.0} | {:.2} |", ours / theirs);
        }
    }
    Ok(())
}

async fn reconfigure(server: &Server, setting: &str) -> Result<()> {
    server.try_rows(&format!("alter system set {setting}")).await?;
    server.try_rows("select pg_reload_conf()").await.context("reload").map(drop)
}
