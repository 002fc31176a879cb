//! Distributed tables in additional databases.

use synapsedb_dev::warehouses::{self, Clients};

use super::faults::{check, command, progress, replays_the_orphan_of_an_owner};
use super::{Sharded, await_owners, retry, run};

const TABLE: &str =
    "create table t (k int primary key, v int); insert into t select generate_series(1, 99), 0;
    select synapsedb.distribute('t', 'k')";
const OWNERS: &str = "select count(distinct owner) from synapsedb.shards";

#[tokio::test(flavor = "multi_thread")]
async fn each_database_has_its_own_owners_and_keeps_its_keys_when_it_is_copied_or_renamed() {
    let Sharded { mut cluster, nodes, keys } = Sharded::start_in(Some("shop"), TABLE).await;
    let (main, session) = (
        cluster.write_endpoint().in_database("synapsedb"),
        cluster.write_endpoint().session().await,
    );
    for (node, key) in nodes.into_iter().zip(keys) {
        let sql = format!(
            "update t set v = 1 where k = {key} returning (select node from synapsedb.node)"
        );
        assert_eq!(retry(&session, &sql).await, [node.to_string()]);
    }
    retry(&session, "update t set v = v + 1").await;
    assert_eq!(cluster.node(nodes[1]).server().sqlstate("delete from t").await, "0A000");
    assert_eq!(main.value(OWNERS).await, "1");

    // An open writer neither prevents the moves of another database nor fails through them.
    retry(&session, &format!("begin; update t set v = v + 1 where k = {}", keys[0])).await;
    cluster.use_database("synapsedb");
    retry(&main.session().await, TABLE).await;
    await_owners(&cluster, 3).await;
    run(&session, "commit").await.unwrap();
    drop(session);

    main.sql("create database copy template shop").await;
    main.sql("alter database shop rename to store").await;
    for name in ["copy", "store"] {
        cluster.use_database(name);
        cluster.all_show("table synapsedb.distributed_tables", &["t|k"]).await;
        await_owners(&cluster, 3).await;
        retry(&cluster.write_endpoint().session().await, "update t set v = v + 1").await;
        cluster.all_show("select sum(v) from t", &["202"]).await;
    }
    main.sql("drop database copy").await;
    let all = Vec::from_iter((0..64).map(|shard| shard.to_string())).join(",");
    command(
        &cluster,
        &["shards", "move", &all, "--to", &nodes[1].to_string(), "--database", "store"],
    )
    .await;
    cluster.all_show(OWNERS, &["1"]).await;
    assert_eq!(retry(&main.session().await, OWNERS).await, ["3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_stays_consistent_while_the_primary_is_down() {
    let mut cluster = crate::cluster(3).await;
    cluster.write_endpoint().sql("create database shop").await;
    cluster.use_database("shop");
    retry(&cluster.write_endpoint().session().await, warehouses::TABLES).await;
    cluster.all_show("select count(*) from warehouse", &["24"]).await;
    command(&cluster, &["shards", "suggest", "--apply", "--database", "shop"]).await;
    await_owners(&cluster, 3).await;
    let clients = Clients::start(&cluster.write_endpoint(), 0..3, 0.3);
    progress(&clients).await;
    let primary = cluster.node(crate::failover::primary(cluster.node(1)).await as u16);
    primary.kill_agent();
    primary.kill_postgres();
    await_owners(&cluster, 2).await;
    progress(&clients).await;
    let outcomes = clients.stop().await;
    cluster.write_endpoint().sql("create database later").await;
    let later = cluster.write_endpoint().in_database("later");
    retry(&later.session().await, TABLE).await;
    synapsedb_dev::eventually("both nodes own shards", crate::NOTICED, async || {
        later.shows(OWNERS, &["2"]).await
    })
    .await;
    primary.start();
    await_owners(&cluster, 3).await;
    check(&cluster, &outcomes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_orphan_of_an_owner_is_replayed() {
    replays_the_orphan_of_an_owner(Some("shop")).await;
}
