//! Keys, refusals and later DDL.

use rand::prelude::*;
use synapsedb_core::shard::key::KeyType;
use synapsedb_dev::client::Session;

use super::{Sharded, assert_refused, await_owners, retry};
use crate::drivers;

#[tokio::test(flavor = "multi_thread")]
async fn distribution_follows_ddl_or_refuses_it() {
    let sharded = Sharded::start("create table t (k int, day int, v int, f float, primary key (k, day))
        partition by list (day); create table t1 partition of t for values in (1);
        insert into t select i, 1, i from generate_series(1, 99) i; select synapsedb.distribute('t', 'K')").await;
    let (session, cluster, [_, b, c]) = (sharded.session().await, &sharded.cluster, sharded.keys);
    hashes_agree(&session).await;
    for (sql, reason) in [
        ("select synapsedb.distribute('t', 'f')", "has type double precision"),
        ("select synapsedb.distribute('t', 'x')", "does not exist"),
        ("select synapsedb.distribute('t1', 'k')", "is a partition"),
        ("create unlogged table u (k int); select synapsedb.distribute('u', 'k')", "not replicated"),
        ("create collation ci (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
            create table u (k text collate ci); select synapsedb.distribute('u', 'k')", "nondeterministic"),
        ("alter table t alter k type numeric", "has type numeric"),
        ("alter table t drop k", "does not exist"),
    ] {
        assert_refused(&session, sql, reason).await;
    }
    for sql in [
        "alter table t rename k to key",
        "alter table t alter key type bigint",
        "create table t2 partition of t for values in (2)",
    ] {
        retry(&session, sql).await;
    }
    cluster
        .all_show(
            "select * from synapsedb.distributed_tables where to_regclass('t2') is not null",
            &["t|key"],
        )
        .await;
    let direct = cluster.node(sharded.nodes[1]).session().await;
    retry(&direct, &format!("insert into t values ({b}, 2)")).await;
    assert_refused(&direct, &format!("insert into t2 values ({c}, 2)"), "needs the votes").await;
    retry(&session, "create unique index t_v on t (v, day)").await;
    let update = format!("update t set v = -day where key = {b}");
    assert_refused(&direct, &update, "needs the votes").await;
    retry(&session, &update).await;
    let dump = crate::dumps::schema(cluster.node(1).server()).concat();
    assert!(!dump.contains("shard"), "{dump}");
    sharded.assert_agreement().await;
    retry(&session, "select synapsedb.undistribute('t')").await;
    cluster.all_show("select tgname from pg_trigger where tgname ~ 'shard'", &[]).await;
    await_owners(cluster, 1).await;
}

async fn hashes_agree(session: &Session) {
    let mut rng = StdRng::seed_from_u64(1);
    for (name, key_type) in
        [("bigint", KeyType::Integer), ("text", KeyType::Text), ("uuid", KeyType::Uuid)]
    {
        let value = |round: usize| match key_type {
            KeyType::Integer => (rng.random::<i64>() >> (round % 64)).to_string(),
            KeyType::Text => (0..round % 40).map(|_| rng.random_range(' '..'ÿ')).collect(),
            KeyType::Uuid => format!("{:032x}", rng.random::<u128>()),
        };
        let values: Vec<String> = (0..1000).map(value).collect();
        retry(session, &format!("create table by_{name} (k {name}) partition by hash (k)")).await;
        let sql = format!(
            "select v, s, satisfies_hash_partition('by_{name}'::regclass, 64, s, v::{name})
            from unnest($1::text[]) v, synapsedb.shard_of(v::{name}) s"
        );
        for row in session.query(&sql, &[&values]).await.unwrap() {
            let shard = key_type.shard_of_text(row.get::<_, &str>(0).as_bytes()).unwrap();
            assert_eq!(
                (row.get(1), row.get(2)),
                (i32::from(shard.get()), true),
                "{:?}",
                row.get::<_, &str>(0)
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn django_application_runs_unchanged() {
    let Some(python) = drivers::python("django, psycopg2") else {
        return crate::skip("python3-django is not installed");
    };
    let sharded =
        Sharded::start("create table t (k int primary key); select synapsedb.distribute('t', 'k')")
            .await;
    let run = |step: &str| {
        let mut command = std::process::Command::new(&python);
        let output = command
            .arg(drivers::script("django_shop.py"))
            .args([&sharded.cluster.write_endpoint().url(), step])
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    run("migrate");
    let distribute = "select synapsedb.distribute('shop_customer', 'id'),
        synapsedb.distribute('shop_order', 'customer_id')";
    retry(&sharded.session().await, distribute).await;
    run("use");
    sharded.assert_agreement().await;
}
