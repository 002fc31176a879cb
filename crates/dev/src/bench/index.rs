//! Measures the replication lag of rows while `CREATE INDEX CONCURRENTLY` runs on a large table, first on its origin
//! and then on the other node.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use crate::binary::Binary;
use crate::client::Session;
use crate::eventually::try_eventually;

/// How long the rows and the index may take to arrive.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The rows that one transaction loads.
const LOAD_ROWS: u64 = 250_000;
/// The pause between two measurements.
const PAUSE: Duration = Duration::from_millis(20);
/// The lag that no row may reach.
const LAG_MAX: Duration = Duration::from_secs(1);

const IS_BUILT: &str =
    "select count(*) from pg_index where indexrelid = to_regclass('large_name') and indisvalid";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The rows of the indexed table.
    #[arg(long, default_value_t = 5_000_000)]
    pub rows: u64,
}

/// Measures and prints.
///
/// # Errors
/// The cluster cannot be started, the index does not arrive, or a row lags by a second or more.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let cluster = binary.cluster(2).await;
    let (origin, peer) = (cluster.node(1), cluster.node(2));
    let (writer, reader) =
        (origin.server().try_session().await?, peer.server().try_session().await?);
    writer.rows("create table large (id bigint primary key, name text)").await?;
    writer.rows("create table other (id bigint primary key, name text)").await?;
    for first in (1..=options.rows).step_by(LOAD_ROWS as usize) {
        let last = options.rows.min(first + LOAD_ROWS - 1);
        writer
            .rows(&format!(
                "insert into large select i, md5(i::text) from generate_series({first}, {last}) i"
            ))
            .await?;
    }
    let loaded = format!("select count(*) from large where id = {}", options.rows);
    try_eventually(TIMEOUT, async || peer.shows(&loaded, &["1"]).await)
        .await
        .map_err(|reason| anyhow!("the rows did not arrive: {reason}"))?;

    let (builder, started) = (origin.server().try_session().await?, Instant::now());
    let build = async {
        builder.rows("create index concurrently large_name on large (name)").await?;
        Ok(started.elapsed())
    };
    let (on_origin, lags) = tokio::try_join!(build, measure(&writer, &reader))?;
    let (on_origin, on_peer) = (on_origin.as_secs_f64(), started.elapsed().as_secs_f64());
    println!("{} rows: the index is valid on its origin after {on_origin:.1} s", options.rows);
    println!("and on the other node after {on_peer:.1} s\n");
    println!("| lag of rows in | samples | median | maximum |");
    println!("|---|---|---|---|");
    let mut worst = Duration::ZERO;
    for (table, mut lags) in ["another table", "the indexed table"].into_iter().zip(lags) {
        lags.sort_unstable();
        let (median, maximum) = (lags[lags.len() / 2], lags[lags.len() - 1]);
        println!(
            "| {table} | {} | {} ms | {} ms |",
            lags.len(),
            median.as_millis(),
            maximum.as_millis()
        );
        worst = worst.max(maximum);
    }
    ensure!(worst < LAG_MAX, "a row lagged by {worst:?}");
    Ok(())
}

/// The lags of rows in the other table and in the indexed table, until the reader's node has the index.
async fn measure(writer: &Session, reader: &Session) -> Result<[Vec<Duration>; 2]> {
    let (mut lags, started) = ([Vec::new(), Vec::new()], Instant::now());
    let mut id = 0_i64;
    loop {
        id -= 1;
        for (table, lags) in ["other", "large"].into_iter().zip(&mut lags) {
            writer.rows(&format!("insert into {table} values ({id}, 'probe')")).await?;
            let committed = Instant::now();
            while reader.rows(&format!("select 1 from {table} where id = {id}")).await?.is_empty() {
                ensure!(started.elapsed() < TIMEOUT, "a row did not arrive");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            lags.push(committed.elapsed());
        }
        if reader.rows(IS_BUILT).await? == ["1"] {
            return Ok(lags);
        }
        ensure!(started.elapsed() < TIMEOUT, "the index did not arrive");
        tokio::time::sleep(PAUSE).await;
    }
}
