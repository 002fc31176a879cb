//! Node 2 applies the conflicting transactions of two origins concurrently.

use synapsedb_dev::{Cluster, eventually};

use super::fixture::{catch_up, run, start, warm_up};
use crate::NOTICED;

const SCHEMA: &str = "
    create table latch (id int primary key, n int);
    insert into latch values (1, 0);
    create table lease (id serial primary key, name text unique)";
const PASS_LATCH: &str = "update latch set n = n + 1";
const IS_HELD: &str =
    "select wait_event_type from pg_stat_activity where application_name = 'synapsedb apply 1'";
const SLOW: &str = "synapsedb_replication_slow_transactions_total";

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_in_flight_loses_to_a_later_delete_or_claim() {
    let cluster = start(|_| {}).await;
    run(&cluster, SCHEMA).await;
    race(&cluster, "(-1, 'a')", "(-1, 'b'); delete from lease where id = -1").await;
    race(&cluster, "(-2, 'c')", "(0, 'c'); update lease set name = 'd' where id = 0").await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_in_flight_loses_to_a_later_row_that_is_truncated() {
    let cluster = start(|_| {}).await;
    run(&cluster, SCHEMA).await;
    run(&cluster, "alter table lease drop constraint lease_name_key").await;
    race(&cluster, "(-1, 'a')", "(-1, 'b'); commit; begin; truncate lease").await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_in_flight_beyond_the_limit_on_arrivals_loses_to_a_later_delete() {
    let cluster = start(|cluster| cluster.node(2).configure("replication.arrivals_max", 1)).await;
    run(&cluster, SCHEMA).await;
    race(&cluster, "(0, null), (-1, 'a')", "(-1, 'b'); delete from lease where id = -1").await;
    cluster.assert_equal_rows().await;
}

/// One transaction fills a staging table and truncates it. The older rows arrive afterwards on node 3.
#[tokio::test(flavor = "multi_thread")]
async fn an_insert_loses_to_a_later_row_that_its_own_transaction_truncates() {
    let cluster = start(|_| {}).await;
    let schema = "create table staging (id int primary key, node int);
        create table merged (like staging including all);
        select synapsedb.set_policy('merged', 'merge_columns')";
    run(&cluster, schema).await;
    for table in ["staging", "merged"] {
        for node in cluster.nodes() {
            node.pause_idle_agent().await;
        }
        cluster.node(1).sql(&format!("insert into {table} select generate_series(1, 4), 1")).await;
        let batches =
            [1, 2, 3].map(|id| format!("truncate {table}; insert into {table} values ({id}, 3)"));
        cluster.node(3).sql(&batches.join("; ")).await;
        cluster.nodes().iter().for_each(|node| node.resume());
        let survivors = format!("select node from {table} where id > 2 order by id");
        cluster.all_show(&survivors, &["3", "1"]).await;
        for node in cluster.nodes() {
            let rows = node.rows(&format!("table {table} order by id")).await;
            assert_eq!(rows, ["3|3", "4|1"], "{table} on node {}", node.number());
        }
    }
}

/// Node 2 has checked the insert of node 1 for conflicts, but has not run it yet, when node 3's later writes arrive.
async fn race(cluster: &Cluster, loser: &str, winner: &str) {
    let (replica, rival) = (cluster.node(2), cluster.node(3));
    warm_up(cluster, &format!("{PASS_LATCH}; insert into lease default values")).await;
    let holder = replica.session().await;
    holder.rows("begin; select from latch for update").await.unwrap();
    rival.pause_idle_agent().await;
    cluster.node(1).sql(&format!("{PASS_LATCH}; insert into lease values {loser}")).await;
    eventually("the insert is in flight", NOTICED, async || {
        replica.agent_server().shows(IS_HELD, &["Lock"]).await
    })
    .await;
    let slow = replica.metric(SLOW, "").await;
    rival.sql(&format!("begin; insert into lease values {winner}; call deposit(3); commit")).await;
    let prefix = rival.value("table prefix").await;
    rival.resume();
    eventually("node 2 has started the later transaction", NOTICED, async || {
        if replica.metric(SLOW, "").await > slow {
            return Ok(());
        }
        replica.shows("table prefix", &[prefix.as_str()]).await
    })
    .await;
    holder.rows("select pg_sleep(0.3); rollback").await.unwrap();
    catch_up(cluster).await;
    cluster.all_show("table prefix", &[prefix.as_str()]).await;
    assert_eq!(replica.value("select count(*) from lease where id < 0").await, "0", "{winner}");
}
