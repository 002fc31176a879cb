//! Row changes on one node are replicated to the others: keys, missing keys, truncates, foreign keys, triggers.

use synapsedb_dev::place::available_bytes;

use crate::{cluster, shared};

#[tokio::test(flavor = "multi_thread")]
async fn keys_can_change() {
    let cluster = shared().await;
    cluster.node(1).sql("create table keyed (a int, b text, v int, primary key (a, b))").await;
    cluster.node(1).sql("insert into keyed values (1, 'x', 1), (2, 'y', 2), (3, 'z', 3)").await;
    cluster.all_show("select count(*) from keyed", &["3"]).await;
    cluster.node(2).sql("update keyed set a = a + 10, b = b || b where a < 3").await;
    cluster
        .all_show("select a, b, v from keyed order by a", &["3|z|3", "11|xx|1", "12|yy|2"])
        .await;
    cluster.node(3).sql("delete from keyed where a = 11").await;
    cluster.all_show("select a from keyed order by a", &["3", "12"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_without_column_values_are_replicated() {
    let cluster = shared().await;
    for (table, columns) in
        [("no_columns", ""), ("only_generated", "one int generated always as (1) stored")]
    {
        let count = format!("select count(*) from {table}");
        let session = cluster.node(1).session().await;
        session.rows(&format!("create table {table} ({columns})")).await.unwrap();
        session
            .rows(&format!("insert into {table} select from generate_series(1, 500)"))
            .await
            .unwrap();
        session
            .rows(&format!("begin; insert into {table} default values; commit;").repeat(100))
            .await
            .unwrap();
        cluster.all_show(&count, &["600"]).await;
        cluster
            .node(2)
            .sql(&format!("delete from {table} where ctid in (select ctid from {table} limit 50)"))
            .await;
        cluster.all_show(&count, &["550"]).await;
        cluster.node(3).sql(&format!("truncate {table}")).await;
        cluster.all_show(&count, &["0"]).await;
    }
}

/// Many updates and deletes of one transaction are batched into few statements, with the same effect as individually.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_updates_and_deletes_the_same_rows_as_at_its_origin() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table bulk (
                 a int, b text, v numeric(12, 2), note text, day date, doc jsonb, primary key (a, b));
             alter table bulk alter note set storage external;
             create table bulk_places (id int primary key, place int unique);
             create table bulk_keyless (id int, v int);
             insert into bulk
             select i, 'b' || i % 7, i, repeat(md5(i::text), 100 * (i % 2)), date '2026-01-01' + i, '{}'
             from generate_series(1, 3000) i;
             insert into bulk_places select i, i from generate_series(1, 500) i;
             insert into bulk_keyless select i, i from generate_series(1, 20) i",
        )
        .await;
    cluster.all_show("select count(*) from bulk_keyless", &["20"]).await;
    // Rows that change twice, keys that change, unchanged values, and unique values that become free midway.
    cluster
        .node(2)
        .sql(
            "begin;
             update bulk set v = v + 1, note = null where a % 3 = 0;
             update bulk set v = v * 2 where a % 2 = 0;
             update bulk set doc = jsonb_build_object('a', a), day = null where a <= 1000;
             update bulk set a = -a where a % 10 = 0;
             delete from bulk where a > 0 and a % 7 = 0;
             insert into bulk select i, 'again', 0, null, null, null from generate_series(7, 700, 7) i;
             update bulk set v = v + 1 where b = 'again';
             update bulk_places set place = place - 1;
             delete from bulk_places where id > 400;
             update bulk_keyless set v = 0 where id <= 10;
             delete from bulk_keyless where id > 15;
             commit",
        )
        .await;
    let rows = "select count(*), sum(v), md5(string_agg(bulk::text, ';' order by a, b)),
                       (select count(*) || '|' || sum(place) from bulk_places),
                       (select count(*) || '|' || sum(v) from bulk_keyless)
                from bulk";
    cluster.all_show_as(2, rows).await;
    cluster.all_show("select count(*), sum(place) from bulk_places", &["400|79800"]).await;
    cluster.all_show("select count(*), sum(v) from bulk_keyless", &["15|65"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_without_a_primary_key_is_replicated_by_full_row_values() {
    let cluster = shared().await;
    cluster.node(1).sql("create table keyless (a int, b text)").await;
    cluster.node(1).sql("insert into keyless values (1, 'x'), (1, 'x'), (2, null), (3, 'z')").await;
    cluster.all_show("select a, b from keyless order by a", &["1|x", "1|x", "2|", "3|z"]).await;
    cluster.node(2).sql("update keyless set b = 'was null' where a = 2").await;
    cluster.all_show("select b from keyless where a = 2", &["was null"]).await;
    cluster
        .node(2)
        .sql("delete from keyless where ctid = (select min(ctid) from keyless where a = 1)")
        .await;
    cluster.all_show("select a, b from keyless order by a", &["1|x", "2|was null", "3|z"]).await;
    cluster.node(3).sql("delete from keyless where a = 3").await;
    cluster.all_show("select a from keyless order by a", &["1", "2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn truncates_reach_every_table_they_name() {
    let cluster = shared().await;
    let tables = "create table emptied (id serial primary key, v int);
                  create table emptied_child (id int primary key, parent int references emptied (id))";
    cluster.node(1).sql(tables).await;
    cluster
        .node(1)
        .sql(
            "insert into emptied (id, v) values (1, 1), (2, 2);
             insert into emptied_child values (1, 1)",
        )
        .await;
    cluster.all_show("select count(*) from emptied_child", &["1"]).await;
    cluster.node(2).sql("truncate emptied cascade").await;
    cluster
        .all_show(
            "select (select count(*) from emptied), (select count(*) from emptied_child)",
            &["0|0"],
        )
        .await;
    cluster.node(3).sql("insert into emptied (v) values (3)").await;
    cluster.all_show("select v from emptied", &["3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_keys_hold_on_every_node() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table parents (id int primary key);
             create table children (id int primary key, parent int references parents (id) on delete cascade)",
        )
        .await;
    cluster
        .node(1)
        .sql(
            "insert into parents values (1), (2);
             insert into children values (1, 1), (2, 1), (3, 2)",
        )
        .await;
    cluster.all_show("select count(*) from children", &["3"]).await;
    cluster.node(2).sql("delete from parents where id = 1").await;
    cluster.all_show("select id, parent from children", &["3|2"]).await;
    assert_eq!(
        cluster.node(3).server().sqlstate("insert into children values (9, 9)").await,
        "23503"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn triggers_fire_once_where_the_row_was_written() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table watched (id int primary key, v int);
             create table watched_log (id int primary key, note text);
             create function watched_note() returns trigger language plpgsql as
             $$ begin insert into watched_log values (new.id, 'seen'); return new; end $$;
             create trigger watched_note after insert on watched for each row execute function watched_note()",
        )
        .await;
    cluster.all_show("select count(*) from pg_trigger where tgname = 'watched_note'", &["1"]).await;
    cluster.node(2).sql("insert into watched values (1, 1), (2, 2)").await;
    // If the trigger fired again on the other nodes, its insert would violate the log's key and stop the stream.
    cluster.all_show("select id, note from watched_log order by id", &["1|seen", "2|seen"]).await;
    cluster.node(3).sql("insert into watched values (3, 3)").await;
    cluster.all_show("select count(*) from watched_log", &["3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_that_follows_an_insert_of_another_node_is_not_lost() {
    let cluster = shared().await;
    cluster.node(1).sql("create table followed (id int primary key, v text)").await;
    cluster.all_show("select count(*) from followed", &["0"]).await;
    for id in 1..=50 {
        cluster.node(1).sql(&format!("insert into followed values ({id}, 'first')")).await;
        let seen = format!("select v from followed where id = {id}");
        synapsedb_dev::eventually("node 2 has the row", crate::NOTICED, async || {
            cluster.node(2).shows(&seen, &["first"]).await
        })
        .await;
        cluster.node(2).sql(&format!("update followed set v = 'second' where id = {id}")).await;
    }
    cluster.all_show("select v, count(*) from followed group by v", &["second|50"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_write_of_one_row_wins_everywhere() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table contested (id int primary key, v text);
             insert into contested values (1, 'start')",
        )
        .await;
    cluster.all_show("select v from contested", &["start"]).await;
    let sessions = [
        cluster.node(1).session().await,
        cluster.node(2).session().await,
        cluster.node(3).session().await,
    ];
    for round in 1..=30 {
        let [first, second, third] =
            [1, 2, 3].map(|node| format!("update contested set v = 'node {node} round {round}'"));
        let (one, two, three) = tokio::join!(
            sessions[0].rows(&first),
            sessions[1].rows(&second),
            sessions[2].rows(&third),
        );
        // A row that is being applied may be locked for a moment, never refused.
        one.and(two).and(three).unwrap();
    }
    synapsedb_dev::eventually(
        "all nodes hold the same winner",
        synapsedb_dev::cluster::EQUAL_TIMEOUT,
        async || {
            let winner = cluster.node(1).value("select v from contested").await;
            for node in cluster.nodes() {
                node.shows("select v from contested", &[&winner]).await?;
            }
            if winner.ends_with("round 30") {
                Ok(())
            } else {
                Err(format!("the winner is {winner}"))
            }
        },
    )
    .await;
}

/// A keyless row is found by its values in their types' text form, which may differ from a cast to text.
#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_are_found_by_values_of_every_kind() {
    let cluster = shared().await;
    let columns = [
        ("bool", "true"),
        ("char(8)", "'a'"),
        ("inet", "'10.0.0.1'"),
        ("cidr", "'10.0.0.0/8'"),
        ("timestamptz", "'2026-07-01 12:00:00.5+02'"),
        ("interval", "'1 month -3 days'"),
        ("\"char\"", "'x'"),
        ("bytea", "'\\x00ff'"),
        ("float8", "0.1::float8 + 0.2"),
        ("money", "12.5"),
        ("xml", "'<a/>'"),
        ("json", "'{\"a\":  1}'"),
        ("int4range", "'[1,5)'"),
        ("text[]", "array['a b', null, '\"']"),
        ("point", "'(1,2)'"),
        ("name", "'n'"),
        ("keyless_pair", "row(1, null)::keyless_pair"),
    ];
    cluster.node(1).sql("create type keyless_pair as (a int, b text)").await;
    let types: Vec<_> = (0..).zip(&columns).map(|(n, (kind, _))| format!("c{n} {kind}")).collect();
    let values: Vec<_> = columns.iter().map(|(_, value)| *value).collect();
    let (types, values) = (types.join(", "), values.join(", "));
    cluster.node(1).sql(&format!("create table keyless_kinds (n int, {types})")).await;
    let insert =
        format!("insert into keyless_kinds select n, {values} from generate_series(1, 3) n");
    cluster.node(1).sql(&insert).await;
    cluster.all_show("select n from keyless_kinds order by n", &["1", "2", "3"]).await;
    cluster.node(2).sql("update keyless_kinds set n = 4 where n = 1").await;
    cluster.node(2).sql("delete from keyless_kinds where n = 2").await;
    cluster.all_show("select n from keyless_kinds order by n", &["3", "4"]).await;
    // The same holds when one statement writes many rows.
    cluster.node(3).sql("update keyless_kinds set n = n + 10").await;
    cluster.all_show("select n from keyless_kinds order by n", &["13", "14"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parent_and_child_table_rows_with_the_same_key_are_distinct() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table settlement (id int primary key, name text);
             create table capital (state text, primary key (id)) inherits (settlement);
             create table settled_log (id int, name text); create table capital_log () inherits (settled_log);
             insert into settlement values (1, 'village'), (2, 'hamlet');
             insert into capital values (1, 'city', 'x'), (2, 'town', 'y');
             insert into settled_log values (1, 'same'); insert into capital_log values (1, 'same')",
        )
        .await;
    cluster.all_show("select count(*) from settlement", &["4"]).await;
    cluster.all_show("select count(*) from settled_log", &["2"]).await;
    let node = cluster.node(2);
    node.sql("update only settlement set name = 'grown' where id = 1").await;
    node.sql("delete from only settlement where id = 2").await;
    node.sql("delete from capital_log").await;
    let rows = "select tableoid::regclass, id, name from settlement order by id, name";
    cluster.all_show(rows, &["capital|1|city", "settlement|1|grown", "capital|2|town"]).await;
    cluster.all_show("select tableoid::regclass from settled_log", &["settled_log"]).await;
}

/// Keys for which PostgreSQL does not report which row has changed, or reports less than the full key.
#[tokio::test(flavor = "multi_thread")]
async fn rows_with_any_kind_of_primary_key_are_updated_and_deleted_on_all_nodes() {
    let cluster = shared().await;
    let keys = [
        ("steps", "id int primary key deferrable initially deferred, v text"),
        ("including", "id int, v text, primary key (id) include (v)"),
        ("doubled", "id int, v text, twice int generated always as (id * 2) stored primary key"),
        ("unnamed", "id int primary key, v text"),
        ("otherwise_named", "id int primary key, v text not null unique"),
    ];
    for (name, columns) in keys {
        cluster.node(1).sql(&format!("create table keyed_{name} ({columns})")).await;
    }
    cluster
        .node(1)
        .sql(
            "alter table keyed_unnamed replica identity nothing;
             alter table keyed_otherwise_named replica identity using index keyed_otherwise_named_v_key",
        )
        .await;
    for (name, _) in keys {
        let insert =
            format!("insert into keyed_{name} (id, v) values (1, 'a'), (2, 'b'), (3, 'c')");
        cluster.node(1).sql(&insert).await;
        cluster.all_show(&format!("select count(*) from keyed_{name}"), &["3"]).await;
        let change = format!(
            "update keyed_{name} set v = 'B' where id = 2; delete from keyed_{name} where id = 3;
             update keyed_{name} set id = 9 where id = 1"
        );
        cluster.node(2).sql(&change).await;
        cluster
            .all_show(&format!("select id, v from keyed_{name} order by id"), &["2|B", "9|a"])
            .await;
    }
}

/// While keys are swapped, two rows have the same key.
#[tokio::test(flavor = "multi_thread")]
async fn rows_can_swap_keys_under_a_deferred_primary_key() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table queue_places (place int primary key deferrable initially deferred, who text);
             insert into queue_places select i, 'p' || i from generate_series(1, 6) i",
        )
        .await;
    cluster.all_show("select count(*) from queue_places", &["6"]).await;
    let moved = "update queue_places set place = place % 6 + 1";
    cluster.node(2).sql(moved).await;
    let rows = "select place, who from queue_places order by place, who";
    cluster.all_show(rows, &["1|p6", "2|p1", "3|p2", "4|p3", "5|p4", "6|p5"]).await;
    // All rows are of the same transaction.
    let twice = format!("begin; update queue_places set who = who || '!'; {moved}; commit");
    cluster.node(3).sql(&twice).await;
    cluster.all_show(rows, &["1|p5!", "2|p6!", "3|p1!", "4|p2!", "5|p3!", "6|p4!"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cascading_truncate_includes_referencing_partitions() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create table buyer (id int primary key);
             create table purchase (id int, buyer int references buyer, primary key (id)) partition by range (id);
             create table purchase_1 partition of purchase for values from (0) to (9);
             create unlogged table basket (id int primary key, buyer int references buyer);
             insert into buyer values (1); insert into purchase values (1, 1)",
        )
        .await;
    cluster.all_show("select count(*) from purchase", &["1"]).await;
    cluster.node(1).sql("truncate buyer cascade").await;
    cluster
        .all_show("select (select count(*) from buyer), (select count(*) from purchase)", &["0|0"])
        .await;
    cluster
        .all_show("select count(*) from synapsedb.quarantine where table_name = 'buyer'", &["0"])
        .await;
}

/// A subscription or pglogical that imports data writes under its own replication origin.
#[tokio::test(flavor = "multi_thread")]
async fn rows_replicated_from_outside_the_cluster_reach_all_nodes() {
    let cluster = shared().await;
    cluster.node(1).sql("create table moved_in (id int primary key, v text)").await;
    cluster.all_show("select count(*) from moved_in", &["0"]).await;
    let subscription = cluster.node(2).agent_server().session().await;
    let say = async |sql: &str| match subscription.rows(sql).await {
        Ok(_) => {}
        Err(error) => panic!("{}", synapsedb_dev::client::words(&error)),
    };
    say("select pg_replication_origin_create('moved_in'), pg_replication_origin_session_setup('moved_in')").await;
    say("set session_replication_role = replica").await;
    for (lsn, time, change) in [
        ("0/10", "now() - interval '1 hour'", "insert into moved_in values (1, 'old'), (2, 'old')"),
        ("0/20", "now() - interval '59 minutes'", "update moved_in set v = 'new' where id = 1"),
    ] {
        say(&format!(
            "begin; select pg_replication_origin_xact_setup('{lsn}', {time}); {change}; commit"
        ))
        .await;
    }
    say("select pg_replication_origin_session_reset(), pg_replication_origin_drop('moved_in')")
        .await;
    let rows = "select id, v from moved_in order by id";
    cluster.all_show(rows, &["1|new", "2|old"]).await;
    cluster.node(3).sql("update moved_in set v = 'here' where id = 2").await;
    cluster.node(2).sql("delete from moved_in where id = 1").await;
    cluster.all_show(rows, &["2|here"]).await;
}

/// A function in an index or a check may refer to other functions through its writer's `search_path`.
#[tokio::test(flavor = "multi_thread")]
async fn functions_used_by_a_table_resolve_unqualified_names_during_apply() {
    let cluster = shared().await;
    cluster
        .node(1)
        .sql(
            "create schema spelled; set search_path = spelled, public;
             create function plain_of (t text) returns text language sql immutable as $$ select lower(t) $$;
             create function spelling (t text) returns text language plpgsql immutable as
             $$ begin return plain_of(t) || '.'; end $$;
             create table spelled.words (id int primary key, word text check (spelling(word) <> '.'));
             create index on spelled.words (spelling(word))",
        )
        .await;
    cluster.all_show("select count(*) from spelled.words", &["0"]).await;
    cluster
        .node(1)
        .sql("set search_path = spelled; insert into words values (1, 'A'), (2, 'B')")
        .await;
    cluster.all_show("select count(*) from spelled.words", &["2"]).await;
    cluster
        .node(2)
        .sql("set search_path = spelled; update words set word = 'C' where id = 2")
        .await;
    cluster.all_show("select id, word from spelled.words order by id", &["1|A", "2|C"]).await;
}

/// After a table rewrite, the original writers of keyless rows are unknown.
#[tokio::test(flavor = "multi_thread")]
async fn a_truncate_empties_a_rewritten_table_without_a_key() {
    let cluster = shared().await;
    let table = "create table retyped (a int, b text); insert into retyped select i, i from generate_series(1, 50) i;
                 alter table retyped alter b type varchar(20)";
    cluster.node(1).sql(table).await;
    for round in 1..=5 {
        cluster.node(2).sql("create table if not exists retyped_beside (id int primary key)").await;
        cluster.node(2).sql(&format!("insert into retyped_beside values ({round})")).await;
        cluster.node(1).sql("truncate retyped; insert into retyped values (1, 'new')").await;
        cluster.all_show("select a, b from retyped", &["1|new"]).await;
    }
}

/// A server cannot send such a row in text form: 8,200 numbers of 131,072 digits are more than 1 GiB.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_whose_text_form_exceeds_the_server_limit_is_replicated() {
    // Each server tries to generate the text.
    if available_bytes().is_some_and(|bytes| bytes < 6 << 30) {
        return crate::skip_on_this_machine("it needs 6 GiB of memory");
    }
    let cluster = cluster(2).await;
    cluster.node(1).sql("create table digits (id int primary key, v numeric[], note text)").await;
    cluster.all_show("select count(*) from digits", &["0"]).await;
    let insert =
        "insert into digits select 1, array_agg(1e131071), 'with ä' from generate_series(1, 8200);
         insert into digits values (2, '{0.50}', 'behind it')";
    cluster.node(1).sql(insert).await;
    let rows = "select id, cardinality(v), v[1] in (1e131071, 0.5), note from digits order by id";
    cluster.all_show(rows, &["1|8200|t|with ä", "2|1|t|behind it"]).await;
    cluster.node(2).sql("update digits set note = 'changed' where id = 1").await;
    cluster.node(1).sql("delete from digits where id = 2").await;
    cluster.all_show(rows, &["1|8200|t|changed"]).await;
}

/// An update can give an identity column its next value; no statement can give it a specific value.
#[tokio::test(flavor = "multi_thread")]
async fn updates_of_identity_columns_are_replicated() {
    let cluster = shared().await;
    let column = "generated always as identity";
    let tables = format!(
        "create table numbered_key (id bigint {column} primary key, v text, large text);
         alter table numbered_key alter large set storage external;
         create table numbered (id int primary key, n bigint {column}, v text);
         create table numbered_keyless (n bigint {column}, v text);"
    );
    cluster.node(2).sql(&tables).await;
    let insert = "insert into numbered_key (v, large) select v, repeat(v, 3000) from unnest(array['a', 'b']) v;
         insert into numbered (id, v) values (1, 'a'), (2, 'b');
         insert into numbered_keyless (v) values ('a'), ('b'), ('b')";
    cluster.node(2).sql(insert).await;
    let update = "update numbered_key set id = default, v = 'c' where v = 'b';
         update numbered_key set v = 'd' where v = 'a';
         update numbered set n = default where id = 1; update numbered set v = 'e' where id = 2;
         update numbered_keyless set n = default, v = 'f' where v = 'a'";
    cluster.node(2).sql(update).await;
    for rows in [
        "select id, v, length(large) from numbered_key order by id",
        "select id, n, v from numbered order by id",
        "select n, v from numbered_keyless order by n",
    ] {
        cluster.all_show_as(2, rows).await;
    }
    let shown = cluster.node(1).rows("select v, length(large) from numbered_key order by v").await;
    assert_eq!(shown, ["c|3000", "d|3000"]);
}
