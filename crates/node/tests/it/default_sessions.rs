//! Sessions with default settings: each has its own backend, and survives a change of node only if that is safe.

use futures_util::future::join_all;
use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::{Cluster, Shared, eventually};

use crate::failover::{make_primary, tolerate_silence};
use crate::router_transparency::wire::{Wire, cancel};
use crate::{NOTICED, await_rows, binary};

static CLUSTER: Shared = Shared::new();
const NODE: &str = "select node from synapsedb.node";

/// Three nodes with default routing and durability, whose primary is node 1.
async fn cluster() -> Exclusive {
    let binary = binary().with_default_routing().with_default_durability();
    let configure = |cluster: &Cluster| {
        for node in cluster.nodes() {
            tolerate_silence(node);
            node.configure("router.write_wait_ms", 60_000);
            node.configure("router.read_wait_ms", 60_000);
        }
    };
    let cluster = CLUSTER.exclusive(binary, configure).await;
    make_primary(&cluster, 1).await;
    cluster
}

async fn value(session: &Session, sql: &str) -> String {
    session.rows(sql).await.unwrap().pop().unwrap()
}

/// Checks that the session has ended with a message that includes `reason`.
async fn assert_ended(wire: &mut Wire, reason: &str) {
    let lines = wire.query("select 1").await;
    assert!(lines[0].contains("C=57P01") && lines[0].contains(reason), "{reason}: {lines:?}");
    assert_eq!(wire.status, 0, "{lines:?}");
}

async fn after(endpoint: &Server, sql: &str) -> Wire {
    let (mut wire, _) = Wire::login(endpoint, &[]).await;
    wire.value(sql).await;
    wire
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_has_one_backend_whose_process_id_it_knows() {
    let cluster = cluster().await;
    let mut clients = Vec::new();
    for _ in 0..30 {
        clients.push(Wire::login(&cluster.write_endpoint(), &[]).await.0);
    }
    for client in &mut clients {
        assert_eq!(client.value("select pg_backend_pid()").await, client.pid.to_string());
        assert_eq!(client.value("select count(*) from pg_prepared_statements").await, "0");
    }
    let cancel = format!("select pg_terminate_backend({}, 60000)", clients[0].pid);
    assert_eq!(clients[1].value(&cancel).await, "t");
    assert_ended(&mut clients[0], "").await;
    for client in &mut clients[1..] {
        assert_eq!(client.value("select pg_backend_pid()").await, client.pid.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_restores_proven_sessions_and_ends_all_others() {
    let cluster = cluster().await;
    let endpoint = cluster.write_endpoint();
    endpoint
        .sql(
            "create table visit (id int primary key, mood text);
             create type mood as enum ('calm');
             create function hook(code text) returns void language plpgsql as $$begin execute code; end$$",
        )
        .await;
    let session = endpoint.session().await;
    session.rows("set timezone = 'Asia/Tokyo'; set app.tenant = 'north'").await.unwrap();
    let insert = session.prepare("insert into visit values ($1) returning id").await.unwrap();
    session.query_one(&insert, &[&1]).await.unwrap();
    let mut pinned = Vec::new();
    for (sql, reason) in [
        ("create temp table scratch ()", "temporary"),
        ("select pg_advisory_lock(110)", "advisory"),
        ("select pg_backend_pid()", "pg_backend_pid"),
        ("select hook('select 1')", "unknown code"),
        ("select 'calm'::mood", "type"),
        ("select xmin from visit", "xmin"),
    ] {
        pinned.push((after(&endpoint, sql).await, reason));
    }
    let mut reinterpreted = Vec::new();
    for change in ["set timezone = 'Asia/Tokyo'", "set client_encoding = 'LATIN1'"] {
        let session = endpoint.session().await;
        let statement = session.prepare("select timestamptz '1970-01-02'").await.unwrap();
        session.rows(change).await.unwrap();
        reinterpreted.push((session, statement));
    }

    make_primary(&cluster, 2).await;
    for (session, statement) in &reinterpreted {
        session.query_one(statement, &[]).await.unwrap_err();
    }
    assert_eq!(value(&session, NODE).await, "2");
    assert_eq!(value(&session, "show timezone").await, "Asia/Tokyo");
    assert_eq!(value(&session, "show app.tenant").await, "north");
    assert_eq!(session.query_one(&insert, &[&2]).await.unwrap().get::<_, i32>(0), 2);
    for (wire, reason) in &mut pinned {
        assert_ended(wire, reason).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_not_restored_if_its_statements_or_types_would_differ() {
    let cluster = cluster().await;
    let endpoint = cluster.write_endpoint();
    endpoint
        .sql("create table shape (id int primary key); create type color as enum ('red')")
        .await;
    let (session, mut reader) = (endpoint.session().await, after(&endpoint, "select 1").await);
    let all = session.prepare("select * from shape").await.unwrap();
    endpoint.sql("alter table shape add column sides int").await;

    make_primary(&cluster, 3).await;
    assert_eq!(value(&session, NODE).await, "3");
    let error = session.query(&all, &[]).await.unwrap_err();
    assert!(error.as_db_error().unwrap().message().contains("result type"), "{error:?}");
    // The client may have looked the type up on the former primary.
    assert_eq!(reader.value(NODE).await, "3");
    let lines = reader.query("select 'red'::color").await;
    assert!(lines[0].starts_with("E ") && reader.status == 0, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_update_through_the_read_endpoint_is_lost() {
    let cluster = cluster().await;
    let endpoint = cluster.read_endpoint();
    endpoint
        .sql("create table hits (id int primary key, n int); insert into hits values (1, 0)")
        .await;
    join_all((0..6).map(async |_| {
        let session = endpoint.session().await;
        for _ in 0..20 {
            session.rows("update hits set n = n + 1").await.unwrap();
        }
    }))
    .await;
    cluster.all_show("select n from hits", &["120"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_spread_over_the_nodes_and_see_every_acknowledged_commit() {
    let cluster = cluster().await;
    let writer = cluster.write_endpoint().session().await;
    let tables = "create table stock (id int primary key, n int); insert into stock values (1, 0);
                  create table delay (id int primary key)";
    writer.rows(tables).await.unwrap();
    let mut readers = Vec::new();
    for _ in 0..12 {
        let reader = cluster.read_endpoint().session().await;
        assert_eq!(value(&reader, "select n from stock").await, "0");
        readers.push(reader);
    }
    let update_and_read = async |n: i32| {
        writer.rows(&format!("update stock set n = {n}")).await.unwrap();
        let values = join_all(readers.iter().map(|it| value(it, "select n from stock"))).await;
        assert_eq!(values, vec![n.to_string(); readers.len()]);
    };
    let on_replicas =
        "select count(*) > 0 from pg_stat_activity where query = 'select n from stock'";
    let mut spread = Vec::new();
    for node in [2, 3] {
        spread.push(cluster.node(node).value(on_replicas).await);
    }
    assert!(spread.contains(&"t".to_owned()), "no read has run on a replica");
    for n in 1..=30 {
        update_and_read(n).await;
    }

    // These locks stop apply on both replicas.
    let blockers = [cluster.node(2).session().await, cluster.node(3).session().await];
    for blocker in &blockers {
        blocker.rows("begin; lock table delay in share mode").await.unwrap();
    }
    writer.rows("insert into delay values (1)").await.unwrap();
    update_and_read(31).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_differs_between_nodes_is_read_on_the_primary() {
    let cluster = cluster().await;
    let writer = cluster.write_endpoint();
    writer
        .sql(
            "create table event (id int) partition by list (id);
             create unlogged table recent partition of event default; insert into event values (1);
             create table page (id int primary key); insert into page values (1);
             create view version as select xmin::text as number from page;
             create function page_version() returns text stable language sql as 'select xmin::text from page';
             create view busy as select count(*) from pg_locks where locktype = 'advisory' and objid = 4242;
             create function busy() returns bigint stable return (select count(*) from pg_locks where objid = 4242);
             create sequence invoice; select nextval('invoice');
             create view last_invoice as select last_value from invoice;
             create function last_invoice() returns bigint stable language sql as 'select last_value from invoice'",
        )
        .await;
    let _holder = after(&writer, "select pg_advisory_lock(4242)").await;
    let names = ["version", "page_version()", "busy", "busy()", "last_invoice", "last_invoice()"];
    let queries = names.map(|name| format!("select * from {name}"));
    for sql in queries.iter().map(String::as_str).chain(["select count(*) from event"]) {
        let (expected, mut readers) = (writer.value(sql).await, Vec::new());
        for _ in 0..9 {
            let reader = cluster.read_endpoint().session().await;
            assert_eq!(value(&reader, sql).await, expected, "{sql}");
            readers.push(reader);
        }
    }
    let reader = cluster.read_endpoint().session().await;
    let statement = reader.prepare("table page").await.unwrap();
    let table = writer.value("select 'page'::regclass::oid").await;
    assert!(statement.columns()[0].table_oid().is_none_or(|oid| oid.to_string() == table));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_with_prepared_statements_moves_before_it_changes_a_setting() {
    let cluster = cluster().await;
    let tables =
        "create schema north; create table north.stock (day date); create table journal ()";
    cluster.write_endpoint().sql(tables).await;
    let mut readers = Vec::new();
    for _ in 0..9 {
        let reader = cluster.read_endpoint().session().await;
        reader.rows("set search_path = north").await.unwrap();
        let count = reader.prepare("select count(*) from stock where day > '2020-01-01'").await;
        readers.push((reader, count.unwrap()));
    }
    for (reader, count) in &readers {
        for sql in ["set search_path = public", "set timezone = 'Asia/Tokyo'"] {
            reader.rows(sql).await.unwrap();
        }
        reader.rows("insert into journal default values").await.unwrap();
        reader.rows("set search_path = north").await.unwrap();
        assert_eq!(reader.query_one(count, &[]).await.unwrap().get::<_, i64>(0), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_queries_of_the_router_wait_for_no_deferrable_snapshot() {
    let cluster = cluster().await;
    let endpoint = cluster.write_endpoint();
    endpoint.sql("create table ledger ()").await;
    let write = "begin isolation level serializable; insert into ledger default values";
    let _writer = after(&endpoint, write).await;
    let report = endpoint.session().await;
    for sql in [
        "set session characteristics as transaction isolation level serializable, read only, deferrable",
        "set app.report = 'daily'",
        "set work_mem = '8MB'",
        "show work_mem",
    ] {
        tokio::time::timeout(NOTICED, report.rows(sql)).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_request_after_a_statement_leaves_its_session_restorable() {
    const WAITER: &str = "select query_start from pg_stat_activity where wait_event_type = 'Lock'";
    let cluster = cluster().await;
    let (endpoint, primary) = (cluster.write_endpoint(), cluster.node(1));
    let mut client = after(&endpoint, "select 1").await;
    // The router reads this view after a statement that changes a setting.
    let blocker = primary.agent_server().session().await;
    blocker.rows("begin; lock pg_catalog.pg_cursors").await.unwrap();
    client.value("set work_mem = '9MB'").await;
    let waiter = async || primary.agent_server().rows(WAITER).await;
    eventually("the router waits", NOTICED, async || match waiter().await.len() {
        1 => Ok(()),
        count => Err(format!("{count} sessions wait")),
    })
    .await;
    let first = waiter().await;
    cancel(endpoint.port, client.pid, &client.key).await;
    eventually("the query of the router is canceled", NOTICED, async || {
        if waiter().await == first { Err("it still waits".to_owned()) } else { Ok(()) }
    })
    .await;
    blocker.rows("rollback").await.unwrap();
    assert_eq!(client.value("show work_mem").await, "9MB");
    make_primary(&cluster, 2).await;
    assert_eq!(client.value("show work_mem").await, "9MB");
}

#[tokio::test(flavor = "multi_thread")]
async fn multi_master_writes_are_one_setting_away() {
    let cluster = cluster().await;
    cluster.write_endpoint().sql("create table origin (id int primary key, node int)").await;
    cluster.all_show("table origin", &[]).await;
    let (mut nodes, mut clients) = (std::collections::BTreeSet::new(), Vec::new());
    eventually("a write runs on a replica", NOTICED, async || {
        let (mut client, _) =
            Wire::login(&cluster.read_endpoint(), &[("synapsedb.route", "any")]).await;
        let id = clients.len();
        nodes.insert(
            client.value(&format!("insert into origin select {id}, ({NODE}) returning node")).await,
        );
        clients.push(client);
        if nodes.len() > 1 { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_of_other_agents_survive_the_loss_of_the_primary() {
    let cluster = binary().with_default_routing().with_default_durability().lay_out(3);
    let own_endpoint = Server::new("the write endpoint of node 2", cluster.ports().postgres(9));
    cluster.node(2).configure("router.write_listen", format!("127.0.0.1:{}", own_endpoint.port));
    cluster.node(2).configure("router.write_wait_ms", 60_000);
    cluster.start().await;
    make_primary(&cluster, 1).await;
    own_endpoint.sql("create table payment (id int primary key)").await;
    await_rows(&own_endpoint, NODE, &["1"]).await;
    let mut idle =
        after(&own_endpoint, "set app.tenant = 'north'; insert into payment values (1)").await;
    let mut open = after(&own_endpoint, "begin; insert into payment values (2)").await;
    let mut pinned = after(&own_endpoint, "create temp table scratch ()").await;

    cluster.node(1).kill_agent();
    cluster.node(1).kill_postgres();
    idle.value("insert into payment values (3)").await;
    assert_eq!(idle.value("show app.tenant").await, "north");
    let lines = open.query("commit").await;
    assert!(lines[0].contains("C=40001"), "{lines:?}");
    assert_eq!(open.value("select array_agg(id order by id) from payment").await, "{1,3}");
    assert_ended(&mut pinned, "no request without a response has taken effect").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_is_not_canceled_while_the_agent_of_its_node_is_silent() {
    const WAITERS: &str = "select count(*) from pg_stat_activity where wait_event = 'SyncRep' \
        and application_name = 'payer'";
    let cluster = binary().with_default_routing().with_default_durability().lay_out(3);
    let own_endpoint = Server::new("the write endpoint of node 2", cluster.ports().postgres(9));
    cluster.nodes().iter().for_each(|node| node.configure("failover.reachable_age_ms", 30_000));
    cluster.node(2).configure("router.write_listen", format!("127.0.0.1:{}", own_endpoint.port));
    cluster.start().await;
    make_primary(&cluster, 1).await;
    await_rows(&own_endpoint, NODE, &["1"]).await;
    own_endpoint.sql("create table payment (id int primary key)").await;
    let (mut payer, _) = Wire::login(&own_endpoint, &[("application_name", "payer")]).await;
    payer.value("begin; insert into payment values (1)").await;
    let (pid, key, primary) = (payer.pid, payer.key.clone(), cluster.node(1));

    primary.pause_agent();
    let (lines, ()) = tokio::join!(payer.query("commit"), async {
        await_rows(&primary.agent_server(), WAITERS, &["1"]).await;
        cancel(own_endpoint.port, pid, &key).await;
    });
    assert!(lines[0].contains("C=08007"), "{lines:?}");
    assert_eq!(primary.value("select count(*) from payment").await, "0");
    primary.resume();
    cluster.all_show("table payment", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_server_refuses_at_once_and_an_older_node_keeps_its_pool() {
    let cluster = binary().with_default_routing().lay_out(1);
    let node = cluster.node(1);
    node.configure("postgres.max_connections", 60);
    cluster.start().await;
    let mut clients = Vec::new();
    let refusal = loop {
        let (client, lines) = Wire::login(&cluster.write_endpoint(), &[]).await;
        if client.status == 0 {
            break lines.join("\n");
        }
        clients.push(client);
        assert!(clients.len() < 60);
    };
    assert!(refusal.contains("C=53300") && refusal.contains("pool_mode"), "{refusal}");

    // Releases up to 0.4.0 wrote no such file.
    clients.clear();
    node.stop();
    std::fs::remove_file(node.folder().join("config-version")).unwrap();
    cluster.start().await;
    let config = std::fs::read_to_string(node.folder().join("agent.toml")).unwrap();
    assert!(config.contains("pool_mode = \"transaction\""), "{config}");
    for _ in 0..100 {
        clients.push(after(&cluster.write_endpoint(), "select 1").await);
    }
}
