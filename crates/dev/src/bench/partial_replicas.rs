//! Measures tables with three replicas on six nodes, compared with three nodes that each store all rows.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::cpu_limit::CpuLimit;
use super::report::median;
use super::sharding::{Options, rate};
use crate::binary::Binary;
use crate::client::Session;
use crate::warehouses::{self, Clients};
use crate::{Cluster, eventually, transactions};

const LABELS: [&str; 6] = [
    "table size on the fullest node, MiB",
    "nearest-neighbor recall",
    "peak agent memory, MiB",
    "grouped aggregate, ms",
    "count of 24 rows, ms",
    "single-shard transactions per second",
];
const DISTRIBUTE: &str =
    "select synapsedb.distribute(t, 'id', 3) from unnest('{event,embedding}'::regclass[]) t;
    select synapsedb.distribute(t, 'w', 3)
    from unnest('{ledger,line,orders,stock,customer,district,warehouse}'::regclass[]) t";
const SEARCHES: u32 = 50;
const SETUP_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) async fn run(binary: &Binary, options: &Options, rows: u32) -> Result<()> {
    let (three, six) =
        (measure(binary, options, rows, 3).await?, measure(binary, options, rows, 6).await?);
    println!("| | three nodes | six nodes | ratio |\n|---|---|---|---|");
    for ((label, three), six) in LABELS.iter().zip(three).zip(six) {
        println!("| {label} | {three:.2} | {six:.2} | {:.2} |", six / three);
    }
    Ok(())
}

async fn measure(binary: &Binary, options: &Options, rows: u32, nodes: u16) -> Result<[f64; 6]> {
    // The limits are dropped after the cluster.
    let mut limits = Vec::new();
    let cluster = binary.lay_out(nodes);
    eprintln!("Loading {nodes} nodes");
    load(&cluster, rows).await?;
    // The memory includes a copy of a third of the rows.
    for replicas in [2, 3] {
        cluster
            .write_endpoint()
            .try_rows(&format!("select synapsedb.distribute('event', 'id', {replicas})"))
            .await?;
        await_placement(&cluster, replicas).await;
    }
    let (session, mut size) = (cluster.write_endpoint().session().await, 0_f64);
    for node in cluster.nodes() {
        node.sql("vacuum (full, analyze) event, embedding").await;
        size =
            size.max(node.value("select pg_total_relation_size('event') / 2 ^ 20").await.parse()?);
    }
    let recall = recall(&session).await?;
    session.rows("table event").await?;
    let memory = cluster
        .nodes()
        .iter()
        .map(|node| node.agent_memory().peak_bytes >> 20)
        .max()
        .unwrap_or_default();
    for node in cluster.nodes() {
        limits.extend(options.cpu_percent.map(|percent| CpuLimit::of(node, percent)).transpose()?);
    }
    let aggregate = latency_ms(
        &session,
        "select kind, count(*), sum(amount), avg(amount) from event group by kind",
    )
    .await?;
    let small = latency_ms(&session, "select count(*) from warehouse").await?;
    let writes = rate(Clients::start(&cluster.write_endpoint(), 0..12, 0.0), options.seconds).await;
    Ok([size, recall, memory as f64, aggregate, small, writes])
}

async fn load(cluster: &Cluster, rows: u32) -> Result<()> {
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.start().await;
    let (endpoint, tables) = (
        cluster.write_endpoint(),
        include_str!("partial_replicas.sql").replace("{rows}", &rows.to_string()),
    );
    for sql in [&tables, warehouses::TABLES, warehouses::DISTRIBUTE, DISTRIBUTE] {
        endpoint.try_rows(sql).await?;
        cluster.all_show("select id from event where id < 0", &[]).await;
    }
    await_placement(cluster, 3).await;
    Ok(())
}

async fn await_placement(cluster: &Cluster, replicas: usize) {
    let sql =
        "select distinct state, count(*), (select count(distinct owner) from synapsedb.shards)
        from synapsedb.shard_replicas group by state, relation, shard";
    let expected = format!("stored|{replicas}|{}", cluster.nodes().len());
    eventually("the shards are placed", SETUP_TIMEOUT, async || {
        cluster.write_endpoint().shows(sql, &[&expected]).await
    })
    .await;
}

/// The share of the ten nearest neighbors that the index finds.
async fn recall(session: &Session) -> Result<f64> {
    let mut found = 0;
    for seed in 1..=SEARCHES {
        let sql = format!(
            "select array(select hashint4(n - 32 * {seed}) / 2e9 from generate_series(0, 31) n)::vector"
        );
        let distance = format!("(v <-> '{}')", session.rows(&sql).await?.concat());
        let exact = session
            .rows(&format!("select id from embedding order by {distance} + 0 limit 10"))
            .await?;
        let approximate =
            session.rows(&format!("select id from embedding order by {distance} limit 10")).await?;
        found += approximate.iter().filter(|id| exact.contains(id)).count();
    }
    Ok(found as f64 / f64::from(10 * SEARCHES))
}

async fn latency_ms(session: &Session, sql: &str) -> Result<f64> {
    let mut samples = Vec::new();
    for _ in 0..7 {
        let started = Instant::now();
        session.rows(sql).await?;
        samples.push(started.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(median(&samples).unwrap_or_default())
}
