//! Measures how a TPC-C-like workload that is sharded by warehouse scales, with equal CPU limits for all nodes.

mod terminal;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use self::terminal::{CUSTOMERS, Counts, DISTRICTS, ITEMS, Terminal};
use super::cpu_limit::CpuLimit;
use crate::binary::Binary;
use crate::client::Server;
use crate::{Cluster, eventually, transactions};

/// Referencing tables precede the tables that they reference.
const TABLES: &str = "unnest('{order_line,new_order,orders,stock,history,customer,district,warehouse}'::regclass[]) t";
/// Each workload, and whether its transactions can use a second warehouse.
const WORKLOADS: [(&str, bool); 2] =
    [("One warehouse per transaction", false), ("Standard mix", true)];
/// The second layout of each pair is compared with the first.
const LAYOUTS: [&str; 4] = [
    "One primary of three nodes",
    "Three owners",
    "Three nodes, three replicas",
    "Six nodes, three replicas",
];
/// For each workload, the time without CPU limits in which connections are opened and statements are planned.
const WARM_UP: [Duration; 2] = [Duration::from_secs(9), Duration::from_secs(4)];
const SETUP_TIMEOUT: Duration = Duration::from_secs(600);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The duration of each of the eight measurements.
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// The number of clients, which are spread evenly over the routers.
    #[arg(long, default_value_t = 18, value_parser = clap::value_parser!(u16).range(1..))]
    pub clients: u16,
    /// Limit each node to this percentage of one core, as if it had its own machine. Needs root.
    #[arg(long, value_parser = clap::value_parser!(u32).range(10..))]
    pub cpu_percent: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    per_second: f64,
    /// The CPU time of a node's agent and server, divided by the transactions of the whole cluster.
    busiest_ms: f64,
    total_ms: f64,
    retry_share: f64,
}

/// A cluster with the tables.
struct Bench<'a> {
    options: &'a Options,
    cluster: Cluster,
    /// Dropped after the cluster.
    limits: Vec<CpuLimit>,
    routers: Vec<Server>,
    warehouses: Vec<i32>,
    counts: Counts,
}

/// Measures and prints.
///
/// # Errors
/// A cluster cannot be started, a transaction fails permanently, or a consistency condition is violated.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let three = Bench::start(&binary, &options, 3).await?;
    let primary = three.measure(LAYOUTS[0]).await?;
    three.distribute().await?;
    let owners = three.measure(LAYOUTS[1]).await?;
    three.keep_three_replicas().await?;
    let replicas = three.measure(LAYOUTS[2]).await?;
    drop(three);
    let six = Bench::start(&binary, &options, 6).await?;
    six.distribute().await?;
    six.keep_three_replicas().await?;
    let layouts = [primary, owners, replicas, six.measure(LAYOUTS[3]).await?];
    for (number, (workload, _)) in WORKLOADS.iter().enumerate() {
        print(workload, layouts.map(|layout| layout[number]));
    }
    println!("The consistency conditions hold after each layout.");
    Ok(())
}

impl<'a> Bench<'a> {
    async fn start(binary: &Binary, options: &'a Options, nodes: u16) -> Result<Self> {
        let (cluster, mut limits) = (binary.lay_out(nodes), Vec::new());
        // The kernel would spread a few clients of a shared port unevenly.
        let routers = cluster.separate_write_endpoints();
        for node in cluster.nodes() {
            // The consistency check reads all order lines three times.
            node.configure("router.fetch_rows_max", 0);
            transactions::tolerate_stalls(node);
        }
        cluster.start().await;
        let tables = include_str!("tables.sql")
            .replace("{items}", &ITEMS.to_string())
            .replace("{districts}", &DISTRICTS.to_string())
            .replace("{customers}", &CUSTOMERS.to_string());
        routers[0].try_rows(&tables).await?;
        let warehouses = routers[0].try_rows("select w from warehouse order by w").await?;
        let warehouses = warehouses.iter().map(|w| w.parse()).collect::<Result<_, _>>()?;
        cluster.all_show("select w from stock where w < 0", &[]).await;
        for node in cluster.nodes() {
            node.sql("analyze item, warehouse, district, customer, stock").await;
            limits.extend(options.cpu_percent.map(|_| CpuLimit::unlimited(node)).transpose()?);
        }
        Ok(Self { options, cluster, limits, routers, warehouses, counts: Counts::default() })
    }

    async fn distribute(&self) -> Result<()> {
        self.routers[0]
            .try_rows(&format!("select synapsedb.distribute(t, 'w') from {TABLES}"))
            .await?;
        self.await_even_ownership().await;
        Ok(())
    }

    async fn keep_three_replicas(&self) -> Result<()> {
        self.routers[0]
            .try_rows(&format!("select synapsedb.distribute(t, 'w', 3) from {TABLES}"))
            .await?;
        let sql = "select distinct state, count(*) from synapsedb.shard_replicas group by state, relation, shard";
        eventually("the shards are placed", SETUP_TIMEOUT, async || {
            self.routers[0].shows(sql, &["stored|3"]).await
        })
        .await;
        self.await_even_ownership().await;
        Ok(())
    }

    async fn await_even_ownership(&self) {
        let most = self.warehouses.len().div_ceil(self.routers.len());
        let sql =
            format!("select distinct count(*) <= {most} from synapsedb.shards group by owner");
        eventually("the shards are spread", SETUP_TIMEOUT, async || {
            self.routers[0].shows(&sql, &["t"]).await
        })
        .await;
    }

    /// Runs both workloads, and checks the consistency conditions.
    async fn measure(&self, layout: &str) -> Result<[Measurement; 2]> {
        let mut measurements = [Measurement::default(); 2];
        for (measurement, (workload, has_remote)) in measurements.iter_mut().zip(WORKLOADS) {
            *measurement = self.run_terminals(has_remote).await?;
            eprintln!("{layout}; {workload}: {measurement:.2?}");
        }
        let sql = include_str!("violations.sql")
            .replace("{orders}", &self.counts.orders.load(Ordering::Relaxed).to_string())
            .replace("{payments}", &self.counts.payments.load(Ordering::Relaxed).to_string());
        let violations = self.routers[0].try_rows(&sql).await?;
        ensure!(violations.is_empty(), "consistency conditions are violated: {violations:?}");
        Ok(measurements)
    }

    async fn run_terminals(&self, has_remote: bool) -> Result<Measurement> {
        let routers = self.routers.iter().cycle().take(self.options.clients.into());
        let connect = |router| Terminal::connect(router, self.warehouses.clone(), has_remote);
        let (terminals, stop) =
            (try_join_all(routers.map(connect)).await?, &AtomicBool::new(false));
        let running = terminals.iter().zip(0_u64..).map(|(terminal, number)| async move {
            for seed in (number << 32..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                terminal.run(seed, &self.counts).await?;
            }
            anyhow::Ok(())
        });
        let sampling = async {
            self.sample(WARM_UP[usize::from(has_remote)])
                .await
                .inspect(|_| stop.store(true, Ordering::Relaxed))
        };
        Ok(tokio::try_join!(try_join_all(running), sampling)?.1)
    }

    async fn sample(&self, warm_up: Duration) -> Result<Measurement> {
        let read = || {
            let spent = self.cluster.nodes().iter().map(super::cpu_limit::spent_s);
            let counts = [&self.counts.completed, &self.counts.retries]
                .map(|it| it.load(Ordering::Relaxed) as f64);
            anyhow::Ok((Instant::now(), counts, spent.collect::<Result<Vec<_>>>()?))
        };
        sleep(warm_up).await;
        self.limits.iter().try_for_each(|limit| limit.set(self.options.cpu_percent))?;
        let (started, before, spent_before) = read()?;
        sleep(Duration::from_secs(self.options.seconds)).await;
        let (ended, after, spent_after) = read()?;
        self.limits.iter().try_for_each(|limit| limit.set(None))?;
        let completed = after[0] - before[0];
        let spent_ms = spent_after
            .iter()
            .zip(spent_before)
            .map(|(after, before)| 1000.0 * (after - before) / completed);
        Ok(Measurement {
            per_second: completed / (ended - started).as_secs_f64(),
            busiest_ms: spent_ms.clone().fold(0.0, f64::max),
            total_ms: spent_ms.sum(),
            retry_share: (after[1] - before[1]) / completed,
        })
    }
}

fn print(workload: &str, measurements: [Measurement; 4]) {
    println!(
        "| {workload} | Transactions/s | Ratio | CPU per transaction on the busiest node, ms | On all nodes, ms \
         | Retries |\n|---|---|---|---|---|---|"
    );
    for (number, (layout, measurement)) in LAYOUTS.iter().zip(measurements).enumerate() {
        let Measurement { per_second, busiest_ms, total_ms, retry_share } = measurement;
        let (ratio, retries) =
            (per_second / measurements[number / 2 * 2].per_second, 100.0 * retry_share);
        println!(
            "| {layout} | {per_second:.1} | {ratio:.2} | {busiest_ms:.2} | {total_ms:.2} | {retries:.1}% |"
        );
    }
    let [.., three, six] = measurements;
    let busiest_ms = project_to_16_nodes(three.busiest_ms, six.busiest_ms);
    let per_second = six.per_second * six.busiest_ms / busiest_ms;
    let ratio = per_second / three.per_second;
    println!(
        "| 16 nodes (projection, not measured) | {per_second:.1} | {ratio:.2} | {busiest_ms:.2} | | |\n"
    );
}

/// Splits a node's cost per transaction into a part that every node pays and a part that the nodes share. A cost that
/// has grown from three to six nodes is extrapolated linearly instead.
fn project_to_16_nodes(three_ms: f64, six_ms: f64) -> f64 {
    if six_ms > three_ms {
        return six_ms + (six_ms - three_ms) * 10.0 / 3.0;
    }
    let fixed_ms = (2.0 * six_ms - three_ms).max(0.0);
    fixed_ms + (six_ms - fixed_ms) * 6.0 / 16.0
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_projection_is_never_better_than_linear() {
        let projected =
            [17.0, 40.0, 9.0, 6.0].map(|three_ms| super::project_to_16_nodes(three_ms, 9.0));
        assert_eq!(projected, [4.0, 3.375, 9.0, 19.0]);
    }
}
