//! Publications and logical replication slots of users, at the write endpoint.

use synapsedb_dev::client::{Server, words};
use synapsedb_dev::postgres::{Postgres, programs};
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::privileges::admin;
use crate::{NOTICED, failover};

const TABLE: &str = "create table outbox (id int primary key, note text)";
const LATER_TABLE: &str =
    "create schema \"La ter\"; create table \"La ter\".t (id int primary key)";

/// The write endpoint of node 3's agent, as a superuser.
fn endpoint(cluster: &Cluster) -> Server {
    Server { port: failover::router(cluster, 3).port, ..admin(cluster.node(3)) }
}

async fn await_rows(server: &Server, sql: &str, expected: &str) {
    eventually(sql, NOTICED, async || server.shows(sql, &[expected]).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_continue_without_a_gap_when_the_primary_changes() {
    let cluster = failover::cluster(failover::tolerate_silence).await;
    let write = endpoint(&cluster);
    write.sql("drop table counted").await;
    write.sql(TABLE).await;
    write.sql("insert into outbox values (1); create publication first for all tables").await;
    write.sql("alter publication first rename to everything").await;
    assert_eq!(write.sqlstate("alter publication everything set table outbox").await, "55000");
    let settings = "wal_retrieve_retry_interval = 200ms";
    let plain = Postgres::start("subscriber", &programs(None).unwrap(), settings, "secret").await;
    let plain = plain.unwrap();
    let subscriber = plain.server();
    subscriber.sql(TABLE).await;
    let url = write.url();
    subscriber
        .sql(&format!("create subscription s connection '{url}' publication everything"))
        .await;
    write.sql("select pg_create_logical_replication_slot('polled', 'test_decoding')").await;
    write.sql("insert into outbox values (2)").await;

    failover::make_primary(&cluster, 2).await;
    polls_rows_and_messages(&write).await;
    write.sql(LATER_TABLE).await;
    write.sql("insert into \"La ter\".t values (7)").await;
    let tables =
        "select tablename from pg_publication_tables where pubname = 'everything' order by 1";
    cluster.all_show(tables, &["outbox", "t"]).await;
    subscriber.sql(LATER_TABLE).await;
    subscriber.sql("alter subscription s refresh publication").await;
    await_rows(subscriber, "table \"La ter\".t", "7").await;

    // A consumer must not conclude that its slot is gone, and create another.
    cluster.node(1).stop();
    write.sql("insert into outbox select generate_series(5, 20000), repeat('x', 200)").await;
    let error = write.session().await.rows("select from pg_replication_slots").await.unwrap_err();
    assert!(words(&error).contains("node 1"), "{}", words(&error));
    cluster.node(1).start();
    await_rows(subscriber, "select count(*), max(id) from outbox", "20000|20000").await;
    assert!(!plain.log().contains("duplicate key"), "{}", plain.log());

    subscriber.sql("drop subscription s").await;
    write.sql("select pg_drop_replication_slot('polled')").await;
    eventually("node 1 is no longer the slot node", NOTICED, async || {
        let status = cluster.node(3).http(HttpPort::Raft, "/raft/status").await;
        status["state"]["slot_node"].is_null().then_some(()).ok_or(status.to_string())
    })
    .await;
}

/// Polls a slot that is not on the primary.
async fn polls_rows_and_messages(write: &Server) {
    let session = write.session().await;
    for (id, scope) in [(3, "local"), (4, "all")] {
        session
            .rows(&format!("begin; set local synapsedb.commit_scope = '{scope}'"))
            .await
            .unwrap();
        let message = format!("select pg_logical_emit_message(true, 'shop', 'event {id}')");
        session.rows(&format!("insert into outbox values ({id}); {message}")).await.unwrap();
        session.rows("commit").await.unwrap();
    }
    write.sql("select pg_logical_emit_message(true, 'shop', 'event 5')").await;
    let changes = "select substring(data from 'id.integer.:\\d+|event \\d')
        from pg_logical_slot_peek_changes($1, null, null) where data ~ 'public.outbox:|prefix: shop'";
    let expected =
        ["id[integer]:2", "id[integer]:3", "event 3", "id[integer]:4", "event 4", "event 5"];
    eventually("the slot has every change once", NOTICED, async || {
        write.shows(&changes.replace("$1", "'polled'"), &expected).await
    })
    .await;
    session.rows("begin").await.unwrap();
    assert_eq!(session.query(changes, &[&"polled"]).await.unwrap().len(), expected.len());
    session.rows("commit").await.unwrap();
    assert_eq!(session.rows("select node from synapsedb.node").await.unwrap(), ["2"]);
    let local = "select pg_logical_slot_get_changes('polled', null, null, 'only-local', 'on')";
    assert_eq!(write.sqlstate(local).await, "0A000");
}
