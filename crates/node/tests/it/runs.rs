//! Plans and compiled procedures during schema changes: a peer's writes stream in meanwhile, replication never stops,
//! every value reaches its column, and the procedures stay few and local.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use synapsedb_dev::{Cluster, HttpPort, Node, Shared, eventually};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::{NOTICED, binary};

static CLUSTER: Shared = Shared::new();
static TURN: Mutex<()> = Mutex::const_new(());

/// The maximum number of procedures per stream.
const PROCEDURES_MAX: usize = 64;

/// The procedures of a node's streams, with the node whose transactions they apply.
async fn procedures(node: &Node) -> Vec<String> {
    let sql = "select split_part(proname, '_', 2) from pg_proc
               where pronamespace = 'pg_synapsedb'::regnamespace and proname ~ '^apply_[0-9]+_'";
    node.rows(sql).await
}

/// Writes its own rows as fast as possible; every value identifies its column.
async fn write(node: &Node, stop: Arc<AtomicBool>) -> Result<usize, String> {
    let (session, number) = (node.session().await, usize::from(node.number()));
    let mut written = 0;
    while !stop.load(Ordering::Relaxed) {
        written += 1;
        let id = 10 * written + number;
        let insert = format!("insert into changing (id, a, b) values ({id}, {id} * 2, 'b')");
        let update = format!("update changing set b = 'b{id}' where id = {id}");
        for sql in [insert, update] {
            // A write that an ALTER TABLE invalidates is retried.
            let mut tries = 0;
            while let Err(error) = session.rows(&sql).await {
                tries += 1;
                if tries > 100 {
                    return Err(format!("{sql}: {}", synapsedb_dev::client::words(&error)));
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
    Ok(written)
}

/// No stream is stalled and nothing was quarantined.
async fn all_flows(cluster: &Cluster) {
    for node in cluster.nodes() {
        let aside = "select reason from synapsedb.quarantine";
        assert_eq!(node.rows(aside).await, [""; 0], "quarantined on node {}", node.number());
        let status = node.http(HttpPort::Raft, "/replication/status").await.to_string();
        assert!(!status.contains("blocked"), "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_changes_while_writes_of_peers_stream_in() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    let table = "create table changing (id int primary key, a int, b text)";
    cluster.node(1).sql(table).await;
    cluster.all_show("select count(*) from changing", &["0"]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for number in [1, 2] {
        let stop = stop.clone();
        let cluster = CLUSTER.cluster(binary()).await;
        writers.spawn(async move { write(cluster.node(number), stop).await });
    }
    for change in [
        "add column d int not null default 7",
        "alter a type bigint",
        "add column c text default 'new'",
        "add unique (id, a)",
        "add column e text default '12'",
        "alter b type varchar(100)",
        "alter e drop default, alter e type int using e::int, alter e set default 12",
        "alter d type text",
    ] {
        tokio::time::sleep(Duration::from_millis(400)).await;
        cluster.node(3).sql(&format!("alter table changing {change}")).await;
    }
    tokio::time::sleep(Duration::from_millis(400)).await;
    eventually("rows are applied by a procedure", NOTICED, async || {
        let is_used = !procedures(cluster.node(3)).await.is_empty();
        if is_used { Ok(()) } else { Err("there is none".to_owned()) }
    })
    .await;
    stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    while let Some(count) = writers.join_next().await {
        written += count.unwrap().unwrap();
    }
    cluster.all_show("select count(*) from changing", &[&written.to_string()]).await;
    let right =
        "select count(*) from changing where a = id * 2 and b = 'b' || id and c = 'new' and e = 12
                 and d = '7'";
    cluster.all_show(right, &[&written.to_string()]).await;
    cluster.assert_equal_rows().await;
    all_flows(&cluster).await;
}

/// A peer's write with a column that was renamed here meanwhile, or with another key, is quarantined. In this test, all
/// changes come from one node.
#[tokio::test(flavor = "multi_thread")]
async fn columns_are_renamed_dropped_and_retyped_while_writes_stream_in() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    let table = "create table altered (id int primary key, a int, b text, c numeric default 1.5, e text default '12')";
    let session = cluster.node(1).session().await;
    session.rows(table).await.unwrap();
    let changes = [
        "rename c to cc",
        "drop column cc",
        "add column c text default 'new'",
        "alter e drop default, alter e type int using e::int, alter e set default 12",
        "drop constraint altered_pkey, add primary key (id, e)",
        "drop constraint altered_pkey, add primary key (id)",
        "drop column a, add column a text",
        "drop column b, add column b bigint generated always as (id * 2) stored",
        "rename id to name",
    ];
    for (round, change) in changes.into_iter().enumerate() {
        let (from, to) = (round * 100 + 1, round * 100 + 100);
        let fill = format!(
            "do $$ begin for i in {from}..{to} loop insert into altered (id, a) values (i, i); commit; end loop; end $$"
        );
        session.rows(&fill).await.unwrap();
        session.rows(&format!("alter table altered {change}")).await.unwrap();
        session.rows("update altered set c = 'later' where id = 5").await.ok();
    }
    let rows = (changes.len() * 100).to_string();
    let right =
        "select count(*) from altered where b = name * 2 and e = 12 and c in ('new', 'later')
                 and (a is null or a = name::text and name > 700)";
    cluster.all_show(right, &[&rows]).await;
    cluster.assert_equal_rows().await;
    all_flows(&cluster).await;
}

/// A row written before a column was added or dropped is treated on every node as if it had existed at that time.
#[tokio::test(flavor = "multi_thread")]
async fn columns_are_added_and_dropped_while_peers_write_with_the_old_schema() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    cluster.node(1).sql("create table evolving (id int primary key, a text, b text)").await;
    cluster.node(1).sql("insert into evolving values (1, 'old', 'old'), (5, 'old', 'old')").await;
    cluster.all_show("select count(*) from evolving", &["2"]).await;
    for node in cluster.nodes() {
        node.pause_idle_agent().await;
    }
    let writes = "insert into evolving values (2, 'two', 'lost');
                  update evolving set a = 'new', b = 'lost' where id = 1;
                  update evolving set b = 'lost' where id = 5";
    cluster.node(1).sql(writes).await;
    cluster.node(2).sql("insert into evolving values (4, 'four', 'lost')").await;
    // As migration tools do it: the default applies only to existing rows.
    for change in
        ["add column d int not null default 7", "alter column d drop default", "drop column b"]
    {
        cluster.node(3).sql(&format!("alter table evolving {change}")).await;
    }
    cluster.node(3).sql("insert into evolving values (3, 'three', 9)").await;
    cluster.nodes().iter().for_each(Node::resume);
    let right = ["1|new|7", "2|two|7", "3|three|9", "4|four|7", "5|old|7"];
    cluster.all_show("select id, a, d from evolving order by id", &right).await;
    cluster.assert_equal_rows().await;
    all_flows(&cluster).await;
    cluster.all_show("select count(*) from synapsedb.altered", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_column_gets_no_values_written_to_the_dropped_column() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    cluster.node(1).sql("create table remade (id int primary key, a text, b text)").await;
    cluster.node(1).sql("insert into remade values (1, 'old', 'old'), (5, 'old', 'old')").await;
    cluster.all_show("select count(*) from remade", &["2"]).await;
    for node in cluster.nodes() {
        node.pause_idle_agent().await;
    }
    let writes = "insert into remade values (2, 'two', 'lost');
                  update remade set a = 'new', b = 'lost' where id = 1;
                  update remade set b = 'lost' where id = 5";
    cluster.node(1).sql(writes).await;
    cluster.node(2).sql("insert into remade values (4, 'four', 'lost')").await;
    // The stream's description of the table is the same before and after these changes.
    for change in ["drop column b", "add column b text default 'made'"] {
        cluster.node(3).sql(&format!("alter table remade {change}")).await;
    }
    cluster.node(3).sql("insert into remade values (3, 'three', 'mine')").await;
    cluster.nodes().iter().for_each(Node::resume);
    let right = ["1|new|made", "2|two|made", "3|three|mine", "4|four|made", "5|old|made"];
    cluster.all_show("select id, a, b from remade order by id", &right).await;
    cluster.node(2).sql("update remade set b = 'seen' where id = 1").await;
    cluster.all_show("select b from remade where id = 1", &["seen"]).await;
    cluster.assert_equal_rows().await;
    cluster.all_show("select count(*) from synapsedb.altered", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_dropped_and_recreated_between_writes() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    let session = cluster.node(1).session().await;
    // The columns change their order, types and names, and the table changes its identity.
    for (columns, values) in [
        ("id int primary key, v text, n int", "i, 'v', i"),
        ("n int, v text, id int primary key", "i, 'v', i"),
        ("id int, v text, n text primary key", "i, 'v', i"),
        ("id bigint primary key, n numeric, v text", "i, i, 'v'"),
    ] {
        let made = format!("drop table if exists anew; create table anew ({columns})");
        session.rows(&made).await.unwrap();
        let fill = format!(
            "do $$ begin for i in 1..100 loop insert into anew values ({values}); commit; end loop; end $$"
        );
        session.rows(&fill).await.unwrap();
        session.rows("update anew set v = 'w' where id::int % 2 = 0").await.unwrap();
    }
    let right = "select count(*), count(*) filter (where v = case id % 2 when 0 then 'w' else 'v' end and n = id)
                 from anew";
    cluster.all_show(right, &["100|100"]).await;
    all_flows(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compiled_procedures_are_limited_in_number_and_are_not_replicated() {
    let _turn = TURN.lock().await;
    let cluster = CLUSTER.cluster(binary()).await;
    for table in 0..5 {
        let sql = format!("create table shape_{table} (id bigserial primary key)");
        cluster.node(1).sql(&sql).await;
    }
    cluster.all_show("select count(*) from shape_4", &["0"]).await;
    // One to three of five tables in some order: 85 shapes, each often enough for a procedure, three times over.
    let fill = "do $$ begin for round in 1..66 loop for shape in 0..124 loop
                    for place in 0..2 loop
                        execute format('insert into shape_%s default values', shape / (5 ^ place)::int % 5);
                    end loop;
                    commit;
                end loop; end loop; end $$";
    let session = cluster.node(1).session().await;
    let filled = tokio::spawn(async move { session.rows(fill).await.map(|_| ()) });
    let mut most = 0;
    let rows = (66 * 75).to_string();
    // Node 2 may lag far behind the writer.
    while !filled.is_finished()
        || cluster.node(2).shows("select count(*) from shape_4", &[&rows]).await.is_err()
    {
        let of_one = procedures(cluster.node(2)).await.iter().filter(|node| *node == "1").count();
        assert!(of_one <= PROCEDURES_MAX, "{of_one} procedures");
        most = most.max(of_one);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    filled.await.unwrap().unwrap();
    cluster.all_show("select count(*) from shape_0", &[&rows]).await;
    cluster.all_show("select count(*) from shape_4", &[&rows]).await;
    assert_eq!(most, PROCEDURES_MAX, "the workload has not reached the limit");
    for node in cluster.nodes() {
        let own = node.number().to_string();
        let found = procedures(node).await;
        assert!(!found.contains(&own), "a procedure of another node came to node {own}: {found:?}");
        assert!(found.len() <= 2 * PROCEDURES_MAX, "{found:?}");
    }
    // A stream that restarts drops the procedures that its predecessor has left.
    cluster.node(2).kill_agent();
    cluster.node(2).start();
    eventually("the procedures of the life before are gone", NOTICED, async || {
        cluster.node(2).ready().await?;
        match procedures(cluster.node(2)).await.len() {
            0 => Ok(()),
            count => Err(format!("{count} procedures")),
        }
    })
    .await;
    all_flows(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_in_flight_do_not_affect_an_earlier_one() {
    let cluster = crate::unverified_cluster(3).await;
    crate::failover::make_primary(&cluster, 1).await;
    let session = cluster.write_endpoint().session().await;
    let table = "create table t (id int primary key, u int unique, body text, n int generated always as identity);
        alter table t alter body set storage external; insert into t values (1, 1)";
    session.rows(table).await.unwrap();
    cluster.all_show("select id from t", &["1"]).await;
    // Node 3 receives both transactions while it waits for this lock.
    let blocker = cluster.node(3).session().await;
    blocker.rows("begin; select from t for update").await.unwrap();
    for sql in [
        // The new identity value makes the transaction fail on the fast path.
        "update t set u = 0; update t set n = default; insert into t values (2, 2, repeat('x', 9000)), (3, 3, '')",
        "update t set u = u + 10 where id > 1; delete from t where id = 2; insert into t values (4, 3)",
    ] {
        session.rows(sql).await.unwrap();
    }
    eventually("node 3 waits for the lock", NOTICED, async || {
        cluster
            .node(3)
            .shows("select exists (select from pg_locks where not granted)", &["t"])
            .await
    })
    .await;
    blocker.rows("rollback").await.unwrap();
    cluster.all_show("select id, u from t order by id", &["1|0", "3|13", "4|3"]).await;
    let incidents =
        "select reason from synapsedb.quarantine union all select type from synapsedb.conflict";
    assert_eq!(cluster.node(3).rows(incidents).await, [""; 0]);
}
