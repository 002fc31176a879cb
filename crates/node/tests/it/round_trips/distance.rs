//! The calls between agents that reads, DDL and two-phase commits make when members are distant.

use std::time::Duration;

use synapsedb_dev::client::Session;
use synapsedb_dev::eventually;
use synapsedb_dev::machines::HostCluster;

use super::{INSERT, pass_token};
use crate::NOTICED;

const DISTANT: Duration = Duration::from_millis(100);
const REPETITIONS: u32 = 5;

#[tokio::test(flavor = "multi_thread")]
async fn reads_ddl_and_two_phase_commits_make_only_the_necessary_calls() {
    let Some(hosts) = crate::hosts(3) else { return };
    hosts.create(3).await;
    assert_eq!(hosts.primary(1).await, 1);
    for near in [1, 2] {
        hosts.set_link_round_trip(near, 3, DISTANT);
    }
    let writer = hosts.write_endpoint(1).session().await;
    writer.rows("create table event (id bigserial primary key, note text)").await.unwrap();
    a_read_queries_only_the_writer(&hosts, &writer).await;
    a_drain_calls_each_peer_once(&hosts, &writer).await;
    a_series_of_ddl_obtains_promises_from_the_distant_router(&hosts, &writer).await;
    hosts.set_round_trip(DISTANT);
    a_two_phase_commit_takes_one_entry_that_waits_for_no_heartbeat(&hosts, &writer).await;
}

fn calls(service: &str) -> String {
    format!("synapsedb_peers_calls_total{{service=\"{service}\"")
}

/// Repeats `work` until it increases a host's metric by exactly `each` per run. Background tasks can add to the count.
async fn expect_increase(
    hosts: &HostCluster,
    host: u8,
    series: &str,
    each: u32,
    work: impl AsyncFn(),
) {
    eventually(series, NOTICED, async || {
        let before = hosts.metric(host, series).await;
        for _ in 0..REPETITIONS {
            work().await;
        }
        let increase = (hosts.metric(host, series).await - before) as u32;
        (increase == each * REPETITIONS)
            .then_some(())
            .ok_or_else(|| format!("increased by {increase}"))
    })
    .await;
}

async fn a_read_queries_only_the_writer(hosts: &HostCluster, writer: &Session) {
    let reader = hosts.read_endpoint(2).session().await;
    reader.rows("set synapsedb.route = 'node 2'").await.unwrap();
    for (level, members) in [("session", 1), ("global", 2)] {
        reader.rows(&format!("set synapsedb.consistency = '{level}'")).await.unwrap();
        expect_increase(hosts, 2, &calls("replication.position"), members, async || {
            let id = writer.rows(&format!("{INSERT} returning id")).await.unwrap();
            pass_token(writer, &reader).await;
            assert_eq!(reader.rows("select max(id) from event").await.unwrap(), id);
        })
        .await;
    }
}

async fn a_drain_calls_each_peer_once(hosts: &HostCluster, writer: &Session) {
    expect_increase(hosts, 1, &calls("ddl_lock.raise_barrier"), 2, async || {
        writer.rows("create table dropped (id int primary key)").await.unwrap();
        writer.rows("drop table dropped").await.unwrap();
    })
    .await;
}

async fn a_series_of_ddl_obtains_promises_from_the_distant_router(
    hosts: &HostCluster,
    writer: &Session,
) {
    let (series, mut columns) = (calls("router.schema_series"), 0);
    let distant = hosts.write_endpoint(3).session().await;
    let mut statements = Vec::new();
    writer.rows("create table widened ()").await.unwrap();
    let before = hosts.metric(1, &series).await;
    eventually("the distant router has promised", NOTICED, async || {
        for _ in 0..REPETITIONS {
            columns += 1;
            writer.rows(&format!("alter table widened add c{columns} int")).await.unwrap();
        }
        // The router must not share the statements that were prepared for the earlier definitions.
        let statement = distant.prepare("select * from widened").await.unwrap();
        assert_eq!(statement.columns().len(), columns);
        statements.push(statement);
        let promises = (hosts.metric(1, &series).await - before) as u32;
        (promises > 2 * REPETITIONS).then_some(()).ok_or_else(|| format!("{promises} promises"))
    })
    .await;
}

async fn a_two_phase_commit_takes_one_entry_that_waits_for_no_heartbeat(
    hosts: &HostCluster,
    writer: &Session,
) {
    const SUPERSEDED: &str = "synapsedb_raft_superseded_heartbeats_total";
    let leader = hosts.http(1, "/raft/status").await["leader"].as_u64().unwrap() as u8;
    let before = hosts.metric(leader, SUPERSEDED).await;
    writer.rows("set synapsedb.commit_scope = 'all'").await.unwrap();
    let commit = async || drop(writer.rows(INSERT).await.unwrap());
    expect_increase(hosts, leader, "synapsedb_raft_syncs_total", 1, &commit).await;
    expect_increase(hosts, 1, "synapsedb_transactions_vote_requests_total", 2, &commit).await;
    // At this distance, a heartbeat is nearly always in flight.
    assert!(hosts.metric(leader, SUPERSEDED).await - before >= f64::from(REPETITIONS));
}
