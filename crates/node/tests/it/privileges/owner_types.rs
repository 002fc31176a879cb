//! Tables with enums and domains are applied in groups, until the owner of a type attaches code to it.

use synapsedb_dev::{Cluster, eventually};

use super::owner_code::{assert_no_quarantine, assert_unprivileged, replicate};
use super::{admin, cluster};
use crate::NOTICED;

/// Inserts and updates the rows from `first` to `first + 59` on node 1, each in a transaction of its own.
pub(super) async fn write_rows(cluster: &Cluster, table: &str, first: u32, value: &str) {
    let sql = format!(
        "do $$ begin for i in {first}..{first} + 59 loop
             insert into {table} values (i, '{value}'); update {table} set v = '{value}' where id = i; commit;
         end loop; end $$"
    );
    cluster.node(1).sql(&sql).await;
    cluster.all_show_as(1, &format!("select id, v from {table} order by id")).await;
}

/// Writes until node 2 has applied several transactions as one.
pub(super) async fn await_groups(cluster: &Cluster, table: &str, value: &str) {
    let (mut first, grouped) =
        (0, format!("select count(distinct xmin::text) < count(*) from {table}"));
    eventually(&format!("{table} is applied in groups"), NOTICED, async || {
        first += 100;
        write_rows(cluster, table, first, value).await;
        cluster.node(2).shows(&grouped, &["t"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn enums_and_domains_are_applied_in_groups() {
    let (cluster, _turn) = cluster().await;
    let types = "
        create schema grouped; create type grouped.state as enum ('new', 'paid');
        create domain grouped.code as varchar(4) not null check (value ~ '^[a-z]+$');
        create domain grouped.amount as numeric(6, 2) check (value > 0);
        create domain grouped.open as grouped.state check (value <> 'paid')";
    replicate(&cluster, types).await;
    for (name, definition, value) in [
        ("of_enum", "grouped.state check (v in ('new', 'paid'))", "paid"),
        ("of_array", "grouped.state[]", "{new,NULL}"),
        ("of_code", "grouped.code check (length(v) > 1)", "abc"),
        ("of_amount", "grouped.amount", "12.50"),
        ("of_nested", "grouped.open", "new"),
    ] {
        let table = format!("grouped.{name}");
        let create = format!(
            "create table {table} (id int primary key, v {definition}); create index on {table} (id) where v is null"
        );
        replicate(&cluster, &create).await;
        await_groups(&cluster, &table, value).await;
        let is_plain =
            format!("select synapsedb.guarded_signature('{table}'::regclass) is not null");
        assert_eq!(cluster.node(2).agent_server().value(&is_plain).await, "t", "{table}");
    }
    let keyed = "
        create table grouped.keyed (s grouped.state, c grouped.code, n int, primary key (s, c));
        create table grouped.keyless (s grouped.state, c grouped.code, n int)";
    replicate(&cluster, keyed).await;
    replicate(&cluster, "alter type grouped.state add value 'sent'").await;
    for table in ["grouped.keyed", "grouped.keyless"] {
        for sql in [
            format!(
                "insert into {table} values ('new', 'a', 1), ('paid', 'a', 2), ('new', 'b', 3)"
            ),
            format!("update {table} set s = 'sent' where n = 1"),
            format!("delete from {table} where n = 2"),
        ] {
            replicate(&cluster, &sql).await;
        }
        cluster.all_show(&format!("table {table} order by n"), &["sent|a|1", "new|b|3"]).await;
    }
    assert_no_quarantine(&cluster).await;
}

/// The agent of node 2 has cached its plans and knows nothing of the change, because that is not replicated.
#[tokio::test(flavor = "multi_thread")]
async fn code_that_is_attached_to_a_type_later_runs_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    replicate(&cluster, include_str!("probe.sql")).await;
    let cast = "create function late.probed(text) returns late.kind language sql
            as 'select enum_first(null::late.kind) where public.probe()';
        create cast (text as late.kind) with function late.probed";
    let swap = "alter type late.kind rename to former; create domain late.kind as late.former check (probe())";
    for (definition, change, must_run) in [
        ("domain late.kind as text", "alter domain late.kind add check (probe()) not valid", true),
        ("type late.kind as enum ('a')", cast, false),
        ("type late.kind as enum ('a')", swap, false),
    ] {
        let create = format!(
            "create schema late; create {definition}; create table late.t (id int primary key, v late.kind)"
        );
        replicate(&cluster, &create).await;
        await_groups(&cluster, "late.t", "a").await;
        let only_here =
            format!("set session_replication_role = replica; set role synapsedb; {change}");
        admin(cluster.node(2)).session().await.rows(&only_here).await.unwrap();
        let write = async {
            replicate(&cluster, "insert into late.t values (-1, 'a')").await;
            replicate(&cluster, "insert into late.t select generate_series(-20, -2), 'a'").await;
            write_rows(&cluster, "late.t", 1, "a").await;
        };
        if must_run {
            assert_unprivileged(&cluster, change, write).await;
        } else {
            write.await;
            cluster.all_show("select is_called from escalations", &["f"]).await;
        }
        replicate(&cluster, "drop schema late cascade").await;
    }
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_check_of_a_shared_domain_still_counts_as_user_code() {
    let (cluster, _turn) = cluster().await;
    replicate(&cluster, include_str!("probe.sql")).await;
    let schema = "create schema hidden; create domain hidden.code as text check (public.probe());
        create table hidden.one (id int primary key, v hidden.code); create table hidden.two (like hidden.one)";
    replicate(&cluster, schema).await;
    let signature = "begin; select from synapsedb.skip_checks('hidden.one'::regclass);
        select count(*) from synapsedb.skipped_check;
        select synapsedb.guarded_signature('hidden.two'::regclass) is null; rollback";
    assert_eq!(cluster.node(2).agent_server().rows(signature).await, ["", "1", "t"]);
    replicate(&cluster, "drop schema hidden cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_ddl_that_can_attach_code_waits_for_the_agent() {
    let (cluster, _turn) = cluster().await;
    let types = "create schema waits; create type waits.kind as enum ('a'); create domain waits.code as text";
    replicate(&cluster, types).await;
    let (agent, owner) =
        (cluster.node(2).agent_server().session().await, cluster.node(2).session().await);
    // Neither the global DDL lock nor a drain may be what the statements wait for.
    owner.rows("set synapsedb.ddl_drain = off; select synapsedb.lock_schema()").await.unwrap();
    owner.rows("set lock_timeout = 50").await.unwrap();
    agent.rows("begin; lock synapsedb.definition_lock in row share mode").await.unwrap();
    for statement in [
        "create cast (text as waits.kind) with inout",
        "alter type waits.kind rename to other",
        "alter type waits.kind set schema public",
        "alter type waits.code rename to other",
        "alter domain waits.code add check (true) not valid",
    ] {
        let error = format!("{:?}", owner.rows(statement).await.expect_err(statement));
        assert!(error.contains("lock timeout") && error.contains("definition_lock"), "{error}");
    }
    owner.rows("set lock_timeout = '1min'; alter type waits.kind add value 'b'").await.unwrap();
    agent.rows("commit").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_with_user_defined_types_are_applied_individually_and_in_conflicts() {
    let (cluster, _turn) = cluster().await;
    let schema = "
        create schema single; create type single.state as enum ('a', 'b', 'c');
        create domain single.code as text not null check (value <> '');
        create table single.deferred (id int primary key deferrable, v single.state, c single.code);
        create table single.rival (id int primary key, v single.state, c single.code unique);
        insert into single.deferred values (1, 'a', 'x'), (2, 'b', 'y');
        insert into single.rival values (1, 'a', 'x')";
    replicate(&cluster, schema).await;
    replicate(&cluster, "update single.deferred set id = 3 - id, v = 'c'").await;
    cluster.all_show("table single.deferred order by id", &["1|c|y", "2|c|x"]).await;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    let writes = |state, id| {
        format!(
            "update single.rival set v = '{state}'; insert into single.rival values ({id}, '{state}', 'same')"
        )
    };
    let later = two.session().await;
    later.rows(&format!("begin; {}", writes("c", 3))).await.unwrap();
    one.sql(&writes("b", 2)).await;
    later.rows("commit").await.unwrap();
    cluster.all_show("table single.rival order by id", &["1|c|x", "3|c|same"]).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_changes_a_type_does_not_stop_replication_before_its_commit() {
    let (cluster, _turn) = cluster().await;
    let schema = "create schema moved; create type moved.state as enum ('a'); create domain moved.code as text;
        create table moved.busy (id int primary key); create table moved.other (id int primary key)";
    replicate(&cluster, schema).await;
    let migration = cluster.node(1).session().await;
    let types = "begin; alter type moved.state rename to status; alter domain moved.code add check (value <> '')";
    migration.rows(types).await.unwrap();
    cluster.node(2).sql("insert into moved.busy values (1)").await;
    cluster.all_show("table moved.busy", &["1"]).await;
    migration.rows("alter table moved.other add check (id > 0); commit").await.unwrap();
    cluster.all_show("select to_regtype('moved.status') is not null", &["t"]).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_text_of_a_domain_over_bytea_follows_the_writers_settings() {
    let (cluster, _turn) = cluster().await;
    let schema = "create schema texts; create domain texts.blob as bytea;
        create table texts.t (id int primary key, b texts.blob, shown text generated always as (b::text) stored)";
    replicate(&cluster, schema).await;
    let writer = cluster.node(1).session().await;
    writer.rows("set bytea_output = escape; insert into texts.t values (1, 'abc')").await.unwrap();
    cluster.all_show("select shown from texts.t", &["abc"]).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_needs_no_privilege_on_the_schema_of_a_type() {
    let (cluster, _turn) = cluster().await;
    let schema = "create schema sealed; create type sealed.state as enum ('a', 'b');
        create table of_sealed (id int primary key deferrable, v sealed.state);
        revoke usage on schema sealed from current_user";
    replicate(&cluster, schema).await;
    replicate(&cluster, "insert into of_sealed values (1, 'a'); update of_sealed set v = 'b'")
        .await;
    cluster.all_show("table of_sealed", &["1|b"]).await;
    assert_no_quarantine(&cluster).await;
}
