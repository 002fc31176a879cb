//! Schedulers inside the database.

use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Node, eventually};

use crate::{NOTICED, failover, skip};

#[tokio::test(flavor = "multi_thread")]
async fn pg_cron_runs_each_job_once_and_follows_the_primary() {
    if !programs(None).unwrap().join("../lib/pg_cron.so").exists() {
        return skip("pg_cron is not installed");
    }
    let cluster = failover::cluster(|node| {
        let mut settings = toml::Table::new();
        for (name, value) in [
            ("shared_preload_libraries", "pg_cron"),
            ("cron.database_name", "synapsedb"),
            ("cron.use_background_workers", "on"),
        ] {
            settings.insert(name.to_owned(), value.into());
        }
        node.configure("postgres.settings", settings);
    })
    .await;
    failover::pause(&cluster).await;
    failover::make_primary(&cluster, 1).await;
    let [one, two, three] = [1, 2, 3].map(|number| cluster.node(number));
    two.agent_server().sql("create extension pg_cron; grant usage on schema cron to public").await;
    two.sql("create table run (minute timestamptz, node int, primary key (minute, node))").await;
    let job = "insert into run select date_trunc('minute', now()), node from synapsedb.node";
    two.sql(&format!("select cron.schedule('* * * * *', $${job}$$)")).await;
    await_runs(three, "1").await;
    for (node, expected) in [(one, "t"), (two, "f"), (three, "f")] {
        assert_eq!(node.value("select synapsedb.is_primary()").await, expected);
    }

    // The server of node 1 keeps running with its scheduler.
    one.kill_agent();
    eventually("node 2 is the primary", NOTICED, async || {
        let error = crate::repl::run(&cluster, &["switchover"], &["--to", "2", "--force"]).2;
        if failover::primary(two).await == 2 { Ok(()) } else { Err(error) }
    })
    .await;
    await_runs(three, "2").await;
    assert_eq!(one.value("select synapsedb.is_primary()").await, "f");
    one.start();
    cluster.assert_equal_rows().await;
    let summary = "select count(*) = count(distinct minute), max(node) from run";
    cluster.all_show(summary, &["t|2"]).await;
    cluster.all_show("select distinct status from cron.job_run_details", &["succeeded"]).await;
}

async fn await_runs(observer: &Node, node: &str) {
    let sql = format!("select distinct node from run where node = {node}");
    eventually("the job has run", NOTICED * 2, async || observer.shows(&sql, &[node]).await).await;
}
