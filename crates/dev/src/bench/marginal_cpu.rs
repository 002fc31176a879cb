//! Estimates the load that three shard owners could carry, from the CPU time that an additional transaction costs on
//! the busiest node. The difference between two fixed rates excludes the idle load, and needs no CPU limit.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use super::cpu_limit::spent_s;
use super::report::median;
use super::scoreboard::workloads::{DISTRIBUTE, SCHEMA, TENANT};
use super::sharding::Options;
use super::writer::{PROCESSED, figure, run_pgbench};
use crate::client::Server;
use crate::{Binary, Cluster, eventually, transactions};

/// Transactions per second through each of the three routers. Two shared cores must sustain the higher rate.
const RATES: [u32; 2] = [20, 70];
const ROUNDS: usize = 3;
/// Sessions at this level run no position rounds.
const WITHOUT_ROUNDS: &str = "-c synapsedb.consistency=session";

struct Bench<'a> {
    cluster: &'a Cluster,
    routers: &'a [Server],
    script: &'a Path,
    seconds: u32,
}

pub(super) async fn run(binary: &Binary, options: &Options) -> Result<()> {
    let cluster = binary.lay_out(3);
    let routers = cluster.separate_write_endpoints();
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.start().await;
    routers[0].try_rows(SCHEMA).await?;
    let script = tempfile::NamedTempFile::new()?;
    let bench = Bench {
        cluster: &cluster,
        routers: &routers,
        script: script.path(),
        seconds: options.seconds,
    };
    let primary_us = bench.marginal_us(TENANT, "").await?;
    routers[0].try_rows(DISTRIBUTE).await?;
    let shares = "select distinct count(*) * 4 >= sum(count(*)) over (), count(*) over () \
        from synapsedb.shards group by owner";
    eventually("the shards are spread", Duration::from_secs(120), async || {
        routers[0].shows(shares, &["t|3"]).await
    })
    .await;
    let declared = TENANT.replace("begin;", "begin;\nset local synapsedb.shard_key = :k;");
    let layouts = [
        ("One primary", primary_us),
        ("Three owners", bench.marginal_us(TENANT, "").await?),
        ("Three owners, no rounds", bench.marginal_us(TENANT, WITHOUT_ROUNDS).await?),
        ("The same with a declared key", bench.marginal_us(&declared, WITHOUT_ROUNDS).await?),
    ];
    println!("| Layout | Marginal CPU time on the busiest node, µs | Capacity |\n|---|---|---|");
    for (layout, cost_us) in layouts {
        println!("| {layout} | {cost_us:.0} | {:.2} |", primary_us / cost_us);
    }
    Ok(())
}

impl Bench<'_> {
    /// The median over the rounds of the busiest node's CPU time per additional transaction of the cluster.
    async fn marginal_us(&self, transaction: &str, settings: &str) -> Result<f64> {
        std::fs::write(self.script, format!("\\set k random(1, 20000)\n{transaction}\n"))?;
        // The first run opens server connections and fills caches.
        self.sample(RATES[0], settings).await?;
        let mut costs_us = vec![Vec::new(); self.routers.len()];
        for _ in 0..ROUNDS {
            let (low_count, low_s) = self.sample(RATES[0], settings).await?;
            let (high_count, high_s) = self.sample(RATES[1], settings).await?;
            ensure!(high_count > 2.0 * low_count, "the machine cannot sustain the higher rate");
            for ((costs_us, low_s), high_s) in costs_us.iter_mut().zip(low_s).zip(high_s) {
                costs_us.push(1e6 * (high_s - low_s) / (high_count - low_count));
            }
        }
        Ok(costs_us.iter().filter_map(|costs_us| median(costs_us)).fold(0.0, f64::max))
    }

    /// The number of transactions, and the CPU seconds of each node.
    async fn sample(&self, rate: u32, settings: &str) -> Result<(f64, Vec<f64>)> {
        let spent = || self.cluster.nodes().iter().map(spent_s).collect::<Result<Vec<_>>>();
        let arguments = [
            "--no-vacuum",
            "--max-tries=20",
            "--client=4",
            &format!("--rate={rate}"),
            &format!("--time={}", self.seconds),
            &format!("--file={}", self.script.display()),
        ];
        let before = spent()?;
        let runs = self.routers.iter().map(|router| run_pgbench(router, settings, &arguments));
        let outputs = try_join_all(runs).await?;
        let spent_s = spent()?.iter().zip(before).map(|(after, before)| after - before).collect();
        let counts = outputs.iter().map(|output| figure::<f64>(output, PROCESSED));
        Ok((counts.sum::<Result<f64>>()?, spent_s))
    }
}
