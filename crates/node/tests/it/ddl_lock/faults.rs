//! The DDL lock while nodes are cut off or down.

use synapsedb_dev::{HttpPort, Node, eventually};

use super::{assert_agreement, open, outcome, reseed};
use crate::failover::{pause, says};
use crate::{NOTICED, binary, skip};

async fn await_state(node: &Node, expected: &[&str]) {
    eventually(&format!("the DDL lock is {expected:?}"), NOTICED, async || {
        let lock = node.http(HttpPort::Raft, "/schema/lock").await;
        if expected.iter().any(|state| lock["state"] == *state) {
            Ok(())
        } else {
            Err(lock.to_string())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ddl_lock_passes_to_another_node_when_its_holder_is_partitioned() {
    let cluster = binary().lay_out(3);
    cluster.node(2).configure("schema.without_majority", "refuse");
    cluster.start().await;
    pause(&cluster).await;
    let (other, strict, holder) = (cluster.node(1), cluster.node(2), cluster.node(3));
    if let Err(reason) = holder.can_be_cut_off() {
        return skip(&reason);
    }

    let clashing = open(holder, "create table note (id int primary key, v int)").await;
    holder.cut_off();
    other.sql("create table note (id int primary key, v text)").await;
    assert_eq!(outcome(&clashing, "commit").await, "40001");
    // Without a majority, DDL runs as if there were no lock.
    await_state(holder, &["unavailable"]).await;
    holder.sql("create table alone (id int primary key)").await;
    holder.rejoin();
    // The former holder's next statement follows everything that happened meanwhile.
    await_state(holder, &["not_held"]).await;
    assert_eq!(holder.server().sqlstate("create table note ()").await, "42P07");

    // The holder is lost with its server. The next holder has the DDL that was acknowledged in class `quorum`.
    holder.sql("set synchronous_commit = on; alter table note add unique (v)").await;
    holder.kill_agent();
    holder.kill_postgres();
    other.sql("alter table note rename v to w").await;
    other.stop();
    await_state(strict, &["unavailable"]).await;
    assert_eq!(strict.server().sqlstate("create table refused ()").await, "55000");
    strict.sql("create temp table scratch (id int); drop table scratch").await;

    other.start();
    holder.start();
    cluster.wait_ready().await;
    assert_agreement(&cluster).await;
    cluster.all_show("select count(w) from note, alone", &["0"]).await;

    // The holder is cut off after its DDL has committed, but before another node has received it.
    holder.sql("select synapsedb.lock_schema()").await;
    holder.pause_decoding().await;
    holder.sql("create table late (id int primary key)").await;
    holder.sql("create table clash (id int primary key, v int)").await;
    holder.cut_off();
    holder.resume_decoding().await;
    other.sql("create table clash (id int primary key, v text)").await;
    holder.rejoin();
    cluster.all_show("select count(*) from late", &["0"]).await;
    says(&cluster, &["schema", "diff"], "public.clash: differs from the majority on node 3").await;
    reseed(&cluster, holder);
    cluster.wait_ready().await;
    assert_agreement(&cluster).await;
    cluster.all_show("select count(length(v)) from clash, late", &["0"]).await;
}
