//! The other nodes repeat ANALYZE, VACUUM FULL, CLUSTER and REINDEX that were sent through the write endpoint.

use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::failover::make_primary;
use crate::{NOTICED, binary};

async fn file_of(node: &Node, relation: &str) -> String {
    node.value(&format!("select pg_relation_filenode('{relation}')")).await
}

async fn is_rewritten(node: &Node, relation: &str, file: &str) {
    let sql = format!("select pg_relation_filenode('{relation}') <> {file}");
    eventually(&format!("{relation} is rewritten"), NOTICED, async || {
        node.shows(&sql, &["t"]).await
    })
    .await;
}

async fn start() -> Cluster {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("router.write_wait_ms", 60_000);
    }
    cluster.start().await;
    make_primary(&cluster, 1).await;
    cluster
        .node(1)
        .sql(
            "create schema s;
             create function s.checked(int) returns int language plpgsql immutable as $$ begin
                 if current_setting('application_name') ~ 'maintenance' and session_user = 'synapsedb_agent' then
                     raise 'run as the agent';
                 end if;
                 return $1;
             end $$;
             create table s.t (id int primary key) with (autovacuum_enabled = off);
             create index expression on s.t (s.checked(id));
             create table s.untouched (id int primary key);
             insert into s.t select generate_series(1, 100)",
        )
        .await;
    cluster.all_show("select count(*) from s.t", &["100"]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_repeat_maintenance_commands() {
    let cluster = start().await;
    let (second, third) = (cluster.node(2), cluster.node(3));
    let untouched = file_of(second, "s.untouched").await;
    let client = cluster.write_endpoint().session().await;
    for sql in [
        "begin",
        "cluster s.untouched using untouched_pkey",
        "rollback",
        "set search_path = s; create temp table untouched (id int)",
        "vacuum full untouched",
        "discard all",
        "begin",
        "set local search_path = s",
        "insert into t select generate_series(101, 200)",
        "analyze t",
        "commit",
    ] {
        client.rows(sql).await.unwrap();
    }
    cluster.all_show("select reltuples from pg_class where oid = 's.t'::regclass", &["200"]).await;

    for (sql, relation) in [
        ("set search_path = s; cluster t using t_pkey; reset search_path", "s.t"),
        ("reindex index concurrently s.expression", "s.expression"),
    ] {
        let files = [file_of(second, relation).await, file_of(third, relation).await];
        client.rows(sql).await.unwrap();
        is_rewritten(second, relation, &files[0]).await;
        is_rewritten(third, relation, &files[1]).await;
    }

    // A reader delays its node without failing the command, and a node that is down follows when it returns.
    let files = [file_of(second, "s.t").await, file_of(third, "s.t").await];
    let reader = second.session().await;
    reader.rows("begin; select count(*) from s.t").await.unwrap();
    third.stop();
    let mut client = None;
    eventually("the write endpoint accepts a session", NOTICED, async || {
        client = Some(
            cluster.write_endpoint().try_session().await.map_err(|error| format!("{error:#}"))?,
        );
        Ok(())
    })
    .await;
    client.unwrap().execute("vacuum full s.t", &[]).await.unwrap();
    let waiting = "select count(*) from pg_locks where relation = 's.t'::regclass and not granted";
    eventually("node 2 waits for the reader", NOTICED, async || {
        second.shows(waiting, &["1"]).await
    })
    .await;
    reader.rows("commit").await.unwrap();
    is_rewritten(second, "s.t", &files[0]).await;
    eventually("the command is deferred", NOTICED, async || {
        let jobs = second.http(HttpPort::Raft, "/jobs").await.to_string();
        if jobs.contains("deferred_maintenance") { Ok(()) } else { Err(jobs) }
    })
    .await;
    third.start();
    cluster.wait_ready().await;
    is_rewritten(third, "s.t", &files[1]).await;
    assert_eq!(file_of(second, "s.untouched").await, untouched);
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_locks_cause_no_failover() {
    let cluster = crate::cluster(3).await;
    let mut endpoint = crate::privileges::admin(cluster.node(1));
    endpoint.port = cluster.write_endpoint().port;
    endpoint.sql("create table t (n int); grant all on t to public").await;
    let epoch = async || {
        cluster.node(1).http(HttpPort::Raft, "/raft/status").await["state"]["epoch"]
            .as_u64()
            .unwrap()
    };
    let before = epoch().await;
    for catalog in ["pg_class", "pg_authid"] {
        endpoint
            .sql(&format!(
                "begin; insert into t values (1); lock {catalog}; select pg_sleep(11); commit"
            ))
            .await;
    }
    tokio::time::timeout(NOTICED, endpoint.sql("vacuum full")).await.unwrap();
    endpoint.sql("insert into t values (1)").await;
    assert_eq!(epoch().await, before);
    cluster.assert_equal_rows().await;
}
