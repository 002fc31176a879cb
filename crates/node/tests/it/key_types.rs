//! Apply compares keys and unique values with the operators of their indexes.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::conflicts::concurrently;
use crate::{NOTICED, unverified_cluster};

const TYPES: &str = "
    create schema ext; create extension ltree schema ext; create extension citext schema ext;
    create extension hstore schema ext; create extension isn schema ext;
    create type pair as (a int, b ext.citext); create domain label as ext.ltree;
    create type digit as enum ('1', '2', '3', '4', '5', '6', '7', '8', '9'); create domain rank as digit;
    create type span as range (subtype = float8)";

/// A type, and the text of its nth value.
const KEYS: [(&str, &str); 11] = [
    ("ext.ltree", "'a.' || n"),
    ("ext.citext", "'Key' || n"),
    ("ext.hstore", "'a=>' || n"),
    ("ext.ean13", "'40000000000' || n || '?'"),
    ("pair", "'(' || n || ',)'"),
    ("label", "'a.' || n"),
    ("rank", "n::text"),
    ("ext.ltree[]", "'{a,' || n || '}'"),
    ("span", "'[0,' || n || ')'"),
    ("character(3)", "'a' || n"),
    ("regtype", "(15 + n)::text"),
];

/// The statements for every type. `#` is the number of the type, and `@` is its nth value.
fn for_all_types(sql: &str) -> String {
    let statements = KEYS.iter().enumerate().map(|(number, (name, text))| {
        let value = format!("({text})::{name}");
        sql.replace('#', &number.to_string()).replace("TYPE", name).replace('@', &value) + ";"
    });
    statements.collect()
}

async fn assert_converged(cluster: &Cluster) {
    cluster.assert_equal_rows().await;
    cluster.all_show("select reason from synapsedb.quarantine", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_any_type_are_found_on_every_path() {
    let cluster = unverified_cluster(2).await;
    let (one, two) = (cluster.node(1), cluster.node(2));
    one.sql(TYPES).await;
    let tables =
        "create table keyed# (k TYPE primary key, u TYPE unique, n int, v int, large text);
        alter table keyed# alter large set storage external;
        create table keyless# (k TYPE, n int); create index on keyless# (k);
        create table deferred# (k TYPE primary key deferrable, n int)";
    one.sql(&for_all_types(tables)).await;
    // The agents' own rows can conflict when a cluster starts.
    cluster.all_show("table keyed0", &[]).await;
    let slow = async || two.metric("synapsedb_replication_slow_transactions_total", "").await;
    let slow_before = slow().await;
    let fast = "insert into keyed# select @, @, n, 0, repeat('x', 3000) from generate_series(1, 7) n;
        insert into keyless# select k, n from keyed#; update keyless# set n = n + 1; delete from keyless# where n = 2;
        update keyed# set v = 1; delete from keyed# where n = 7; update keyed# set v = 2 where n = 1";
    one.sql(&for_all_types(fast)).await;
    assert_converged(&cluster).await;
    assert_eq!(slow().await, slow_before);

    let earlier = "update keyed# set large = 'lost' where n = 1;
        insert into keyed# select @, (select @ from abs(9) n), n from abs(7) n";
    let later = "update keyed# set v = 3 where n = 1;
        insert into keyed# select @, (select @ from abs(9) n), n from abs(8) n;
        insert into deferred# select k, n from keyed#; update deferred# set n = 0 where n = 1";
    concurrently(&cluster, &[(2, &for_all_types(earlier)), (1, &for_all_types(later))]).await;
    assert_converged(&cluster).await;

    let later = "insert into keyed1 values ('ANN'); delete from keyed1 where n is null";
    concurrently(&cluster, &[(2, "insert into keyed1 values ('ann')"), (1, later)]).await;
    cluster.all_show("select k from keyed1 where n is null", &[]).await;

    updates_use_the_index(&cluster).await;
    seen_rows_are_never_removed(&cluster).await;
}

async fn updates_use_the_index(cluster: &Cluster) {
    let load = "create table mail (k ext.citext primary key, n int); create table log (like mail);
        create index on log (k); insert into mail select n, n from generate_series(1, 2000) n;
        insert into log table mail";
    cluster.node(1).sql(load).await;
    for table in ["mail", "log"] {
        let update = format!("update {table} set n = 0 where n = i; commit");
        cluster
            .node(1)
            .sql(&format!("do $$ begin for i in 901..1000 loop {update}; end loop; end $$"))
            .await;
    }
    let read =
        "select sum(n_tup_upd), sum(seq_tup_read + idx_tup_fetch) < 30000 from pg_stat_user_tables
        where relname in ('mail', 'log')";
    eventually("node 2 has read few rows", NOTICED, async || {
        cluster.node(2).shows(read, &["200|t"]).await
    })
    .await;
}

async fn seen_rows_are_never_removed(cluster: &Cluster) {
    let endpoint = cluster.write_endpoint();
    let is_first_primary = endpoint.value("select node from synapsedb.node").await == "1";
    let peer = cluster.node(if is_first_primary { 2 } else { 1 });
    endpoint.sql("create table seen (id int primary key, a int, b int); insert into seen values (1, 1, 1)").await;
    cluster.all_show("select id from seen", &["1"]).await;
    only_here(
        peer,
        "create unique index on public.seen (a); create unique index on public.seen (abs(b))",
    )
    .await;
    endpoint.sql("insert into seen values (2, 1, 2), (3, 3, -1)").await;
    eventually("the peer quarantines both rows", NOTICED, async || {
        peer.shows("select sqlstate from synapsedb.quarantine", &["23505", "23505"]).await
    })
    .await;
    assert_eq!(peer.rows("select id from seen").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn temporal_keys_and_virtual_columns_are_replicated_on_postgresql_18() {
    let Some(cluster) = crate::cluster_on_18(2, |_| {}).await else { return };
    let tables = "create extension btree_gist;
        create table by_key (id int, room int, during int4range, primary key (room, during without overlaps));
        create table by_unique (like by_key, primary key (id), unique (room, during without overlaps));
        create table item (id int primary key, net int, gross int generated always as (net * 2));
        create table merged (id int primary key); select synapsedb.set_policy('merged', 'merge_columns')";
    cluster.node(1).sql(tables).await;
    cluster.all_show("table merged", &[]).await;
    let generated = "create domain positive as int check (value > 0);
        create table doubled (n int, k int generated always as (n * 2) stored primary key, v positive unique);
        insert into doubled (n, v) values (1, 1); update doubled set v = 2";
    cluster.node(1).sql(generated).await;
    cluster.all_show("table doubled", &["1|2|2"]).await;
    let extended = "create type step as enum ('a', 'c'); create table steps (k step primary key);
        insert into steps values ('c'); alter type step add value 'b' before 'c'; alter type step add value 'd';
        alter table steps alter k set default 'b'; insert into steps values ('d'), (default), ('a')";
    cluster.node(1).sql(extended).await;
    cluster.all_show("select k from steps where k > 'a' order by k", &["b", "c", "d"]).await;
    for table in ["by_key", "by_unique"] {
        let insert = |row| format!("insert into {table} values ({row})");
        concurrently(&cluster, &[(1, &insert("1, 7, '[1,5)'")), (2, &insert("2, 7, '[3,9)'"))])
            .await;
        cluster.all_show(&format!("select id from {table}"), &["2"]).await;
        cluster.node(1).sql(&format!("update {table} set id = 3, during = '[2,8)'")).await;
    }
    for sql in [
        "select synapsedb.set_delta('item', 'net')",
        "alter table merged add twice int generated always as (id * 2)",
    ] {
        let error = format!("{:#}", cluster.node(1).server().try_rows(sql).await.unwrap_err());
        assert!(error.contains("virtual generated column"), "{error}");
    }
    cluster.node(1).sql("insert into item values (1, 1); update item set net = 2").await;
    assert_converged(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_cast_from_text_does_not_change_replicated_values() {
    let cluster = unverified_cluster(2).await;
    let one = cluster.node(1);
    let schema = "
        create type level as enum ('low', 'high', 'other'); create domain known as level;
        create function parse(text) returns level immutable return 'other'::level;
        create function parse(varchar) returns level immutable return 'other'::level;
        create cast (text as level) with function parse(text) as assignment;
        create cast (varchar as level) with function parse(varchar);
        create table keyed (id int, l level, k known, primary key (id, l));
        create table deferred (id int, l level, k known, primary key (l, id) deferrable);
        create table keyless (id int, l level, k known); create index on keyless (l)";
    one.sql(schema).await;
    for table in ["keyed", "deferred", "keyless"] {
        for sql in [
            "insert into # select n, 'low', 'high' from generate_series(1, 40) n",
            "update # set k = 'low' where id <= 20",
            "update # set l = 'high' where id = 1",
            "delete from # where id > 2",
            "alter table # add r level default case when random() < 2 then 'high'::level end",
        ] {
            one.sql(&sql.replace('#', table)).await;
        }
        let rows = ["1|high|low|high", "2|low|low|high"];
        cluster.all_show(&format!("table {table} order by id"), &rows).await;
    }
    assert_converged(&cluster).await;

    let hidden = crate::verify::behind_the_back(cluster.node(2)).await;
    hidden.rows("delete from keyed where id = 2").await.unwrap();
    drop(hidden);
    cluster.command(&["verify", "keyed", "--repair", "--from", "1", "--yes"]);
    cluster.all_show("select l from keyed order by id", &["high", "low"]).await;
}
