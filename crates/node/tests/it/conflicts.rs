//! Concurrent writes: every node ends with the same rows, the later writer wins, and no conflict goes undetected.

use std::time::Duration;

use synapsedb_dev::{Cluster, Shared, eventually};
use tokio::sync::{Mutex, MutexGuard};

use crate::{NOTICED, agent, binary};

static CLUSTER: Shared = Shared::new();
/// One test at a time: each stops the agents for a moment.
static TURN: Mutex<()> = Mutex::const_new(());

async fn cluster() -> (impl std::ops::Deref<Target = Cluster>, MutexGuard<'static, ()>) {
    let turn = TURN.lock().await;
    (CLUSTER.cluster(binary()).await, turn)
}

/// Runs statements while all agents are paused, so that no node sees the writes of the others; a later statement has a
/// later commit time.
pub(crate) async fn concurrently(cluster: &Cluster, statements: &[(u16, &str)]) {
    for node in cluster.nodes() {
        node.pause_idle_agent().await;
    }
    for (number, sql) in statements {
        cluster.node(*number).sql(sql).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for node in cluster.nodes() {
        node.resume();
    }
}

/// Types and resolutions of the conflicts that all nodes have logged for a table.
async fn logged(cluster: &Cluster, table: &str) -> Vec<String> {
    let sql = format!(
        "select type || ' ' || resolution from synapsedb.conflict where table_name = '{table}' order by 1"
    );
    let mut all = Vec::new();
    for node in cluster.nodes() {
        all.extend(node.rows(&sql).await);
    }
    all
}

async fn logs(cluster: &Cluster, table: &str, expected: &[&str]) {
    eventually("the conflicts are logged", NOTICED, async || {
        let mut found = logged(cluster, table).await;
        found.sort();
        if found == expected { Ok(()) } else { Err(format!("logged: {found:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_of_two_inserts_wins() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table twins (id int primary key, v text)").await;
    cluster.all_show("select count(*) from twins", &["0"]).await;
    concurrently(
        &cluster,
        &[(2, "insert into twins values (1, 'two')"), (1, "insert into twins values (1, 'one')")],
    )
    .await;
    cluster.all_show("select v from twins", &["one"]).await;
    let found = ["insert_insert apply_remote", "insert_insert keep_local"];
    eventually("both are logged", NOTICED, async || {
        let all = logged(&cluster, "twins").await;
        let both = found.iter().all(|found| all.iter().any(|logged| logged == found));
        if both && all.len() == 3 { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_update_and_delete_converge_in_both_orders() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table pairs (id int primary key, v text)").await;
    cluster.node(1).sql("insert into pairs select i, 'old' from generate_series(1, 4) i").await;
    cluster.all_show("select count(*) from pairs", &["4"]).await;
    concurrently(
        &cluster,
        &[
            (1, "delete from pairs where id = 1"),
            (2, "update pairs set v = 'updated later' where id = 1"),
            (3, "update pairs set v = 'updated first' where id = 2"),
            (1, "delete from pairs where id = 2"),
            (1, "delete from pairs where id = 3"),
            (3, "delete from pairs where id = 3"),
        ],
    )
    .await;
    cluster.all_show("select id, v from pairs order by id", &["1|updated later", "4|old"]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicts_within_a_large_transaction_are_resolved_identically_on_all_nodes() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table many (id int primary key, v text)").await;
    cluster.node(1).sql("insert into many select i, 'old' from generate_series(1, 600) i").await;
    cluster.all_show("select count(*) from many", &["600"]).await;
    concurrently(
        &cluster,
        &[
            (2, "update many set v = 'two' where id in (1, 2)"),
            (1, "begin; update many set v = 'one' where id <= 300; delete from many where id > 300; commit"),
            (3, "update many set v = 'three' where id = 3"),
            (3, "update many set v = 'kept' where id = 301"),
        ],
    )
    .await;
    let expected = ["kept|1", "one|299", "three|1"];
    cluster.all_show("select v, count(*) from many group by v order by v", &expected).await;
    cluster.all_show("select v from many where id = 301", &["kept"]).await;
    cluster.all_show("select v from many where id = 1", &["one"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_writer_wins_a_unique_value_even_if_its_row_has_changed_since() {
    let (cluster, _turn) = cluster().await;
    cluster
        .node(1)
        .sql("create table named (id int primary key, name text unique, nick text unique)")
        .await;
    cluster.all_show("select count(*) from named", &["0"]).await;
    concurrently(
        &cluster,
        &[
            (1, "insert into named values (1, 'a', 'x')"),
            (2, "insert into named values (2, 'a', 'y')"),
            (3, "insert into named values (3, 'b', 'y')"),
            // The winner of 'b' changes its value before the loser arrives anywhere.
            (1, "insert into named values (4, 'c', 'z')"),
            (2, "insert into named values (5, 'c', 'w')"),
            (2, "update named set name = 'd' where id = 5"),
        ],
    )
    .await;
    cluster.assert_equal_rows().await;
    cluster.all_show("select id, name, nick from named order by id", &["3|b|y", "5|d|w"]).await;
    cluster.node(3).sql("insert into named values (6, 'c', 'z')").await;
    cluster.all_show("select id from named order by id", &["3", "5", "6"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_keeps_concurrently_written_rows() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table emptied_concurrently (id int primary key, v text)").await;
    cluster.node(1).sql("insert into emptied_concurrently values (1, 'old'), (2, 'old')").await;
    cluster.all_show("select count(*) from emptied_concurrently", &["2"]).await;
    concurrently(
        &cluster,
        &[
            (2, "insert into emptied_concurrently values (3, 'before')"),
            (1, "truncate emptied_concurrently"),
            (3, "update emptied_concurrently set v = 'updated' where id = 2"),
        ],
    )
    .await;
    let expected = ["2|updated", "3|before"];
    cluster.all_show("select id, v from emptied_concurrently order by id", &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_key_changes_converge() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table moved (id int primary key, v text)").await;
    cluster.node(1).sql("insert into moved values (1, 'one'), (3, 'three')").await;
    cluster.all_show("select count(*) from moved", &["2"]).await;
    concurrently(
        &cluster,
        &[
            (1, "update moved set id = 10 where id = 3"),
            (2, "update moved set id = 20 where id = 3"),
            (3, "update moved set v = 'touched' where id = 1"),
            (1, "update moved set id = 11 where id = 1"),
        ],
    )
    .await;
    cluster.assert_equal_rows().await;
    cluster
        .all_show("select id, v from moved order by id", &["10|three", "11|one", "20|three"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn causally_ordered_writes_do_not_conflict() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table passed_on (id int primary key, n int)").await;
    cluster.node(1).sql("insert into passed_on values (1, 0)").await;
    for n in 1..=30 {
        let seen = format!("select n from passed_on where id = 1 and n = {}", n - 1);
        let node = cluster.node(n % 3 + 1);
        eventually("the last value is here", NOTICED, async || {
            node.shows(&seen, &[&(n - 1).to_string()]).await
        })
        .await;
        node.sql(&format!("update passed_on set n = {n} where id = 1")).await;
    }
    cluster.all_show("select n from passed_on", &["30"]).await;
    logs(&cluster, "passed_on", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_writes_of_a_node_do_not_conflict_after_they_are_pruned_from_the_history() {
    let cluster = binary().cluster(3).await;
    let (writer, deleter, updater) = (cluster.node(1), cluster.node(2), cluster.node(3));
    writer.sql("create table pruned (id int primary key, v text)").await;
    let inserts = "for n in 1..300 loop insert into pruned values (n); commit; end loop";
    writer.sql(&format!("do $$ begin {inserts}; end $$")).await;
    cluster.all_show("select count(*) from pruned", &["300"]).await;
    // A commit reports to the other nodes which transactions its origin has seen.
    deleter.sql("insert into pruned values (-2)").await;
    cluster.all_show("select count(*) from pruned", &["301"]).await;
    updater.sql("insert into pruned values (-3)").await;
    cluster.all_show("select count(*) from pruned", &["302"]).await;
    eventually("the writer has pruned its history", NOTICED, async || {
        let retained = writer.metric("synapsedb_replication_remembered_writes", "").await;
        if retained < 100.0 { Ok(()) } else { Err(format!("{retained} entries")) }
    })
    .await;

    // With one real conflict, the writer of every deleted row is examined.
    deleter.pause_idle_agent().await;
    updater.sql("update pruned set v = 'concurrent' where id = -3").await;
    let is_applied = async || writer.shows("select count(v) from pruned", &["1"]).await;
    eventually("the update is applied", NOTICED, is_applied).await;
    deleter.sql("delete from pruned").await;
    deleter.resume();
    cluster.all_show("select count(*) from pruned", &["0"]).await;
    assert_eq!(writer.rows("select count(*) from synapsedb.conflict").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_cannot_be_applied_is_quarantined_and_replication_continues() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table checked (id int primary key, v int)").await;
    cluster.all_show("select count(*) from checked", &["0"]).await;
    let local = "set session_replication_role = replica; \
                 alter table checked add constraint positive check (v > 0)";
    cluster.node(2).agent_server().sql(local).await;
    cluster.node(1).sql("insert into checked values (1, 5), (2, -5), (3, 7)").await;
    cluster.node(1).sql("insert into checked values (4, 8)").await;
    eventually("node 2 has the rows that it can have", NOTICED, async || {
        cluster.node(2).shows("select id from checked order by id", &["1", "3", "4"]).await
    })
    .await;
    let kept = "select kind, new_row ->> 'id', sqlstate from synapsedb.quarantine where table_name = 'checked'";
    assert_eq!(cluster.node(2).rows(kept).await, ["insert|2|23514"]);
    let id = cluster.node(2).value("select id from synapsedb.quarantine").await;
    let (code, _, error) = crate::repl::run(&cluster, &["repl", "retry"], &[&format!("2/{id}")]);
    assert!(code == 1 && error.contains("violates check constraint"), "{error}");
    cluster
        .node(2)
        .agent_server()
        .sql("set session_replication_role = replica; alter table checked drop constraint positive")
        .await;
    let id = cluster.node(2).value("select id from synapsedb.quarantine").await;
    let (code, text, error) = crate::repl::run(&cluster, &["repl", "retry"], &[&format!("2/{id}")]);
    assert!(code == 0 && text.contains("is applied"), "{text}{error}");
    cluster.all_show("select id, v from checked order by id", &["1|5", "2|-5", "3|7", "4|8"]).await;
    assert!(cluster.node(2).rows("select id from synapsedb.quarantine").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_winning_update_keeps_its_unchanged_large_value() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table toasted (id int primary key, v text, large text)").await;
    cluster.node(1).sql("alter table toasted alter large set storage external").await;
    let rows = "insert into toasted select i, 'old', repeat(md5('old' || i), 2000) from generate_series(1, 3) i";
    cluster.node(1).sql(rows).await;
    cluster.all_show("select count(*) from toasted", &["3"]).await;
    concurrently(
        &cluster,
        &[
            (1, "update toasted set large = repeat('changed', 3000) where id = 1"),
            (2, "update toasted set v = 'later' where id = 1"),
            (1, "delete from toasted where id = 2"),
            (3, "update toasted set v = 'later' where id = 2"),
        ],
    )
    .await;
    let expected = "select id, v, large = repeat(md5('old' || id), 2000) from toasted order by id";
    cluster.all_show(expected, &["1|later|t", "2|later|t", "3|old|t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_is_fetched_once_its_origin_responds_again() {
    let (cluster, _turn) = cluster().await;
    let (here, origin) = (cluster.node(1), cluster.node(3));
    here.sql("create table awaited (id int primary key, v text, large text)").await;
    here.sql("alter table awaited alter large set storage external").await;
    here.sql("insert into awaited values (1, 'old', repeat(md5('old'), 2000))").await;
    cluster.all_show("select count(*) from awaited", &["1"]).await;
    for node in cluster.nodes() {
        node.pause_idle_agent().await;
    }
    here.sql("delete from awaited").await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    origin.sql("update awaited set v = 'later'").await;
    let holder = here.session().await;
    holder.batch_execute("begin; lock table awaited in exclusive mode").await.unwrap();
    for node in cluster.nodes() {
        node.resume();
    }
    // The update has arrived; the omitted value is requested when the origin is unresponsive again.
    let held = "select count(*) from pg_stat_activity
                where application_name = 'synapsedb apply 3' and wait_event_type = 'Lock'";
    eventually("the update is held back", NOTICED, async || agent(here).shows(held, &["1"]).await)
        .await;
    origin.pause_agent();
    holder.batch_execute("commit").await.unwrap();
    let kept = "select kind, sqlstate from synapsedb.quarantine where table_name = 'awaited'";
    eventually("it waits in quarantine", NOTICED, async || {
        here.shows(kept, &["update|SY002"]).await
    })
    .await;
    origin.resume();
    let row = "select id, v, large = repeat(md5('old'), 2000) from awaited";
    cluster.all_show(row, &["1|later|t"]).await;
    cluster.all_show(kept, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_composite_with_a_null_field_passes_the_slow_path() {
    let (cluster, _turn) = cluster().await;
    cluster
        .node(1)
        .sql(
            "create type slow_pair as (a int, b text);
             create table composed (id int primary key, p slow_pair, v text, w text);
             create table carried (id int primary key, p slow_pair, v text);
             insert into composed select n, row(n, null)::slow_pair, 'old', 'old' from generate_series(1, 3) n;
             insert into composed values (4, null, 'old', 'old'), (5, row(null, null), 'old', 'old');
             insert into carried values (1, row(1, null), 'old'), (2, row(null, null), 'old'), (3, null, 'old');
             select synapsedb.set_policy('composed', 'merge_columns')",
        )
        .await;
    let policy = "select policy from synapsedb.policies() where relation = to_regclass('composed')";
    cluster.all_show(policy, &["merge_columns"]).await;
    cluster.all_show("select count(*) from carried", &["3"]).await;
    concurrently(
        &cluster,
        &[
            // The columns of two writers are merged into one row; columns that neither changed are kept.
            (1, "update composed set v = 'one'"),
            (2, "update composed set w = 'two' where id <> 2"),
            (2, "update composed set p.b = null, p.a = 20 where id = 2"),
            // The row that moves is the one that is here.
            (1, "update carried set id = id + 10"),
            (3, "update carried set v = 'three' where id = 3"),
        ],
    )
    .await;
    cluster.assert_equal_rows().await;
    let rows = "select id, p::text, p is null, num_nulls(p), v, w from composed order by id";
    let expected = [
        "1|(1,)|f|0|one|two",
        "2|(20,)|f|0|one|old",
        "3|(3,)|f|0|one|two",
        "4||t|1|one|two",
        "5|(,)|t|0|one|two",
    ];
    cluster.all_show(rows, &expected).await;
    let rows = "select id, p::text, num_nulls(p) from carried where id in (11, 12) order by id";
    cluster.all_show(rows, &["11|(1,)|0", "12|(,)|0"]).await;
}

/// Node 1 has deleted row 1 of `table`, and briefly held the unique value of row 8. It decodes this while node 2's
/// older inserts of both rows are about to commit there, blocked by the returned session.
async fn delete_under_an_insert_on_its_way(
    cluster: &Cluster,
    table: &str,
) -> synapsedb_dev::client::Session {
    let (here, origin) = (cluster.node(1), cluster.node(2));
    here.sql(&format!("create table {table} (id int primary key, v text unique)")).await;
    here.sql(&format!("insert into {table} values (2, 'held')")).await;
    cluster.all_show(&format!("select count(*) from {table}"), &["1"]).await;
    // What node 2 has not seen of node 3 is later than row 2 then: its transaction is not looked at closely.
    cluster.node(3).sql(&format!("insert into {table} values (4, 'seen')")).await;
    cluster.all_show(&format!("select count(*) from {table}"), &["2"]).await;
    origin.pause_idle_agent().await;
    let insert = format!("insert into {table} values (1, 'older'), (8, 'taken')");
    origin
        .sql(&format!("begin; {insert}; update {table} set v = 'two' where id = 2; commit"))
        .await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    here.pause_decoding().await;
    let holder = here.session().await;
    holder
        .batch_execute(&format!("begin; select from {table} where id = 2 for update"))
        .await
        .unwrap();
    here.sql(&format!("insert into {table} values (1, 'later')")).await;
    here.sql(&format!("insert into {table} values (7, 'taken')")).await;
    here.sql(&format!("delete from {table} where id in (1, 7)")).await;
    origin.resume();
    let held = "select count(*) from pg_stat_activity
                where application_name = 'synapsedb apply 2' and wait_event_type = 'Lock'";
    eventually("the insert is held back", NOTICED, async || agent(here).shows(held, &["1"]).await)
        .await;
    here.resume_decoding().await;
    // This follows the delete, so a node that has it also has the delete.
    here.sql(&format!("insert into {table} values (3, 'behind')")).await;
    let behind = format!("select count(*) from {table} where id = 3");
    eventually("the delete is decoded", NOTICED, async || {
        cluster.node(3).shows(&behind, &["1"]).await
    })
    .await;
    // A check that runs immediately, and therefore too early, has run by now.
    tokio::time::sleep(Duration::from_millis(300)).await;
    holder
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_decoded_while_an_older_insert_is_in_flight_removes_the_row() {
    let (cluster, _turn) = cluster().await;
    let holder = delete_under_an_insert_on_its_way(&cluster, "on_its_way").await;
    holder.batch_execute("commit").await.unwrap();
    cluster.all_show("select id from on_its_way order by id", &["2", "3", "4"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_lost_to_a_local_write_is_removed_even_after_a_restart() {
    let (cluster, _turn) = cluster().await;
    let holder = delete_under_an_insert_on_its_way(&cluster, "not_looked_at").await;
    let here = cluster.node(1);
    // Locks the table as soon as the insert has committed, so that the row remains for now.
    let table_holder = here.session().await;
    let lock = "begin; lock table not_looked_at in share mode";
    let (locked, held_back) = tokio::join!(table_holder.batch_execute(lock), async {
        let waits = "select count(*) from pg_locks
                     where locktype = 'relation' and mode = 'ShareLock' and not granted";
        eventually("the table is waited for", NOTICED, async || here.shows(waits, &["1"]).await)
            .await;
        holder.batch_execute("commit").await
    });
    locked.and(held_back).unwrap();
    let rows = "select id, v from not_looked_at where id in (1, 8) order by id";
    let older = ["1|older", "8|taken"];
    eventually("the insert commits", NOTICED, async || here.shows(rows, &older).await).await;
    // The write has been decoded once a later write has been.
    here.sql("create table upon_it (id int primary key)").await;
    cluster.all_show("select count(*) from upon_it", &["0"]).await;
    here.kill_agent();
    here.start();
    cluster.wait_ready().await;
    here.shows(rows, &older).await.unwrap();
    table_holder.batch_execute("commit").await.unwrap();
    cluster.all_show("select id from not_looked_at order by id", &["2", "3", "4"]).await;
}

/// The children that lost a parent, in a node's log: child, parent, their writers, and whether their times are logged.
const BEREAVED: &str =
    "select table_name, local_row ->> 'id', remote_row ->> 'id', local_node, remote_node,
        key ->> 'id', local_time is not null, remote_time is not null
    from synapsedb.conflict where type = 'foreign_key' and resolution = 'keep_child'
        and table_name like 'bereaved%' order by table_name, (local_row ->> 'id')::int";

async fn all_tell(cluster: &Cluster, expected: &[&str]) {
    for node in cluster.nodes() {
        eventually("who lost a parent is told", NOTICED, async || {
            node.shows(BEREAVED, expected).await
        })
        .await;
    }
    // No further entries, such as duplicates, are logged later.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for node in cluster.nodes() {
        node.shows(BEREAVED, expected).await.unwrap();
    }
}

/// Parents and children of every kind.
const FAMILIES: &str = "
    create table parents_that_go (id int primary key, v text);
    create table bereaved (id int primary key, parent int references parents_that_go on delete cascade);
    create table parts_that_go (id int primary key) partition by range (id);
    create table parts_that_go_1 partition of parts_that_go for values from (0) to (100);
    create table bereaved_parts (id int, parent int references parts_that_go, primary key (id, parent))
    partition by list (parent);
    create table bereaved_parts_1 partition of bereaved_parts for values in (1, 2);
    create table emptied_parents (id int primary key);
    create table bereaved_by_truncate (id int primary key, parent int references emptied_parents);
    create table rivals (id int primary key, name text unique);
    create table bereaved_by_rivals (id int primary key, parent int references rivals);
    create extension if not exists citext;
    create extension if not exists ltree;
    create table named_parents (id citext, path ltree, primary key (id, path));
    create table named_children (id int primary key, parent citext, path ltree,
        foreign key (parent, path) references named_parents);
    insert into named_parents values ('a', 'x.y'), ('b', 'x.y');
    insert into parents_that_go select n, 'old' from generate_series(1, 6) n;
    insert into parts_that_go values (1), (2);
    insert into emptied_parents values (1), (2)";

/// The writes that are made while the nodes cannot see each other.
const APART: &[(u16, &str)] = &[
    // The delete first, the child first, and a key that changes.
    (1, "delete from parents_that_go where id = 1"),
    (2, "insert into bereaved values (11, 1)"),
    (3, "insert into bereaved values (12, 2)"),
    (1, "delete from parents_that_go where id = 2"),
    (2, "update parents_that_go set id = 30 where id = 3"),
    (3, "insert into bereaved values (13, 3)"),
    // A child without a parent, and children of parents that remain.
    (2, "insert into bereaved values (14, null)"),
    (3, "insert into bereaved values (15, 5)"),
    (1, "delete from parents_that_go where id = 6"),
    (1, "insert into parents_that_go values (6, 'again')"),
    (3, "insert into bereaved values (16, 6)"),
    // Equal keys with different texts.
    (1, "delete from named_parents where id = 'a'"),
    (2, "insert into named_children values (1, 'A', 'x.y'), (2, 'B', 'x.y')"),
    // Between partitions, and by a truncate.
    (1, "delete from parts_that_go where id = 1"),
    (2, "insert into bereaved_parts values (1, 1), (2, 2)"),
    (3, "truncate emptied_parents cascade"),
    (2, "insert into bereaved_by_truncate values (1, 1)"),
    // A parent is removed because another parent takes its unique value.
    (1, "insert into rivals values (1, 'same')"),
    (1, "insert into bereaved_by_rivals values (1, 1)"),
    (2, "insert into rivals values (2, 'same')"),
    (2, "insert into bereaved_by_rivals values (2, 2)"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_child_row_survives_a_concurrent_parent_delete_and_every_node_reports_it() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql(FAMILIES).await;
    cluster.all_show("select count(*) from emptied_parents", &["2"]).await;
    concurrently(&cluster, APART).await;
    let children = "select id, parent from bereaved order by id";
    cluster.all_show(children, &["11|1", "12|2", "13|3", "14|", "15|5", "16|6"]).await;
    cluster.assert_equal_rows().await;
    let expected = [
        "bereaved|11|1|2|1|11|t|t",
        "bereaved|12|2|3|1|12|t|t",
        "bereaved|13|3|3|2|13|t|t",
        "bereaved_by_rivals|1|1|1|2|1|t|t",
        "bereaved_by_truncate|1|1|2||1|t|f",
        "bereaved_parts|1|1|2|1|1|t|t",
    ];
    all_tell(&cluster, &expected).await;
    let named = "select key ->> 'id' from synapsedb.conflict where table_name = 'named_children'";
    cluster.all_show(named, &["1"]).await;
    let counted = cluster
        .node(3)
        .metric(
            "synapsedb_replication_conflicts_total",
            "kind=\"foreign_key\",table=\"public.bereaved\"",
        )
        .await;
    assert!(counted >= 3.0, "{counted}");
    let (code, text, error) =
        crate::repl::run(&cluster, &["conflicts", "ls"], &["--type", "foreign_key", "--node", "2"]);
    assert!(code == 0 && text.contains("public.bereaved_parts"), "{text}{error}");

    // A write that has seen the delete is refused locally and is not a conflict; a restart logs nothing again.
    let refused = cluster.node(3).server().sqlstate("insert into bereaved values (17, 1)").await;
    assert_eq!(refused, "23503");
    cluster.node(2).kill_agent();
    cluster.node(2).start();
    cluster.wait_ready().await;
    cluster.node(2).sql("insert into bereaved values (18, 5)").await;
    cluster.all_show("select count(*) from bereaved", &["7"]).await;
    all_tell(&cluster, &expected).await;
}

/// Indexes whose values only the server computes.
#[tokio::test(flavor = "multi_thread")]
async fn the_later_row_wins_under_partial_indexes_and_exclusion_constraints() {
    let (cluster, _turn) = cluster().await;
    cluster
        .node(1)
        .sql(
            "create table accounts_by_mail (id int primary key, mail text, gone bool not null default false);
             create unique index on accounts_by_mail (lower(mail)) where not gone;
             create table bookings (id int primary key, during int4range, exclude using gist (during with &&));
             insert into accounts_by_mail values (1, 'old@x', true)",
        )
        .await;
    cluster.all_show("select count(*) from accounts_by_mail", &["1"]).await;
    concurrently(
        &cluster,
        &[
            (1, "insert into accounts_by_mail values (2, 'Ann@x')"),
            (2, "insert into accounts_by_mail values (3, 'ann@X')"),
            (3, "insert into accounts_by_mail values (4, 'bea@x')"),
            (3, "insert into bookings values (1, '[1,5)')"),
            (1, "insert into bookings values (2, '[4,8)')"),
            (2, "insert into bookings values (3, '[8,9)')"),
        ],
    )
    .await;
    cluster.all_show("select id from accounts_by_mail order by id", &["1", "3", "4"]).await;
    cluster.all_show("select id from bookings order by id", &["2", "3"]).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_lost_on_any_index_is_removed_even_if_the_winner_is_already_gone() {
    let (cluster, _turn) = cluster().await;
    let kinds = [
        ("by_part", "create unique index on by_part (v) where id > 0"),
        ("by_expression", "create unique index on by_expression (lower(v))"),
        ("by_exclusion", "alter table by_exclusion add exclude (v with =)"),
        ("by_generated", "create unique index on by_generated (g)"),
        ("by_generated_part", "create unique index on by_generated_part (g) where id > 0"),
        ("by_null", "create unique index on by_null (nullif(v, 'x')) nulls not distinct"),
    ];
    for (table, index) in kinds {
        let columns = "id int primary key, v text, g text generated always as (upper(v)) stored";
        let rows = format!("insert into {table} values (1, 'a'), (2, 'b')");
        cluster.node(1).sql(&format!("create table {table} ({columns}); {index}; {rows}")).await;
        let all = format!("select id || v from {table} order by id");
        cluster.all_show(&all, &["1a", "2b"]).await;
        let put = |id: u8| format!("insert into {table} values ({id}, 'x')");
        concurrently(
            &cluster,
            &[(1, &put(3)), (2, &put(4)), (2, &format!("delete from {table} where id = 4"))],
        )
        .await;
        let lost = format!(
            "select local_row ->> 'id' from synapsedb.conflict where table_name = '{table}' and type = 'unique'"
        );
        eventually("the row is in the log", NOTICED, async || {
            cluster.node(1).shows(&lost, &["3"]).await
        })
        .await;
        // The later write is never applied on node 1, which has a still later write of that row.
        let set = |v: &str| format!("update {table} set v = '{v}' where id = 2");
        cluster.node(2).sql(&set("c")).await;
        cluster.all_show(&all, &["1a", "2c"]).await;
        concurrently(&cluster, &[(1, &put(5)), (2, &set("x")), (1, &set("d"))]).await;
        cluster.all_show(&all, &["1a", "2d"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_omits_a_large_value_is_checked_for_conflicts_on_every_index() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create domain needed as text not null").await;
    for (table, index) in [
        ("beside_large", "lower(v)"),
        ("of_large", "v, md5(large)"),
        ("generated_of_large", "v, g"),
    ] {
        let put = |id: u8, v: &str| {
            format!("insert into {table} values ({id}, '{v}', repeat('long', 3000))")
        };
        let made = format!(
            "create table {table} (id int primary key, v text, large needed,
                                   g text generated always as (md5(large)) stored);
             alter table {table} alter large set storage external; create unique index on {table} ({index}); {}",
            put(1, "a")
        );
        cluster.node(1).sql(&made).await;
        let all = format!("select id || v from {table} order by id");
        cluster.all_show(&all, &["1a"]).await;
        let set = |v: &str| format!("update {table} set v = '{v}' where id = 1");
        concurrently(&cluster, &[(1, &put(2, "x")), (2, &set("x"))]).await;
        cluster.all_show(&all, &["1x"]).await;
        // The same holds if the update has lost to a still later update.
        concurrently(&cluster, &[(1, &put(3, "y")), (2, &set("y")), (1, &set("z"))]).await;
        cluster.all_show(&all, &["1z"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_written_after_a_savepoint_are_attributed_to_their_transaction() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table nested (id int primary key, v text unique)").await;
    cluster.all_show("select count(*) from nested", &["0"]).await;
    // Node 1 receives the others' writes only after it knows of a much later commit of its own.
    let holder = cluster.node(1).session().await;
    holder.rows("begin; insert into nested values (9, 'held')").await.unwrap();
    concurrently(
        &cluster,
        &[
            (1, "begin; savepoint s; insert into nested values (1, 'x'); commit"),
            (2, "insert into nested values (9, 'held'), (2, 'x')"),
            (1, "select pg_sleep(1.5); insert into nested values (2, 'y')"),
        ],
    )
    .await;
    let has_all = async || cluster.node(2).shows("select v from nested where id = 2", &["y"]).await;
    eventually("node 1 has published", NOTICED, has_all).await;
    drop(holder);
    cluster.all_show("select id || v from nested order by id", &["2y", "9held"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_load_that_follows_conflicts_is_not_applied_row_by_row() {
    let (cluster, _turn) = cluster().await;
    cluster.node(1).sql("create table loaded (id int primary key)").await;
    cluster.all_show("select count(*) from loaded", &["0"]).await;
    let statements = [
        (1, "insert into loaded values (-1)"),
        (1, "insert into loaded values (-2)"),
        (1, "insert into loaded select generate_series(1, 100000)"),
        (2, "insert into loaded values (-1), (-2)"),
    ];
    concurrently(&cluster, &statements).await;
    // Row by row, each change has its own subtransaction.
    cluster.all_show("select count(distinct xmin::text) from loaded where id > 0", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_a_unique_conflict_deletes_is_kept_whole_until_it_is_dismissed() {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("replication.conflict_rows_max", 1);
    }
    cluster.start().await;
    let table = "create table people (id int generated always as identity primary key, mail text unique, doc json,
            nothing jsonb, absent jsonb, amount numeric, marks int[], twice int generated always as (id * 2) stored);
        create table twins (id int primary key)";
    cluster.node(1).sql(table).await;
    cluster.all_show("table twins", &[]).await;
    let loser = r#"insert into people overriding system value values
        (1, 'a@b', '{"b": "it''s \\", "b":  2}', 'null', null, 0.12345678901234567890123, '[0:1]={1,2}')"#;
    let row =
        cluster.node(1).value(&format!("begin; {loser} returning people::text; rollback")).await;
    let winner = "insert into people (id, mail) overriding system value values (2, 'a@b')";
    concurrently(&cluster, &[(1, loser), (2, winner)]).await;
    cluster.all_show("select id from people", &["2"]).await;
    let twins = "insert into twins values (1), (2), (3)";
    concurrently(&cluster, &[(1, twins), (2, twins)]).await;
    let log = "select type from synapsedb.conflict order by id";
    let kinds = "select distinct type from synapsedb.conflict order by 1";
    eventually("the other conflicts are logged", NOTICED, async || {
        cluster.node(1).shows(kinds, &["insert_insert", "unique"]).await
    })
    .await;
    for node in cluster.nodes() {
        node.agent_server().sql("update synapsedb.conflict set at = at - interval '1 year'").await;
    }
    eventually("the other conflicts have expired", NOTICED, async || {
        cluster.node(1).shows(log, &["unique"]).await
    })
    .await;
    crate::failover::says(&cluster, &["status"], "node 1: unique conflicts have deleted 1 row(s)")
        .await;
    crate::failover::says(&cluster, &["status"], "HEALTHY").await;
    assert!(cluster.command(&["conflicts", "ls", "--kept"]).contains("public.people"));

    let exported = cluster.command(&["conflicts", "export"]);
    assert_eq!(exported.matches("insert into").count(), 1, "{exported}");
    cluster.node(1).sql(&format!("delete from people; {exported}")).await;
    cluster.all_show("select people::text from people", &[&row]).await;

    assert!(crate::failure(&cluster, &["conflicts", "dismiss", "1/1000"]).contains("keeps no row"));
    let dismissed = cluster.command(&["conflicts", "dismiss", "--all"]);
    assert!(dismissed.contains("Dismissed 1 row(s) on node 1."), "{dismissed}");
    assert_eq!(cluster.command(&["conflicts", "export"]).trim(), "");
    assert!(!crate::repl::run(&cluster, &["status"], &[]).1.contains("unique conflicts"));
}
