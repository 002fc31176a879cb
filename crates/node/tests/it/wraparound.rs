//! Frozen rows whose `xmin` is reused after transaction ID wraparound.

use std::io::Write as _;

use synapsedb_dev::Node;

/// Continues the fixture's `initdb`: writes and freezes rows with the transaction IDs from 9000, and then advances the
/// counter to ID 1000 of the next epoch. Autovacuum would reject the `relfrozenxid` that this shortcut leaves.
const AGE_SERVER: &str = r#"
bin=${real%/*}
echo 'autovacuum = off' >>"$data/postgresql.conf"
# Tables with the low OIDs of single-user mode would not be published.
"$bin/pg_resetwal" -o 20000 -x 9000 "$data"
"$bin/postgres" --single -F -c exit_on_error=on -D "$data" template1 <<'SQL'
create table keyed (id int primary key, v text); create table widened as select 1 id
create table keyless (id int, at timestamptz, ratio float8, data bytea, span interval, flag bool, name char(3))
do 'begin for i in 1..200 loop insert into keyed values (i); insert into keyless values (i); commit; end loop; end'
vacuum freeze
SQL
"$bin/pg_resetwal" -e 1 -x 1000 "$data"
"#;

/// Commits transactions that run `statement` until the node has reached a transaction ID.
async fn advance(node: &Node, xid: u32, statement: &str) {
    node.sql(&format!(
        "do $$ begin while txid_current() % 4294967296 < {xid} loop
        set local synchronous_commit = off; {statement}; commit; end loop; end $$"
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_rows_are_not_attributed_to_recent_transactions() {
    let cluster = crate::binary().lay_out(3);
    // The agents must create the database from the aged template1.
    std::fs::remove_file(cluster.data().join("programs/template.sql")).ok();
    let initdb = std::fs::File::options().append(true).open(cluster.data().join("programs/initdb"));
    initdb.unwrap().write_all(AGE_SERVER.as_bytes()).unwrap();
    cluster.nodes().iter().for_each(synapsedb_dev::transactions::tolerate_stalls);
    cluster.start().await;
    for node in cluster.nodes() {
        let sql = "set session_replication_role = replica; alter table keyed owner to synapsedb;
            alter table keyless owner to synapsedb; alter table widened owner to synapsedb";
        node.agent_server().try_rows(sql).await.unwrap();
    }
    let [one, two, three] = [1, 2, 3].map(|number| cluster.node(number));
    one.sql("alter table widened add r float8 default random()").await;
    cluster.all_show("select count(r) from widened", &["1"]).await;

    // Node 1 reuses the IDs for local, applied and empty transactions that are later than the delayed one of node 2.
    two.pause_decoding().await;
    two.sql(
        "begin; set local synchronous_commit = local;
        update keyed set v = 'delayed'; truncate keyless; commit",
    )
    .await;
    one.sql("insert into keyless values (0)").await;
    advance(one, 9010, "null").await;
    one.sql("update keyed set v = 'later' where id = 1").await;
    three.sql("update keyed set v = 'later' where id = 2").await;
    synapsedb_dev::eventually("node 1 applies the update", crate::NOTICED, async || {
        one.shows("select v from keyed where id = 2", &["later"]).await
    })
    .await;
    // These transactions share their IDs with frozen rows of the same table, one of which equals an inserted row.
    let insert = "insert into keyless select generate_series(1, 200);
        insert into keyless values (-1, now(), random(), 'x', '1 day 2 s', true, 'a')";
    one.sql(insert).await;
    one.sql("insert into keyless values (-2)").await;
    advance(one, 9150, "update keyed set v = 'later' where id = 3").await;
    advance(one, 9300, "null").await;
    two.resume_decoding().await;

    let r = one.value("select r from widened").await;
    let sql = format!(
        "select count(*) filter (where v = 'delayed'), count(*) filter (where v = 'later'),
        (select count(*) || '/' || sum(id) from keyless), (select r = {r} from widened) from keyed"
    );
    cluster.all_show(&sql, &["197|3|203/20097|t"]).await;
}
