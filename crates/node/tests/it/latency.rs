//! Raft, leases and failover with default settings on distant, slow and isolated hosts.

use std::time::Duration;

use synapsedb_dev::eventually;
use synapsedb_dev::machines::HostCluster;

use crate::NOTICED;

const DISTANT: Duration = Duration::from_millis(300);
/// Several election timeouts.
const ISOLATION: Duration = Duration::from_secs(6);

/// Repeats an idempotent statement at a host's write endpoint until it succeeds.
pub(crate) async fn write(hosts: &HostCluster, host: u8, sql: &str) {
    let endpoint = hosts.write_endpoint(host);
    eventually(sql, NOTICED, async || endpoint.shows(sql, &[]).await).await;
}

/// Waits until the servers of `on` have `count` rows in table `t`.
pub(crate) async fn expect_rows(hosts: &HostCluster, on: &[u8], count: &str) {
    for &host in on {
        let server = hosts.server(host);
        eventually("all rows have arrived", NOTICED, async || {
            server.shows("select count(*) from t", &[count]).await
        })
        .await;
    }
}

/// Waits until a host reports a leader or none, and returns its Raft status.
async fn raft_status(hosts: &HostCluster, host: u8, has_leader: bool) -> serde_json::Value {
    let mut status = serde_json::Value::Null;
    eventually("the leader is as expected", NOTICED, async || {
        status = hosts.try_http(host, "/raft/status").await?;
        if status["leader"].is_u64() == has_leader { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    status
}

/// A read lease expires before it reaches a distant router, so every read must catch up with the other owners.
async fn use_shards(hosts: &HostCluster) {
    write(hosts, 1, "create table if not exists s (k int primary key)").await;
    hosts.write_endpoint(1).sql("select synapsedb.distribute('s', 'k')").await;
    eventually("the shards have moved", 2 * NOTICED, async || {
        hosts.try_run(1, &["shards", "rebalance"]).await.map(drop)
    })
    .await;
    let reader = hosts.write_endpoint(2).session().await;
    for key in 1..=4 {
        write(hosts, 1, &format!("insert into s values ({key}) on conflict do nothing")).await;
        let sql = format!("select k from s where k = {key}");
        assert_eq!(reader.rows(&sql).await.unwrap(), [key.to_string()]);
    }
    assert_eq!(reader.rows("select count(*) from s").await.unwrap(), ["4"]);
    let origins = "select distinct (pg_xact_commit_timestamp_origin(xmin)).roident from s";
    assert!(reader.rows(origins).await.unwrap().len() > 1, "one node has written all rows");
}

async fn fail_over(hosts: &HostCluster) {
    let primary = hosts.primary(1).await;
    let others: Vec<u8> = (1..=3).filter(|host| *host != primary).collect();
    write(hosts, others[0], "create table if not exists t (id int primary key)").await;
    write(hosts, others[1], "insert into t values (0) on conflict do nothing").await;
    hosts.power_off(&[primary]);
    for &host in &others {
        write(hosts, host, &format!("insert into t values ({host}) on conflict do nothing")).await;
    }
    expect_rows(hosts, &others, "3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_keeps_its_raft_term_and_failover_works_with_latency_and_slow_syncs() {
    let Some(hosts) = crate::hosts(3) else { return };
    hosts.create(3).await;
    let (isolated, other) =
        if raft_status(&hosts, 1, true).await["leader"] == 3 { (2, 3) } else { (3, 2) };
    hosts.partition(&[isolated], &[1, other]);
    let before = raft_status(&hosts, isolated, false).await;
    tokio::time::sleep(ISOLATION).await;
    assert_eq!(raft_status(&hosts, isolated, false).await["term"], before["term"]);
    write(&hosts, 1, "create table if not exists t (id int primary key)").await;
    let elections = || hosts.log(isolated).matches("starting a Raft election").count();
    let started = elections();
    hosts.heal();
    raft_status(&hosts, isolated, true).await;
    assert_eq!(elections(), started);
    hosts.wait_healthy(1).await;

    hosts.set_round_trip(DISTANT);
    for host in 1..=3 {
        hosts.set_sync_latency(host, Duration::from_millis(200));
    }
    write(&hosts, 2, "alter table t add column if not exists note text").await;
    fail_over(&hosts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn distant_hosts_join_run_ddl_move_shards_and_fail_over() {
    let Some(hosts) = crate::hosts(3) else { return };
    hosts.set_round_trip(DISTANT);
    hosts.create(3).await;
    assert_eq!(hosts.http(3, "/raft/status").await["voters"], serde_json::json!([1, 2, 3]));
    use_shards(&hosts).await;
    fail_over(&hosts).await;
}
