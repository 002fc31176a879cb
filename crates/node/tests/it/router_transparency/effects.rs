//! The effects that statements have through routines, triggers, views and defaults.

use synapsedb_dev::Cluster;

use super::three_agents::primary;
use super::wire::Wire;

/// Creates objects in a new schema on all nodes.
async fn create(cluster: &Cluster, schema: &str, objects: &str) {
    let sql =
        format!("create schema {schema}; set local search_path = {schema}, public; {objects}");
    cluster.write_endpoint().sql(&sql).await;
    cluster.all_show(&format!("select to_regnamespace('{schema}')"), &[schema]).await;
}

/// Whether a client of the split endpoint is pinned.
async fn is_pinned(client: &mut Wire) -> bool {
    client.value("show synapsedb.last_route").await.contains("keeps its connection")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parameter_with_a_computed_name_is_kept() {
    let cluster = crate::shared().await;
    let keep = "create function keep(name text) returns text return set_config('app.' || name, 'kept', false)";
    create(&cluster, "computed", keep).await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    for (sql, reset) in [
        ("select computed.keep('a')", "discard all"),
        ("select set_config('app.' || chr(97), 'kept', false)", "close all; reset all;"),
        (
            "prepare p as select set_config($1, 'kept', false); execute p('app.' || 'a'); deallocate p",
            "reset all",
        ),
    ] {
        client.value(sql).await;
        client.value("begin; reset all; rollback").await;
        assert_eq!(client.value("select current_setting('app.a', true)").await, "kept", "{sql}");
        assert!(is_pinned(&mut client).await);
        client.value(reset).await;
        assert!(!is_pinned(&mut client).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_parameter_set_by_dynamic_sql_follows_the_client_to_the_readers() {
    let cluster = crate::shared().await;
    let objects = "create function enter_tenant(id int) returns void language plpgsql as
            $$ begin execute format('RESET ROLE; SET app.tenant = %L', id); end $$;
        create function own_tenant() returns text return current_setting('app.tenant', true);
        create table tenant_task (owner text primary key); insert into tenant_task values ('7'), ('8');
        alter table tenant_task enable row level security, force row level security;
        create policy own on tenant_task using (owner = own_tenant());
        create view open_task as table tenant_task";
    create(&cluster, "tenancy", objects).await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    client.value("select tenancy.enter_tenant(7)").await;
    assert_eq!(client.value("table tenancy.open_task").await, "7");
    assert!(client.value("show synapsedb.last_route").await.contains("read:"));
    client.value("drop schema tenancy cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_session_level_setting_in_a_view_pins_its_reader() {
    let cluster = crate::shared().await;
    let objects = "create view for_transaction as select set_config('app.a', abs(1)::text, true);
        create view for_session as select set_config('app.a', set_config('app.b', '1', true), false)";
    create(&cluster, "setting_views", objects).await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    for (view, pins) in [("for_transaction", false), ("for_session", true)] {
        client.value(&format!("table setting_views.{view}")).await;
        assert_eq!(is_pinned(&mut client).await, pins, "{view}");
    }
    client.value("drop schema setting_views cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_other_than_tables_and_parameters_pins_the_session() {
    let cluster = crate::shared().await;
    for sql in [
        "select setseed(0.5)",
        "set seed to 0.5",
        "create function pg_temp.one() returns int return 1",
    ] {
        let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
        client.value(sql).await;
        assert!(is_pinned(&mut client).await, "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_code_pins_the_session() {
    let cluster = crate::shared().await;
    let objects = "create function load(id int) returns text
            return set_config('app.tenant' || id, 'north', false);
        create function log_in(hook text) returns void language plpgsql
            as $$ begin execute format('select hooks.%I(1)', hook); end $$";
    create(&cluster, "hooks", objects).await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    client.value("select hooks.log_in('load')").await;
    assert_eq!(client.value("select current_setting('app.tenant1', true)").await, "north");
    assert!(is_pinned(&mut client).await);
    client.value("drop schema hooks cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_the_settings_that_a_client_has_changed_follow_the_client() {
    let cluster = crate::shared().await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    let denied = client.query("do 'begin end'; set plpgsql.variable_conflict = use_column").await;
    assert!(denied.concat().contains("42501"), "{denied:?}");
    client.value("set app.emptied = ''").await;
    client.value("select synapsedb.set_durability('applied')").await;
    for node in 1..=3 {
        let show = "select current_setting('app.emptied') || current_setting('synchronous_commit')";
        let sql = format!("/* synapsedb.route=node {node} */ {show}");
        assert_eq!(client.value(&sql).await, "remote_apply");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_split_endpoint_reads_unlogged_tables_on_the_primary() {
    let cluster = crate::shared().await;
    let objects = "create unlogged table cached_page (id int); insert into cached_page values (7);
        create view cached_view as table cached_page";
    create(&cluster, "caching", objects).await;
    for agent in [1, 2, 3] {
        let mut client = Wire::through_agent(&cluster.split_endpoint(), agent, &[]).await;
        assert_eq!(client.value("select sum(id) from caching.cached_page").await, "7");
        client.value("begin read only").await;
        assert_eq!(client.value("table caching.cached_view").await, "7");
        client.value("commit").await;
    }
    cluster.write_endpoint().sql("drop schema caching cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listen_in_a_function_subscribes_the_client() {
    let cluster = crate::shared().await;
    let objects = "create function subscribe(channel text) returns void language plpgsql
            as $$ begin execute format('listen %I', channel); end $$;
        create function run(verb text, name text) returns void language plpgsql
            as $$ begin execute verb || name; end $$";
    create(&cluster, "listening", objects).await;
    let (mut client, _) = Wire::login(&cluster.write_endpoint(), &[]).await;
    // The first transactions after DDL may be inspected as a precaution.
    for round in 0..3 {
        for (channel, call) in [("known", "subscribe("), ("unknown", "run('listen ', ")] {
            client.value(&format!("select listening.{call}'{channel}{round}')")).await;
            cluster.write_endpoint().sql(&format!("notify {channel}{round}")).await;
            let lines = tokio::time::timeout(crate::NOTICED, client.through(b'A')).await.unwrap();
            assert!(lines.concat().contains(&format!("{channel}{round}")), "{lines:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn indirect_advisory_locks_are_taken_on_the_primary() {
    let cluster = crate::shared().await;
    let objects = "create function take() returns trigger language plpgsql
            as 'begin perform pg_advisory_xact_lock(7301); return null; end';
        create table parent (id int primary key);
        create table child (id int primary key references parent on delete cascade) partition by hash (id);
        create table part partition of child for values with (modulus 1, remainder 0);
        insert into parent values (1); insert into child values (1);
        create trigger take after delete on part for each row execute function take();
        create view taking as select pg_try_advisory_xact_lock(7301);
        create table defaulted (id bool primary key default pg_try_advisory_xact_lock(7301));
        create function defaulted() returns void begin atomic insert into defaulted default values; end;
        create domain checked as int check (pg_try_advisory_xact_lock(value));
        create function invoke(name text) returns void language plpgsql
            as $$ begin execute format('select %I(7301)', 'pg_' || name); end $$";
    create(&cluster, "locking", objects).await;
    let port = primary(&cluster).await.server().port.to_string();
    let long = format!("select '{}' = '', pg_advisory_xact_lock(7301)", "x".repeat(2 << 20));
    for sql in [
        "delete from locking.parent",
        "table locking.taking",
        "insert into locking.defaulted default values",
        "select locking.defaulted()",
        "select 7301::locking.checked",
        "select locking.invoke('advisory_xact_lock')",
        &long,
    ] {
        for agent in [1, 2, 3] {
            let mut client = Wire::through_agent(&cluster.read_endpoint(), agent, &[]).await;
            client.value("begin").await;
            client.value(sql).await;
            let held = "select current_setting('port') from pg_locks where objid = 7301; rollback";
            assert_eq!(client.value(held).await, port, "{sql:.60}");
        }
    }
    cluster.write_endpoint().sql("drop schema locking cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_triggers_and_common_extensions_keep_transaction_pooling() {
    let cluster = crate::shared().await;
    let objects = r#"create extension if not exists "uuid-ossp"; create extension if not exists pgcrypto;
        create extension if not exists citext;
        create table account (id uuid primary key default uuid_generate_v4(), name citext,
            salt text default gen_salt('md5'));
        create table account_log (like account);
        create function log_row() returns trigger language plpgsql as $$
            begin
                execute format('insert into audited.%s_log select ($1).*', tg_table_name) using new;
                return null;
            end $$;
        create trigger audit after insert on account for each row execute function log_row()"#;
    create(&cluster, "audited", objects).await;
    let (mut client, _) = Wire::login(&cluster.split_endpoint(), &[]).await;
    client.value("insert into audited.account (name) values ('set a.b')").await;
    assert_eq!(
        client.value("select count(*) from audited.account_log where name <> ''").await,
        "1"
    );
    assert!(client.value("show synapsedb.last_route").await.contains("read:"));
    client.value("drop schema audited cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_function_definition_does_not_cause_a_lock_timeout_for_every_session() {
    let cluster = crate::cluster(1).await;
    let objects = "create table item (note text);
        create function context() returns text return (select set_config('app.a', note, true) from item)";
    create(&cluster, "locked", objects).await;
    let holder = cluster.node(1).server().session().await;
    holder.batch_execute("begin; lock locked.item").await.unwrap();
    let endpoint = cluster.write_endpoint();
    let mut clients = Vec::new();
    for _ in 0..12 {
        clients.push(Wire::login(&endpoint, &[]).await.0);
    }
    endpoint.sql("create function one() returns int return 1").await;
    let values = clients.iter_mut().map(|client| client.value("select one()"));
    assert_eq!(futures_util::future::join_all(values).await, ["1"; 12]);
    let log = std::fs::read_to_string(cluster.node(1).folder().join("postgres.log")).unwrap();
    let timeouts = log.matches("due to lock timeout").count();
    assert!((1..6).contains(&timeouts), "{timeouts}");
}
