//! The overhead on a node from the shards and the cross-shard reads of other nodes.

use std::cell::Cell;

use synapsedb_dev::eventually;

use super::{assert_stored, await_owners, distribute};
use crate::NOTICED;
use crate::sharding::{Sharded, retry};

#[tokio::test(flavor = "multi_thread")]
async fn skipped_transactions_share_commits_and_cross_shard_reads_pause_only_two_owners() {
    let setup = "create table t (k int primary key, v int); insert into t select generate_series(1, 199), 0;
        create table obstacle (k int); select synapsedb.distribute('t', 'k'), synapsedb.distribute('obstacle', 'k')";
    let sharded = Sharded::start(setup).await;
    distribute(&sharded.cluster, &[("t", "k")], 2).await;
    await_owners(&sharded.cluster, 3).await;
    skipped_transactions(&sharded).await;
    cross_shard_reads(&sharded).await;
    assert_stored(&sharded.cluster, "t", 2).await;
}

/// Two keys of an owner: one that the primary stores, and one that it lacks.
async fn keys(sharded: &Sharded, owner: u16) -> Vec<String> {
    let sql = format!(
        "select min(k) from generate_series(1, 199) k join synapsedb.shards on shard = synapsedb.shard_of(k)
        where owner = {owner} group by {0} = any (replicas) order by {0} = any (replicas) desc",
        sharded.nodes[0]
    );
    retry(&sharded.session().await, &sql).await
}

/// Every node receives every transaction, so that any majority has the whole stream.
async fn skipped_transactions(sharded: &Sharded) {
    let [primary, owner, _] = sharded.nodes.map(|node| sharded.cluster.node(node));
    let (keys, writer, locker) =
        (keys(sharded, owner.number()).await, owner.session().await, primary.session().await);
    let applied =
        async || primary.metric("synapsedb_replication_applied_transactions_total", "").await;
    let xmax = "pg_snapshot_xmax(pg_current_snapshot())::text::bigint";
    for stored in [0, 100] {
        retry(&locker, "begin; lock obstacle in share mode").await;
        retry(&writer, &format!("insert into obstacle values ({})", keys[0])).await;
        let body = format!(
            "for i in 1..200 loop update t set v = i % 200 where k = case when i % 2 = 0 and i <= 2 * {stored}
            then {} else {} end; commit; end loop", keys[0], keys[1]
        );
        retry(&writer, &format!("do 'begin {body}; end'")).await;
        retry(&writer, &format!("update t set v = 0 where k = {}", keys[1])).await;
        let (before, first) = (applied().await, primary.value(&format!("select {xmax}")).await);
        retry(&locker, "rollback").await;
        assert_eq!(retry(&sharded.session().await, "select sum(v) from t").await, ["0"]);
        assert!(applied().await > before);
        let commits: u32 =
            primary.value(&format!("select {xmax} - {first}")).await.parse().unwrap();
        assert!(
            commits < 70,
            "{commits} commits for 200 transactions, of which {stored} are stored"
        );
    }
}

async fn cross_shard_reads(sharded: &Sharded) {
    let (session, sum) = (sharded.session().await, "select sum(v) from t");
    eventually("a read holds two of three owners", NOTICED, async || {
        let before = sharded.total("shards_commit_holds").await;
        retry(&session, sum).await;
        let holds = sharded.total("shards_commit_holds").await - before;
        (holds == 2.0).then_some(()).ok_or(format!("{holds} holds"))
    })
    .await;
    // Each owner moves amounts between shards with different replicas, and one transfer needs votes.
    let (b, c) = (keys(sharded, sharded.nodes[1]).await, keys(sharded, sharded.nodes[2]).await);
    let is_done = Cell::new(false);
    let transfer = async |from: &str, to: &str| {
        let session = sharded.session().await;
        let sql = format!(
            "update t set v = v + case k when {to} then 1 else -1 end where k in ({from}, {to})"
        );
        while !is_done.get() {
            retry(&session, &sql).await;
        }
    };
    let read = async |count| {
        let session = sharded.session().await;
        for _ in 0..count {
            assert_eq!(retry(&session, sum).await, ["0"]);
        }
    };
    let readers = async {
        tokio::join!(read(20), read(5));
        is_done.set(true);
    };
    let global = async {
        let sql = format!(
            "update t set v = v + case k when {0} then 1 else -1 end where k in ({0}, {1})",
            b[1], c[0]
        );
        retry(&session, &sql).await;
    };
    tokio::join!(transfer(&b[0], &b[1]), transfer(&c[0], &c[1]), global, readers);
}
