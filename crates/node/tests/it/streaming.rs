//! Transactions that the server streams before their commit replicate like all others.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::conflicts::concurrently;
use crate::{NOTICED, binary};

const STREAMED: &str = "synapsedb_replication_streamed_transactions_total";

/// A cluster that streams every transaction of a few hundred rows.
async fn streaming_cluster() -> Cluster {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("replication.streaming_threshold_bytes", 64 << 10);
    }
    cluster.start().await;
    cluster.node(1).sql("create table t (id int primary key, v text)").await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    cluster
}

fn insert(table: &str, from: u32, value: &str) -> String {
    format!("insert into {table} select i, '{value}' from generate_series({from}, {from} + 2999) i")
}

#[tokio::test(flavor = "multi_thread")]
async fn only_committed_parts_of_streamed_transactions_arrive() {
    let cluster = streaming_cluster().await;
    // The agent of node 2 is killed below.
    crate::failover::make_primary(&cluster, 1).await;
    let endpoint = cluster.write_endpoint();
    let (kept, aborted) = (endpoint.session().await, endpoint.session().await);
    let by_value = "select v, count(*) from t group by v order by v";
    for (session, sql) in [
        (&kept, format!("begin; {}; savepoint outer_part", insert("t", 1, "first"))),
        (&aborted, format!("begin; {}", insert("t", 10_000, "aborted"))),
        (
            &kept,
            format!("savepoint inner_part; {}; release inner_part", insert("t", 20_000, "inner")),
        ),
        (&kept, insert("t", 30_000, "outer")),
    ] {
        session.rows(&sql).await.unwrap();
    }
    // Decoding and transfer of an open transaction do not hold up a commit that waits for a quorum.
    endpoint.sql("insert into t values (0, 'small')").await;
    cluster.all_show(by_value, &["small|1"]).await;
    kept.rows(&format!("rollback to outer_part; {}", insert("t", 20_000, "last"))).await.unwrap();
    aborted.rows("rollback").await.unwrap();
    kept.rows("commit").await.unwrap();
    cluster.all_show(by_value, &["first|3000", "last|3000", "small|1"]).await;

    // After a restart, the server streams an open transaction again from its start.
    let direct = cluster.node(2).session().await;
    direct.rows(&format!("begin; {}", insert("t", 40_000, "restarted"))).await.unwrap();
    cluster.node(2).sql("delete from t where v = 'small'").await;
    cluster.all_show("select count(*) from t", &["6000"]).await;
    cluster.node(2).kill_agent();
    cluster.node(2).start();
    direct.rows(&format!("{}; commit", insert("t", 50_000, "restarted"))).await.unwrap();
    cluster.all_show(by_value, &["first|3000", "last|3000", "restarted|6000"]).await;
    cluster.assert_equal_rows().await;
    for node in cluster.nodes() {
        eventually("the node has streamed", NOTICED, async || {
            (node.metric(STREAMED, "").await > 0.0).then_some(()).ok_or_else(|| "no".to_owned())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_applied_transaction_is_not_published_again_and_counts_as_seen() {
    let cluster = streaming_cluster().await;
    // The stream names no origin for a transaction whose first change is not a row.
    let with_ddl =
        format!("create table u (id int primary key, v text); {}", insert("u", 1, "one"));
    for (table, sql) in [("t", insert("t", 1, "one")), ("u", with_ddl)] {
        cluster.node(1).sql(&sql).await;
        cluster.all_show(&format!("select count(*) from {table}"), &["3000"]).await;
        cluster.node(2).sql(&format!("update {table} set v = 'two' where id <= 2000")).await;
        cluster.all_show(&format!("select count(*) from {table} where v = 'two'"), &["2000"]).await;
    }
    cluster.assert_equal_rows().await;
    let problems =
        "select (select count(*) from synapsedb.conflict), count(*) from synapsedb.quarantine";
    cluster.all_show(problems, &["0|0"]).await;
    assert!(cluster.node(2).metric(STREAMED, "").await >= 4.0);

    // A delete that was streamed wins over an earlier update that it had not seen.
    concurrently(&cluster, &[(3, "update t set v = 'three' where id = 7"), (1, "delete from t")])
        .await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    cluster.assert_equal_rows().await;
}

/// A change that is retried commits under its origin, but not at the next position of that origin.
#[tokio::test(flavor = "multi_thread")]
async fn a_streamed_transaction_of_unknown_origin_is_decoded_again() {
    let cluster = streaming_cluster().await;
    let peer = cluster.node(2);
    only_here(peer, "alter table t add constraint short check (length(v) < 10)").await;
    let large =
        "insert into t select 1, string_agg(md5(i::text), '') from generate_series(1, 20000) i";
    cluster.node(1).sql(large).await;
    let quarantined =
        async || peer.shows("select count(*) from synapsedb.quarantine", &["1"]).await;
    eventually("node 2 quarantines the row", NOTICED, quarantined).await;
    only_here(peer, "alter table t drop constraint short").await;
    let id = peer.value("select id from synapsedb.quarantine").await;
    cluster.command(&["repl", "retry", &format!("2/{id}")]);
    peer.sql("insert into t values (2, 'later')").await;
    cluster.all_show("select id, length(v) from t order by id", &["1|640000", "2|5"]).await;
    assert!(peer.log().contains("decoding it again without streaming"), "{}", peer.log_tail());
    cluster
        .all_show("select count(*) from synapsedb.conflict where table_name = 't'", &["0"])
        .await;
}
