//! The effect of replication on write throughput: pgbench's TPC-B-like script while two receivers apply.

use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::time::Instant;

use super::Options;
use super::cpu::Usage;
use super::measure;
use super::system::System;
use crate::client::Server;
use crate::machines::in_network;
use crate::postgres::programs;

/// The label of the number of transactions in the output of pgbench.
pub(super) const PROCESSED: &str = "number of transactions actually processed: ";

/// How long the receivers may take to catch up.
const CATCH_UP: Duration = Duration::from_secs(120);

/// A writer's results.
pub(super) struct Written {
    /// The writer's transactions per second.
    pub(super) per_second: f64,
    /// The CPU time of the processes on the replication path, from the start until the receivers had caught up.
    pub(super) parts: Vec<(&'static str, f64)>,
    /// The writer's transaction count.
    pub(super) transactions: u64,
    /// How long after the end of the load the receivers had caught up.
    pub(super) behind_s: f64,
}

/// The tables of pgbench.
const TABLES: [&str; 4] =
    ["pgbench_branches", "pgbench_tellers", "pgbench_accounts", "pgbench_history"];

/// Vacuums as `pgbench --initialize` does after loading. Otherwise autovacuum would run later, possibly during the
/// measurement of only one system, depending on when each was started.
async fn vacuum(system: &System) -> Result<()> {
    for server in system.receivers().into_iter().chain([system.origin()]) {
        let sql = format!("vacuum analyze {}", TABLES.join(", "));
        server.try_rows(&sql).await.with_context(|| format!("{}: {sql}", server.name))?;
    }
    Ok(())
}

/// Fills the tables, waits until the receivers have them, and lets pgbench write on the origin.
pub(super) async fn measure(system: &System, options: &Options) -> Result<Written> {
    let origin = system.origin();
    let fill = include_str!("fill_tpcb.sql").replace("$scale", &options.scale.to_string());
    origin.try_rows(&fill).await.context("fill the tables")?;
    let session = origin.try_session().await?;
    measure::rest(system, &session).await?;
    vacuum(system).await?;
    let before = Usage::of(system).await?;
    let (per_second, transactions) = tpcb(origin, options.clients, options.seconds).await?;
    let end = Instant::now();
    for receiver in system.receivers() {
        tokio::time::timeout(CATCH_UP, measure::settle(receiver, &session)).await??;
    }
    let behind_s = end.elapsed().as_secs_f64();
    let parts = Usage::of(system).await?.since(&before);
    for table in TABLES {
        let sum =
            if table == "pgbench_history" { "delta" } else { &format!("{}balance", &table[8..9]) };
        measure::same(system, &format!("select count(*), sum({sum}) from {table}")).await?;
    }
    Ok(Written { per_second, parts, transactions, behind_s })
}

/// Runs pgbench's TPC-B-like script. Returns the transactions per second and in total.
async fn tpcb(server: &Server, clients: u32, seconds: u32) -> Result<(f64, u64)> {
    let (clients, seconds) = (clients.to_string(), seconds.to_string());
    let arguments = ["-n", "-b", "tpcb-like", "-T", &seconds, "-c", &clients, "-j", "2"];
    let text = run_pgbench(server, "", &arguments).await?;
    Ok((figure(&text, "tps = ")?, figure(&text, PROCESSED)?))
}

/// The number that follows a label in the output of pgbench.
pub(super) fn figure<T: FromStr>(output: &str, label: &str) -> Result<T> {
    let value = output.lines().find_map(|line| line.strip_prefix(label)?.split([' ', '/']).next());
    let number = value.and_then(|value| value.parse().ok());
    number.with_context(|| format!("pgbench printed no number after \"{label}\""))
}

/// Runs pgbench and returns its output.
pub(super) async fn run_pgbench(
    server: &Server,
    settings: &str,
    arguments: &[&str],
) -> Result<String> {
    let mut pgbench = Command::new(programs(None)?.join("pgbench"));
    pgbench
        .args(["-h", "127.0.0.1", "-U", &server.user, "-p", &server.port.to_string()])
        .args(arguments)
        .arg(&server.database)
        .envs([("PGPASSWORD", server.password.as_str()), ("PGOPTIONS", settings)]);
    let network = server.network.clone();
    let run = move || match network {
        Some(network) => in_network(&network, || Ok(pgbench.output()?)),
        None => pgbench.output().context("could not run pgbench"),
    };
    let output = tokio::task::spawn_blocking(run).await??;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("pgbench: {text}{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(text)
}
