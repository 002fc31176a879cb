//! Compares queries on six nodes with a single server.

use rand::prelude::*;
use synapsedb_dev::Cluster;
use synapsedb_dev::client::Session;
use tokio::task::JoinSet;

use super::{assert_stored, await_owners, await_placement, compare, distribute, entries};
use crate::sharding::faults::command;
use crate::sharding::{Sharded, retry};

#[tokio::test(flavor = "multi_thread")]
async fn queries_give_the_results_of_one_server_during_a_move_and_while_a_node_is_down() {
    let (cluster, single) = (crate::cluster(6).await, crate::cluster(1).await);
    let (session, plain) =
        (cluster.write_endpoint().session().await, single.node(1).session().await);
    for session in [&session, &plain] {
        retry(session, include_str!("trade.sql")).await;
    }
    let queries = entries(include_str!("trade_queries.sql"));
    for query in &queries {
        assert!(!retry(&plain, query).await.concat().is_empty(), "{query}");
    }
    let mut rng = StdRng::seed_from_u64(1);
    let mut round = async |session: &Session| {
        compare(session, &plain, &Vec::from_iter((0..30).map(|_| statement(&mut rng)))).await;
        compare(session, &plain, &queries).await;
    };
    distribute(&cluster, &[("line", "o"), ("sale", "o"), ("customer", "c"), ("offer", "p")], 2)
        .await;
    compare(&cluster.read_endpoint().session().await, &plain, &queries).await;
    // Several nodes raise an error for this condition, and none of these errors may reach the next branch.
    let unreached = "delete from sale where now() is null and 1 / (o - o) = 1";
    compare(&session, &plain, &entries(unreached)).await;

    retry(&session, "select synapsedb.distribute('line', 'o', replicas => 3)").await;
    round(&session).await;
    await_placement(&cluster, 6, 3).await;
    assert_stored(&cluster, "line", 3).await;

    nearest_neighbors(&cluster, &plain).await;

    let lost = cluster.node(crate::failover::primary(cluster.node(1)).await as u16 % 6 + 1);
    lost.kill_agent();
    lost.kill_postgres();
    await_owners(&cluster, 5).await;
    round(&cluster.write_endpoint().session().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_need_no_retry_while_the_owners_change() {
    let setup = "create table t (k int primary key); insert into t select generate_series(1, 199);
        select synapsedb.distribute('t', 'k')";
    let sharded = Sharded::start(setup).await;
    let cluster = &sharded.cluster;
    distribute(cluster, &[("t", "k")], 2).await;
    await_owners(cluster, 3).await;
    let replicas = "select unnest(replicas) from synapsedb.shards where shard = 0";
    let replicas = retry(&sharded.session().await, replicas).await;
    let (moving, moved) = tokio::sync::watch::channel(());
    let mut readers = JoinSet::new();
    for session in [sharded.session().await, cluster.read_endpoint().session().await] {
        let moving = moving.clone();
        readers.spawn(async move {
            while !moving.is_closed() {
                assert_eq!(session.rows("select count(*) from t").await.unwrap(), ["199"]);
            }
        });
    }
    for node in replicas.iter().cycle().take(8) {
        command(cluster, &["shards", "move", "0", "--to", node]).await;
    }
    drop(moved);
    readers.join_all().await;
}

async fn nearest_neighbors(cluster: &Cluster, plain: &Session) {
    if retry(plain, "select 1 from pg_extension where extname = 'vector'").await.is_empty() {
        return crate::skip("pgvector is not installed");
    }
    let session = cluster.write_endpoint().session().await;
    let setup = "create table spot (id int primary key, v vector(2))
insert into spot select id, array[sin(id), cos(3 * id)] from generate_series(1, 300) id";
    compare(&session, plain, &entries(setup)).await;
    distribute(cluster, &[("spot", "id")], 3).await;
    let search = "select id, v <-> '[0.3, 0.1]' from spot order by 2 limit 9";
    compare(&session, plain, &entries(search)).await;
    compare(&session, plain, &entries("select avg(v) from spot where id < 3")).await;
    assert!(retry(&session, &format!("explain {search}")).await.concat().contains("gather_shards"));
}

fn statement(rng: &mut StdRng) -> String {
    let (filter, other, n) = (condition(rng), condition(rng), rng.random_range(1..9));
    let join = ["join", "left join", "right join", "full join"].choose(rng).unwrap();
    match rng.random_range(0..8) {
        0 => format!(
            "select c % {n} as g, count(*), avg(total), min(note) from sale a where {filter} group by 1 order by 1"
        ),
        1 => format!(
            "select * from sale a where {filter} or {other} order by note desc, o limit {n}"
        ),
        2 | 3 => format!(
            "select count(*), sum(price) from sale a {join} line l on l.o = a.o and {other} where {filter}"
        ),
        4 => format!(
            "select count(*) from customer b where not exists (select from sale a where a.c = b.c and {filter})"
        ),
        5 => format!("update sale a set total = total + {n} where {filter} and {other}"),
        6 => format!("delete from sale a where {filter} and c = {n}"),
        _ => format!(
            "update line l set quantity = quantity + 1 from sale a where a.o = l.o and l.p = {n} and {filter}"
        ),
    }
}

fn condition(rng: &mut StdRng) -> String {
    let n = rng.random_range(1..600);
    match rng.random_range(0..6) {
        0 => format!("a.o = {n}"),
        1 => format!("a.o in ({n}, {}, null)", n / 2),
        2 => format!("a.day < date '2020-01-01' + {n}"),
        3 => "a.note is null".to_owned(),
        4 => format!("coalesce(a.total, 0) < {n}"),
        _ => format!("not a.c between 3 and {}", n / 6),
    }
}
