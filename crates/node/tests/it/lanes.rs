//! State left by apply workers of earlier releases: progress in their own replication origins, and settings.

use synapsedb_dev::{Node, eventually};

use crate::{NOTICED, agent, binary};

/// How far the stream of node 1 has been applied, according to its own replication origin.
async fn progress(node: &Node) -> String {
    let own = "select remote_lsn from pg_replication_origin_status where external_id ~ '^synapsedb_1_[0-9]+$'";
    agent(node).value(own).await
}

/// Kills the agent, and records node 1's progress as if a worker had applied the transactions after position `lane`.
async fn leave_to_a_worker(node: &Node, lane: &str) {
    node.kill_agent();
    let through = progress(node).await;
    let worker = "select pg_replication_origin_create(roname || '_w1') from pg_replication_origin o
                  where roname ~ '^synapsedb_1_[0-9]+$'
                      and not exists (select from pg_replication_origin w where w.roname = o.roname || '_w1')";
    agent(node).sql(worker).await;
    let advance = format!(
        "select pg_replication_origin_advance(roname,
             case when roname ~ '_w1$' then '{through}' else '{lane}' end::pg_lsn)
         from pg_replication_origin where roname ~ '^synapsedb_1_'"
    );
    eventually("the lane's session has ended", NOTICED, async || {
        let set = agent(node).try_rows(&advance).await;
        set.map(|_| ()).map_err(|error| format!("{error:#}"))
    })
    .await;
    // Without a checkpoint, a crash would undo the change of the origins.
    agent(node).sql("checkpoint").await;
    assert_eq!(progress(node).await, lane);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_resumes_after_the_transactions_that_parallel_workers_applied() {
    let cluster = binary().cluster(2).await;
    let (one, two) = (cluster.node(1), cluster.node(2));
    // Without a key, a row that is applied twice appears twice.
    one.sql("create table said (n int); insert into said values (0)").await;
    cluster.all_show("select count(*) from said", &["1"]).await;
    let mut written = 0;
    for crash in [false, true] {
        let lane = progress(two).await;
        for _ in 0..10 {
            written += 1;
            one.sql(&format!("insert into said values ({written})")).await;
        }
        let all = (written + 1).to_string();
        cluster.all_show("select count(*) from said", &[&all]).await;
        two.configure("replication.apply_workers", 2);
        leave_to_a_worker(two, &lane).await;
        if crash {
            two.kill_postgres();
        }
        let before = two.log().len();
        two.start();
        cluster.wait_ready().await;
        one.sql("insert into said values (-1)").await;
        cluster.all_show("select count(*) from said where n = -1", &["1"]).await;
        cluster
            .all_show(
                "select count(*), count(distinct n) from said where n >= 0",
                &[&format!("{all}|{all}")],
            )
            .await;
        one.sql("delete from said where n = -1").await;
        cluster.assert_equal_rows().await;
        let log = two.log().split_off(before);
        assert_eq!(log.matches("replication.apply_workers").count(), 1, "{log}");
        assert_eq!(log.matches("adopting the progress").count(), 1, "{log}");
    }
}
