//! Tables with user code are applied in groups, as their owner and with the settings of their writer.

use synapsedb_dev::eventually;

use super::cluster;
use super::owner_code::{assert_no_quarantine, assert_unprivileged, replicate};
use super::owner_types::{await_groups, write_rows};
use crate::NOTICED;

#[tokio::test(flavor = "multi_thread")]
async fn checks_indexes_and_composite_types_are_applied_in_groups_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let code = "
        create schema coded; create type coded.pair as (a int, b text);
        create function coded.accepts(text) returns boolean language plpgsql as $$ begin
            if public.in_agent() then perform public.probe(); end if; return true; end $$;
        create function coded.folded(text) returns text language plpgsql immutable as 'begin return lower($1); end';
        create table coded.checked (id int primary key, v text check (coded.accepts(v)));
        create table coded.indexed (id int primary key, v text); create index on coded.indexed (coded.folded(v));
        create table coded.composite (id int primary key, v coded.pair)";
    replicate(&cluster, &format!("{}; {code}", include_str!("probe.sql"))).await;
    let awkward = r#"it''s $1 \ {"a",NULL} -- %s"#;
    assert_unprivileged(&cluster, "a check", await_groups(&cluster, "coded.checked", awkward))
        .await;
    await_groups(&cluster, "coded.indexed", "NULL").await;
    await_groups(&cluster, "coded.composite", r#"(1,"a b")"#).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_transaction_of_a_group_has_the_settings_of_its_writer() {
    let (cluster, _turn) = cluster().await;
    let schema = "
        create schema zoned;
        create function zoned.hour(timestamptz) returns int language plpgsql immutable
            as 'begin return extract(hour from $1); end';
        create table zoned.event (id int primary key, at timestamptz); create index on zoned.event (zoned.hour(at));
        create table zoned.plain (id int primary key, bytes bytea, ratio float8, span interval)";
    replicate(&cluster, schema).await;
    let mut first = 0;
    eventually("the table is applied in groups", NOTICED, async || {
        first += 100;
        let write = format!(
            "do $$ begin for i in {first}..{first} + 99 loop
                 perform set_config('timezone', (array['Asia/Tokyo', 'UTC'])[1 + i / 7 % 2], true),
                     set_config('datestyle', 'German', true), set_config('intervalstyle', 'sql_standard', true),
                     set_config('extra_float_digits', '-5', true);
                 insert into zoned.event values (i, '2024-03-04 05:06:07.89+00');
                 insert into zoned.plain values (i, '\\x005c27', 1 / 3::float8, '-1 day +2 hours');
                 commit;
             end loop; end $$"
        );
        cluster.node(1).sql(&write).await;
        cluster.all_show_as(1, "select * from zoned.event join zoned.plain using (id) order by id").await;
        cluster.node(2).shows("select count(distinct xmin::text) < count(*) from zoned.event", &["t"]).await
    })
    .await;
    let indexed_in_tokyo = "set enable_seqscan = off; set enable_bitmapscan = off;
        select count(*), max(id / 7 % 2) from zoned.event where zoned.hour(at) = 14";
    let in_tokyo =
        cluster.node(1).value("select count(*) from zoned.event where id / 7 % 2 = 0").await;
    cluster.all_show(indexed_in_tokyo, &[&format!("{in_tokyo}|0")]).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_triggers_see_the_transactions_of_the_origin() {
    let (cluster, _turn) = cluster().await;
    let schema = "
        create schema fired; create table fired.t (id int primary key, v text);
        create function fired.pass() returns trigger language plpgsql as 'begin return new; end';
        create trigger pass before insert on fired.t for each row execute function fired.pass();
        alter table fired.t enable always trigger pass";
    replicate(&cluster, schema).await;
    for first in [0, 100] {
        write_rows(&cluster, "fired.t", first, "x").await;
    }
    cluster.all_show("select count(distinct xmin::text) from fired.t", &["120"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_fails_within_a_group_loses_no_row() {
    let (cluster, _turn) = cluster().await;
    let schema = "
        create schema picky;
        create function picky.accepts(id int) returns boolean language plpgsql
            as $$ begin return id <> 10030 or current_setting('session_replication_role') <> 'replica'; end $$;
        create table picky.t (id int primary key check (picky.accepts(id)), v text)";
    replicate(&cluster, schema).await;
    await_groups(&cluster, "picky.t", "x").await;
    write_rows(&cluster, "picky.t", 10_000, "y").await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_user_code_changes_does_not_reach_the_next_transaction() {
    let (cluster, _turn) = cluster().await;
    let schema = "
        create schema leaky;
        create function leaky.local_day(timestamptz) returns date immutable language plpgsql
            as 'begin return $1::date; end';
        create function leaky.utc_day(timestamptz) returns date immutable language plpgsql
            as $$ begin perform set_config('timezone', 'UTC', true); return $1::date; end $$;
        create table leaky.t (id int primary key, at timestamptz);
        create index on leaky.t (leaky.local_day(at)); create index on leaky.t (leaky.utc_day(at))";
    replicate(&cluster, schema).await;
    let write = "do $$ begin for i in 1..300 loop
            set local timezone = 'Asia/Tokyo'; insert into leaky.t values (i, '2024-03-04 20:00+00'); commit;
        end loop; end $$";
    replicate(&cluster, write).await;
    let indexed = "set enable_seqscan = off; set enable_bitmapscan = off;
        select count(*) from leaky.t where leaky.local_day(at) = '2024-03-05'";
    for node in cluster.nodes() {
        assert_eq!(node.value(indexed).await, "300", "node {}", node.number());
    }
}
