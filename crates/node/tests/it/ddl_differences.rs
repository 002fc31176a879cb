//! DDL whose effect is not fully described by its statement leaves all nodes equal, or is rejected.

use synapsedb_dev::cluster::Cluster;
use synapsedb_dev::eventually;

use crate::{NOTICED, shared};

/// Waits until all nodes have the rows that a table has on one node.
async fn assert_rows_of(cluster: &Cluster, node: u16, table: &str) {
    let digest =
        format!("select count(*), md5(string_agg(t::text, ',' order by t::text)) from {table} t");
    cluster.all_show_as(node, &digest).await;
}

/// Waits until all nodes have applied the changes of one node, and have quarantined none that mention `name`.
async fn assert_not_quarantined(cluster: &Cluster, node: u16, name: &str) {
    cluster.node(node).sql(&format!("create table {name}_marker (id int primary key)")).await;
    cluster.all_show(&format!("select count(*) from {name}_marker"), &["0"]).await;
    let quarantined = format!(
        "select reason from synapsedb.quarantine where concat(table_name, statement) ~* '{name}'"
    );
    cluster.all_show(&quarantined, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn set_logged_replaces_the_rows_of_other_nodes() {
    let cluster = shared().await;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    one.sql(
        "create unlogged table staged (id int generated always as identity primary key, note text, day date,
             ratio float8, twice int generated always as (id * 2) stored);
         create unlogged table staged_child (parent int references staged)",
    )
    .await;
    cluster.all_show("select count(*) from staged_child", &["0"]).await;
    two.sql("insert into staged (note) values ('local'); insert into staged_child select id from staged")
        .await;
    // More rows than one statement carries.
    one.sql(
        r"insert into staged (note, day, ratio)
              select E'it''s \\ ' || n, '2020-02-03', n / 3.0 from generate_series(1, 12000) n;
          insert into staged_child values (5), (5), (null)",
    )
    .await;
    one.sql(
        "set datestyle = german; set extra_float_digits = -3; alter table staged set logged;
         alter table staged_child set logged, add column drawn float8 default random()",
    )
    .await;
    cluster.all_show("select count(*) from staged", &["12000"]).await;
    assert_rows_of(&cluster, 1, "staged").await;
    assert_rows_of(&cluster, 1, "staged_child").await;

    two.sql(
        "insert into staged (note) values ('later'); delete from staged_child where parent = 5",
    )
    .await;
    cluster.all_show("select count(*) from staged", &["12001"]).await;
    cluster.all_show("select count(*) from staged_child", &["1"]).await;

    two.sql("alter table staged_child set unlogged; insert into staged_child values (7)").await;
    two.sql("alter table staged_child set logged").await;
    cluster.all_show("select count(*) from staged_child", &["2"]).await;
    assert_rows_of(&cluster, 2, "staged_child").await;
    assert_not_quarantined(&cluster, 2, "staged").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_in_extension_scripts_are_not_replicated_separately() {
    let cluster = shared().await;
    let node = cluster.node(1);
    let version = "select extversion from pg_extension where extname = 'cube'";
    node.sql("create extension cube version '1.2'").await;
    cluster.all_show(version, &["1.2"]).await;
    node.sql("alter extension cube update").await;
    cluster.all_show_as(1, version).await;
    node.sql("drop extension cube").await;
    cluster.all_show(version, &[]).await;
    assert_not_quarantined(&cluster, 1, "cube").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_detach_reaches_all_nodes_with_its_constraint() {
    let cluster = shared().await;
    let node = cluster.node(1);
    node.sql(
        "create table aging (day int primary key) partition by range (day);
         create table aging_0 partition of aging for values from (0) to (10);
         create table aging_1 partition of aging for values from (10) to (20);
         create table aging_2 partition of aging for values from (20) to (30);
         insert into aging select generate_series(0, 29)",
    )
    .await;
    node.sql("alter table aging detach partition aging_0 concurrently").await;
    cluster.all_show("select count(*) from aging", &["20"]).await;

    let (reader, detacher) = (node.session().await, node.session().await);
    reader.rows("begin; select count(*) from aging").await.unwrap();
    let pid = detacher.rows("select pg_backend_pid()").await.unwrap().remove(0);
    let detach = detacher.rows("alter table aging detach partition aging_1 concurrently");
    let cancel = async {
        let pending =
            "select inhdetachpending from pg_inherits where inhrelid = 'aging_1'::regclass";
        eventually("the detach is pending", NOTICED, async || node.shows(pending, &["t"]).await)
            .await;
        node.sql(&format!("select pg_cancel_backend({pid})")).await;
    };
    let (detached, ()) = tokio::join!(detach, cancel);
    assert!(detached.is_err());
    reader.rows("commit").await.unwrap();
    // The interrupted statement has hidden the partition and added its constraint. Any node can finish it.
    cluster.all_show("select count(*) from aging", &["10"]).await;
    let added = "select count(*) from pg_constraint where conname = 'aging_1_day_check'";
    cluster.all_show_as(1, added).await;
    cluster.node(2).sql("alter table aging detach partition aging_1 finalize").await;

    cluster.all_show("select count(*) from pg_partition_tree('aging')", &["2"]).await;
    let checks = "select conname, convalidated, pg_get_constraintdef(oid) from pg_constraint
        where contype = 'c' and conname ~ '^aging' order by 1";
    let expected = [
        "aging_0_day_check|t|CHECK (((day IS NOT NULL) AND (day >= 0) AND (day < 10)))",
        "aging_1_day_check|t|CHECK (((day IS NOT NULL) AND (day >= 10) AND (day < 20)))",
    ];
    cluster.all_show(checks, &expected).await;
    assert_not_quarantined(&cluster, 1, "aging").await;

    node.sql(
        "create table zoned (zone varchar(10) primary key) partition by list (zone);
         create table zoned_a partition of zoned for values in ('a')",
    )
    .await;
    node.sql("alter table zoned detach partition zoned_a concurrently").await;
    let compared =
        "select synapsedb.object_definition(tableoid, oid) ->> 'constraint zoned_a_zone_check'
        from pg_class where relname = 'zoned_a'";
    let expected = ["CHECK (zone IS NOT NULL AND zone::text = 'a'::character varying(10))"];
    for number in [1, 2] {
        let server = cluster.node(number).agent_server();
        eventually("the definitions are equal", NOTICED, async || {
            server.shows(compared, &expected).await
        })
        .await;
    }
}

/// Has a cluster of its own, because the rows pass through the quarantine.
#[tokio::test(flavor = "multi_thread")]
async fn relations_created_by_explain_analyze_are_replicated() {
    let cluster = crate::cluster(2).await;
    let node = cluster.node(1);
    cluster.all_show("select count(*) from synapsedb.probe", &["2"]).await;
    node.sql(
        "explain analyze create table explained as select n, random() from generate_series(1, 5) n",
    )
    .await;
    node.sql("explain analyze create materialized view explained_view as select n from explained")
        .await;
    assert_rows_of(&cluster, 1, "explained").await;
    assert_rows_of(&cluster, 1, "explained_view").await;

    // The agent cannot see these tables before the statements that refer to them have run.
    node.sql(
        "explain analyze select 1 as id into explained_old; alter table explained_old rename to explained_new;
         explain analyze select 1 as id into explained_gone; drop table explained_gone;
         update explained_new set id = 2",
    )
    .await;
    cluster.all_show("select id from explained_new", &["2"]).await;
    assert_not_quarantined(&cluster, 1, "explained").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_index_can_be_altered_but_not_attached() {
    let cluster = shared().await;
    let node = cluster.node(1);
    node.sql(
        "create table unbuilt (a int primary key, b int) partition by range (a);
         create table unbuilt_0 partition of unbuilt for values from (0) to (10);
         create function unbuilt_ratio(int, int) returns int immutable return $1 / $2;
         insert into unbuilt values (1, 0)",
    )
    .await;
    let server = node.server();
    let build = "create index concurrently unbuilt_first on unbuilt_0 (unbuilt_ratio(a, b))";
    assert_eq!(server.sqlstate(build).await, "22012");
    assert_eq!(server.sqlstate("create index on unbuilt (unbuilt_ratio(a, b))").await, "55000");
    node.sql("create table copy_of_unbuilt (like unbuilt_0 including all)").await;
    cluster
        .all_show("select count(*) from pg_indexes where tablename = 'copy_of_unbuilt'", &["2"])
        .await;
    node.sql("create index unbuilt_all on only unbuilt (unbuilt_ratio(a, b))").await;
    node.sql("alter index unbuilt_first rename to unbuilt_leaf; comment on index unbuilt_leaf is 'ratio'")
        .await;
    let attach = "alter index unbuilt_all attach partition unbuilt_leaf";
    assert_eq!(server.sqlstate(attach).await, "55000");

    // Deleting the row would not suffice, because REINDEX also reads the rows that an open snapshot can see.
    node.sql("create or replace function unbuilt_ratio(int, int) returns int immutable return $1")
        .await;
    node.sql("reindex index unbuilt_leaf").await;
    node.sql(attach).await;
    let indexes = "select indexrelid::regclass, indisvalid, obj_description(indexrelid, 'pg_class') from pg_index
        where indexrelid::regclass::text ~ '^unbuilt' and indexprs is not null order by indexrelid::regclass::text";
    cluster.all_show(indexes, &["unbuilt_all|t|", "unbuilt_leaf|t|ratio"]).await;
    assert_not_quarantined(&cluster, 1, "unbuilt").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_that_is_rebuilt_immediately_is_replicated() {
    let cluster = shared().await;
    let session = cluster.node(1).session().await;
    session
        .rows("create table rebuilt (i int); insert into rebuilt values (1), (1)")
        .await
        .unwrap();
    let build = session.rows("create unique index concurrently rebuilt_i on rebuilt (i)").await;
    assert!(build.is_err());
    for statement in [
        "delete from rebuilt",
        "reindex index concurrently rebuilt_i",
        "alter table rebuilt add unique using index rebuilt_i",
    ] {
        session.rows(statement).await.unwrap();
    }
    let constraint = "select contype from pg_constraint where conname = 'rebuilt_i'";
    cluster.all_show(constraint, &["u"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_in_overloaded_functions_is_replicated_or_rejected() {
    let cluster = shared().await;
    let node = cluster.node(1);
    node.sql(
        "create function overloaded(date) returns int language sql as 'select 1';
         create function overloaded(int) returns void language sql as 'create table overloaded_a (i int)';
         create function overloaded(text) returns void language sql as 'create table overloaded_b (i int)';
         create function overloaded(bool) returns void language sql as 'create table overloaded_b (j int)'",
    )
    .await;
    assert_eq!(node.server().sqlstate("select overloaded(true)").await, "0A000");
    node.sql("select overloaded(1)").await;
    let tables = "select relname from pg_class where relname ~ '^overloaded_[ab]$'";
    cluster.all_show(tables, &["overloaded_a"]).await;
}
