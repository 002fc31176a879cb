//! Measures the CPU time of an idle cluster and of a browser on each page of the web console.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use tokio::time::sleep;

use super::cpu;
use crate::binary::Binary;
use crate::node::HttpPort;

const PAGES: [&str; 7] =
    ["overview", "replication", "shards", "transactions", "jobs", "backups", "history"];
/// A page that sends no requests. The bar for the others is 2% more.
const BASELINE: &str = "/health";
const WARM_UP: Duration = Duration::from_secs(6);

/// Fills a node's conflict log to its default limit.
pub const CONFLICTS: &str = "insert into synapsedb.conflict (at, schema_name, table_name, type, resolution, key)
    select now() - interval '1 h', 'public', 'earlier', 'update_update', 'remote', jsonb_build_object('id', n)
    from generate_series(1, 100000) n";

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The number of nodes.
    #[arg(long, default_value_t = 3)]
    pub nodes: u16,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
}

/// Measures and prints.
///
/// # Errors
/// Chromium is not installed.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let (cluster, duration) =
        (binary.cluster(options.nodes).await, Duration::from_secs(options.seconds));
    for node in cluster.nodes() {
        node.agent_server().sql(CONFLICTS).await;
        node.agent_server().sql("vacuum analyze").await;
    }
    let agents: Vec<_> = cluster.nodes().iter().filter_map(|node| node.agent_pid()).collect();
    let percent = async |parents: &[u32]| {
        let spent = || parents.iter().map(|pid| cpu::family_spent_s(*pid)).sum::<Result<f64>>();
        sleep(WARM_UP).await;
        let before = spent()?;
        sleep(duration).await;
        anyhow::Ok(100.0 * (spent()? - before) / duration.as_secs_f64())
    };
    // A new cluster is busy for some time.
    sleep(6 * WARM_UP).await;
    let pages = PAGES.map(|page| format!("/#{page}"));
    for page in [BASELINE].into_iter().chain(pages.iter().map(String::as_str)).chain([BASELINE]) {
        let profile = tempfile::tempdir()?;
        let mut browser = Command::new("chromium")
            .args([
                "--headless",
                "--no-sandbox",
                "--remote-debugging-port=0",
                "--disable-background-networking",
            ])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg(cluster.node(1).url(HttpPort::Raft, page))
            .stderr(Stdio::null())
            .spawn()
            .context("could not start chromium")?;
        let pids = [browser.id()];
        let (open, own) = tokio::join!(percent(&agents), percent(&pids));
        crate::process::send(browser.id(), Signal::TERM);
        browser.wait()?;
        println!("{page}: cluster {:.1}% of a core, browser {:.1}%", open?, own?);
    }
    Ok(())
}
