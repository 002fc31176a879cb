//! Measures the rate that single-shard writes keep with one cross-shard query per second.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep, sleep_until};

use super::cpu_limit::CpuLimit;
use super::report::median;
use super::sharding::Options;
use crate::warehouses::{self, Clients};
use crate::{Binary, transactions};

const QUERY: &str = "select sum(paid) from warehouse";
const WARM_UP: Duration = Duration::from_secs(5);

pub(super) async fn run(binary: &Binary, options: &Options) -> Result<()> {
    // The limits are dropped after the cluster.
    let mut limits = Vec::new();
    let cluster = binary.lay_out(3);
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.start().await;
    let endpoint = cluster.write_endpoint();
    warehouses::create(&cluster, &endpoint, Some(2)).await?;
    for node in cluster.nodes() {
        limits.extend(options.cpu_percent.map(|percent| CpuLimit::of(node, percent)).transpose()?);
    }
    let reader = endpoint.try_session().await?;
    reader.rows(QUERY).await?;
    let clients = Clients::start(&endpoint, 0..12, 0.0);
    sleep(WARM_UP).await;
    let (mut totals, mut latencies_ms) = ([(0.0_f64, 0.0_f64); 2], Vec::new());
    // In this order, a drift of the rate affects both cases equally.
    let order = [false, true, true, false].into_iter().cycle();
    for has_query in order.take(2 * options.seconds as usize) {
        let (before, started) = (clients.commits(), Instant::now());
        if has_query {
            reader.rows(QUERY).await?;
            latencies_ms.push(started.elapsed().as_secs_f64() * 1000.0);
        }
        sleep_until(started + Duration::from_secs(1)).await;
        let (commits, seconds) = &mut totals[usize::from(has_query)];
        *commits += (clients.commits() - before) as f64;
        *seconds += started.elapsed().as_secs_f64();
    }
    let errors = clients.stop().await.values().filter(|outcome| outcome.is_err()).count();
    let [alone, with_query] = totals.map(|(commits, seconds)| commits / seconds);
    let (ratio, latency_ms) = (with_query / alone, median(&latencies_ms).unwrap_or_default());
    ensure!(alone > 0.0, "no transaction has committed");
    println!("| Transactions/s | With one cross-shard query/s | Ratio | Query, ms | Errors |");
    println!("|---|---|---|---|---|");
    println!("| {alone:.0} | {with_query:.0} | {ratio:.2} | {latency_ms:.0} | {errors} |");
    Ok(())
}
