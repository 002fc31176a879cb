//! Partially stored tables while nodes join, fail and leave.

use std::collections::BTreeSet;

use synapsedb_dev::Cluster;
use synapsedb_dev::warehouses::{self, Clients, check_outcomes};

use super::{assert_references, assert_stored, await_owners, await_placement, distribute};
use crate::sharding::faults::{command, progress};
use crate::sharding::{Sharded, retry};

const TABLES: [&str; 7] =
    ["ledger", "line", "orders", "stock", "customer", "district", "warehouse"];

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_stays_consistent_while_nodes_join_fail_and_leave() {
    let mut cluster = crate::cluster(3).await;
    retry(&cluster.write_endpoint().session().await, warehouses::TABLES).await;
    let clients = Clients::start(&cluster.write_endpoint(), 0..3, 0.3);
    clients.burst();
    distribute(&cluster, &TABLES.map(|table| (table, "w")), 2).await;
    observe(&cluster, &clients).await;
    cluster.join(None);
    await_placement(&cluster, 4, 2).await;
    observe(&cluster, &clients).await;

    for is_lost in [false, true] {
        await_owners(&cluster, 4).await;
        let number = crate::failover::primary(cluster.node(1)).await as u16;
        cluster.node(number).kill_agent();
        cluster.node(number).kill_postgres();
        observe(&cluster, &clients).await;
        if is_lost {
            command(&cluster, &["node", "part", &number.to_string()]).await;
            cluster.forget(number);
        } else {
            cluster.node(number).start();
        }
    }
    await_placement(&cluster, 3, 2).await;
    observe(&cluster, &clients).await;
    let outcomes = clients.stop().await;
    let tags = retry(&cluster.write_endpoint().session().await, warehouses::TAGS).await;
    check_outcomes(&BTreeSet::from_iter(tags), &outcomes);
    assert_stored(&cluster, "ledger", 2).await;
}

/// Checks the consistency conditions during the writes. Half of a transaction would violate them.
async fn observe(cluster: &Cluster, clients: &Clients) {
    progress(clients).await;
    for endpoint in [cluster.write_endpoint(), cluster.read_endpoint()] {
        assert_eq!(retry(&endpoint.session().await, warehouses::VIOLATIONS).await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_on_shards_with_different_replicas_survives_whole_or_not_at_all() {
    let setup = "create table t (k int primary key, v int, pad text default repeat('x', 9));
        insert into t select generate_series(1, 99), 0;
        create table child (k int primary key references t);
        insert into child select generate_series(1, 35);
        select synapsedb.distribute('t', 'k')";
    let sharded = Sharded::start(setup).await;
    let (cluster, session, number) = (&sharded.cluster, sharded.session().await, sharded.nodes[1]);
    distribute(cluster, &[("t", "k")], 2).await;
    let owned = format!(
        "select k from generate_series(1, 99) k join synapsedb.shards on shard = synapsedb.shard_of(k)
        where owner = {number}"
    );
    let (keys, owner) = (retry(&session, &owned).await.join(", "), cluster.node(number));
    retry(
        &session,
        &format!(
            "begin; set local synchronous_commit = local; update t set v = 7 where k in ({keys})"
        ),
    )
    .await;
    owner.pause_decoding().await;
    session.rows("commit").await.unwrap();
    owner.kill_agent();
    owner.resume_decoding().await;
    command(cluster, &["resume"]).await;
    await_owners(cluster, 2).await;
    retry(&sharded.session().await, "update t set v = v + 1 where k % 2 = 0").await;
    owner.start();
    await_owners(cluster, 3).await;
    assert_stored(cluster, "t", 2).await;

    // A participant has prepared and the commit is decided when its disk is lost.
    retry(&sharded.session().await, "update t set v = v + 1").await;
    owner.kill_agent();
    owner.kill_postgres();
    command(cluster, &["node", "reseed", &number.to_string(), "--yes"]).await;
    for node in cluster.nodes().iter().filter(|node| node.number() != number) {
        let file = owner.pgdata().join(node.value("select pg_relation_filepath('t')").await);
        let rows = std::fs::read(file).unwrap_or_default();
        assert!(
            !String::from_utf8_lossy(&rows).contains("xxxxxxxx"),
            "the copy has the rows of its source"
        );
    }
    owner.start();
    await_owners(cluster, 3).await;
    await_placement(cluster, 3, 2).await;
    assert_eq!(retry(&sharded.session().await, "select sum(v) from t").await, ["148"]);
    assert_references(cluster, "t", 36).await;
    assert_stored(cluster, "t", 2).await;
}
