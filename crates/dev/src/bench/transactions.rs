//! Two-phase commit through the write endpoint compared with durability class `quorum`, the agents' memory during a
//! large global transaction, and the anomalies of a contended workload.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::report::{median, spread};
use crate::binary::Binary;
use crate::client::Server;
use crate::cluster::Cluster;
use crate::transactions::{self, Check, Client, Outcome, Violation, Workload};

/// The name and commit scope of each kind of commit. The first is the baseline.
const MODES: [(&str, &str); 3] = [("quorum", "local"), ("majority", "majority"), ("all", "all")];
/// The start of each measurement, which is not counted.
const WARM_UP: Duration = Duration::from_millis(500);
/// Longer than the detector needs to break a deadlock, and shorter than the timeout of a vote.
const LONG_WAIT: Duration = Duration::from_secs(3);
const TABLES: &str = "create table commits (id uuid primary key, v text);
    create table large (id bigint primary key, v text);
    create table awaited (id int primary key, v int); insert into awaited values (1, 0)";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The numbers of clients.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 8])]
    pub clients: Vec<u32>,
    /// How often the kinds of commit alternate; the median counts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 1.5)]
    pub seconds: f64,
    /// The number of rows in the large transaction.
    #[arg(long, default_value_t = 1_000_000)]
    pub rows: u64,
    /// The duration of the contended workload.
    #[arg(long, default_value_t = 10)]
    pub workload_seconds: u64,
}

/// Measures and prints.
///
/// # Errors
/// An uncontended commit fails, or the workload finds an anomaly.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let cluster = binary.lay_out(3);
    transactions::separate_endpoints(&cluster);
    cluster.start().await;
    transactions::create(&cluster, TABLES).await;
    let measured = async {
        compare_commits(&cluster, &options).await?;
        count_anomalies(&cluster, &options).await?;
        measure_memory(&cluster, options.rows).await
    };
    measured.await.inspect_err(|_| cluster.keep())
}

async fn compare_commits(cluster: &Cluster, options: &Options) -> Result<()> {
    let duration = Duration::try_from_secs_f64(options.seconds).context("invalid --seconds")?;
    println!("| Clients | Commit | Latency, ms | Ratio to quorum | tx/s |\n|---|---|---|---|---|");
    for clients in &options.clients {
        let mut results = MODES.map(|_| (Vec::new(), Vec::new()));
        for _ in 0..options.rounds {
            for ((_, scope), (latencies, rates)) in MODES.into_iter().zip(&mut results) {
                let times = commit(&cluster.write_endpoint(), scope, *clients, duration).await?;
                latencies.push(median(&times).context("no transaction was measured")?);
                rates.push(times.len() as f64 / options.seconds);
                transactions::barrier(cluster).await?;
            }
        }
        let baseline = median(&results[0].0).unwrap_or(f64::NAN);
        for ((name, _), (latencies, rates)) in MODES.into_iter().zip(&results) {
            let ratio = median(latencies).unwrap_or(f64::NAN) / baseline;
            let (latency, rate) = (spread(latencies), spread(rates));
            println!("| {clients} | {name} | {latency} | {ratio:.2} | {rate} |");
        }
    }
    Ok(())
}

/// Runs single-row inserts in autocommit mode, and returns the latency of each in milliseconds.
async fn commit(
    endpoint: &Server,
    scope: &str,
    clients: u32,
    duration: Duration,
) -> Result<Vec<f64>> {
    let mut connected = Vec::new();
    for _ in 0..clients {
        let client = Client::connect(endpoint, None, scope).await?;
        client.session().batch_execute("set synchronous_commit = on").await?;
        connected.push(client);
    }
    let start = Instant::now() + WARM_UP;
    let mut tasks = JoinSet::new();
    for client in connected {
        tasks.spawn(async move {
            let session = client.session();
            let insert =
                session.prepare("insert into commits values (gen_random_uuid(), 'x')").await?;
            let mut times = Vec::new();
            while Instant::now() < start + duration {
                let sent = Instant::now();
                session.execute(&insert, &[]).await?;
                if sent >= start {
                    times.push(sent.elapsed().as_secs_f64() * 1000.0);
                }
            }
            anyhow::Ok(times)
        });
    }
    let times: Result<Vec<_>> = tasks.join_all().await.into_iter().collect();
    Ok(times.with_context(|| format!("commit in scope {scope}"))?.concat())
}

async fn count_anomalies(cluster: &Cluster, options: &Options) -> Result<()> {
    let victims = false_deadlock_victims(cluster).await?;
    let workload = Workload::create(cluster).await;
    let writers = workload.start(&["majority"; 3], rand::random());
    let duration = tokio::time::sleep(Duration::from_secs(options.workload_seconds));
    let (progress, ()) = tokio::join!(workload.progress(&[1, 2, 3], 10), duration);
    writers.stop().await;
    progress?;
    let violations = workload.check().await?;
    let outcomes = workload.outcomes();
    let committed = outcomes.values().filter(|outcome| **outcome == Outcome::Acknowledged).count();
    println!("\nContended workload: {committed} of {} transactions committed\n", outcomes.len());
    println!("| Anomaly | Count |\n|---|---|");
    for name in [LOST, PARTIAL, ABANDONED, OTHER] {
        let count = violations.iter().filter(|violation| anomaly(violation) == name).count();
        println!("| {name} | {count} |");
    }
    println!("| False deadlock victims | {victims} |");
    ensure!(violations.is_empty() && victims == 0, "anomalies were found: {violations:#?}");
    Ok(())
}

const LOST: &str = "Lost updates";
const PARTIAL: &str = "Partial transactions";
const ABANDONED: &str = "Abandoned prepared transactions";
const OTHER: &str = "Conflicts, quarantined changes and differences";

fn anomaly(violation: &Violation) -> &'static str {
    match violation.check {
        Check::Acknowledged | Check::Balances | Check::Counters | Check::Parents => LOST,
        Check::Rejected | Check::Names | Check::Children | Check::Dependents => PARTIAL,
        Check::Prepared => ABANDONED,
        Check::Equality | Check::Conflicts | Check::Quarantine => OTHER,
    }
}

/// Builds a chain of waits without a cycle: a session on node 1 waits for a global transaction, whose vote waits for a
/// session on node 2. Returns how many of the three fail with 40P01.
async fn false_deadlock_victims(cluster: &Cluster) -> Result<usize> {
    let connect = async |node, scope| {
        Client::connect(&transactions::endpoint(cluster, node), Some(node), scope).await
    };
    let lock = "select from awaited for update";
    let (holder, waiter) = (connect(2, "local").await?, connect(1, "local").await?);
    let writer = connect(1, "all").await?;
    for (client, sql) in [(&holder, lock), (&writer, "update awaited set v = v + 1")] {
        client.begin(sql).await.map_err(|outcome| anyhow!("{sql}: {outcome:?}"))?;
    }
    let release = async {
        tokio::time::sleep(LONG_WAIT).await;
        holder.commit().await
    };
    let outcomes: [Outcome; 3] = tokio::join!(writer.commit(), waiter.run(lock), release).into();
    let mut victims = 0;
    for outcome in outcomes {
        match outcome {
            Outcome::Acknowledged => {}
            _ if outcome.sqlstate() == Some("40P01") => victims += 1,
            _ => bail!("a transaction failed in a chain of waits: {outcome:?}"),
        }
    }
    Ok(victims)
}

async fn measure_memory(cluster: &Cluster, rows: u64) -> Result<()> {
    let client = Client::connect(&cluster.write_endpoint(), None, "all").await?;
    for node in cluster.nodes() {
        node.reset_memory_peak();
    }
    let insert = format!(
        "begin; insert into large select n, repeat(md5(n::text), 3) from generate_series(1, {rows}) n"
    );
    client.session().batch_execute(&insert).await?;
    let start = Instant::now();
    client.session().batch_execute("commit").await.context("commit the large transaction")?;
    let seconds = start.elapsed().as_secs_f64();
    cluster.all_show("select count(*) from large", &[&rows.to_string()]).await;
    println!("\nA transaction of {rows} rows in scope all: COMMIT took {seconds:.1} s\n");
    println!("| Node | Peak agent memory, MiB |\n|---|---|");
    for node in cluster.nodes() {
        println!("| {} | {} |", node.number(), node.agent_memory().peak_bytes >> 20);
    }
    Ok(())
}
