//! Transparency with clients spread over three agents, whose pools have a single connection per node.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, Node, eventually};

use super::random;
use super::script::{parse, run, sync, x};
use super::wire::Wire;
use crate::{NOTICED, binary};

const AGENTS: [i32; 3] = [1, 2, 3];
const OBJECTS: &str = r#"create table items (id int primary key, v text); insert into items values (1, 'one');
    create table orders (id serial primary key);
    create table "Lines" (id int generated always as identity primary key, parent int);
    create table audit (id bigserial primary key);
    create function note() returns trigger language plpgsql as
        $$ begin insert into audit default values; return null; end $$;
    create trigger note before insert on "Lines" execute function note();
    create sequence free; create sequence cached cache 50;
    create function draw(name text) returns bigint language plpgsql as
        $$ declare n bigint; begin execute format('select nextval(%L)', name) into n; return n; end $$"#;

#[tokio::test(flavor = "multi_thread")]
async fn pooling_is_transparent_through_every_agent() {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("router.pool_size", 1);
        node.configure("router.workers", 1);
    }
    cluster.start().await;
    let endpoint = cluster.write_endpoint();
    query(&endpoint, OBJECTS).await;
    for agent in AGENTS {
        cached_values_are_not_wasted(pair(&endpoint, agent).await).await;
        sequence_values_follow_the_client(pair(&endpoint, agent).await).await;
    }
    stored_code_never_reads_foreign_values(pair(&endpoint, 2).await).await;
    new_clients_see_new_columns(&cluster).await;
    settings_of_changed_functions_follow_the_client(&cluster).await;
    computed_names_follow_the_client(pair(&endpoint, 3).await).await;
    // With this function, the routers probe the commit scope in the middle of pipelines.
    query(
        &endpoint,
        "create function set_any(name text) returns text return set_config(name, '', true)",
    )
    .await;
    random::create_objects(&endpoint).await;
    random::compare_sessions(primary(&cluster).await.server(), &endpoint, 9).await;
    // With this function, the Bind of a missing statement opens a hidden transaction block.
    let setter = "create function set_scope() returns text return set_config('synapsedb.commit_scope', 'all', true)";
    query(&endpoint, setter).await;
    random::compare_sessions(primary(&cluster).await.server(), &endpoint, 9).await;
}

/// Uses the startup packet of all other clients, because a new packet adds a connection to the pool.
async fn query(endpoint: &Server, sql: &str) -> String {
    Wire::login(endpoint, &[]).await.0.value(sql).await
}

pub(super) async fn primary(cluster: &Cluster) -> &Node {
    let port = query(&cluster.write_endpoint(), "show port").await;
    cluster.nodes().iter().find(|node| node.server().port.to_string() == port).unwrap()
}

/// Two clients that share a server connection.
async fn pair(endpoint: &Server, agent: i32) -> [Wire; 2] {
    [
        Wire::through_agent(endpoint, agent, &[]).await,
        Wire::through_agent(endpoint, agent, &[]).await,
    ]
}

async fn assert_undefined(client: &mut Wire, sql: &str) {
    let lines = client.query(sql).await;
    assert!(lines.iter().any(|line| line.contains("C=55000")), "{sql}: {lines:?}");
}

async fn cached_values_are_not_wasted([mut a, mut b]: [Wire; 2]) {
    let first: i64 = a.value("select nextval('cached')").await.parse().unwrap();
    assert_eq!(b.value("select nextval('cached')").await, (first + 1).to_string());
    for (client, own) in [(&mut a, first), (&mut b, first + 1)] {
        assert_eq!(
            client.value("select lastval(), currval('cached')").await,
            format!("{own}|{own}")
        );
    }
}

async fn sequence_values_follow_the_client([mut a, mut b]: [Wire; 2]) {
    const ORDER: &str = "insert into orders default values returning id";
    const LINE: &str =
        r#"insert into "Lines" (parent) values (currval('orders_id_seq')) returning parent"#;
    let order = a.value(ORDER).await;
    assert_undefined(&mut b, "select lastval()").await;
    assert_undefined(&mut b, "select currval('orders_id_seq')").await;
    b.value(ORDER).await;
    assert_eq!(a.value(LINE).await, order);
    let audit = a.value("select max(id) from audit").await;
    b.value(LINE).await;
    assert_eq!(a.value("select currval('audit_id_seq')").await, audit);
    x([parse("id", "select lastval(), pg_catalog.currval($1)"), sync()]).on(&mut a).await;
    for (draw, sequence) in [
        (ORDER, "orders_id_seq"),
        (r#"insert into public."Lines" default values returning id"#, r#""Lines_id_seq""#),
        ("begin; select nextval('free'); rollback", "free"),
        ("select draw('fr' || 'ee')", "free"),
    ] {
        let own = a.value(draw).await;
        assert_ne!(b.value(draw).await, own);
        assert_eq!(run("id", &[sequence]).on(&mut a).await[1], format!("D {own}|{own}"), "{draw}");
        a.value(&format!("do $$ begin assert lastval() = {own}; end $$")).await;
    }
    assert_eq!(a.value("select nextval('free') = lastval()").await, "t");
    a.value("discard sequences").await;
    assert_undefined(&mut a, "select lastval()").await;

    a.value("create sequence dropped").await;
    let own = a.value("select nextval('dropped')").await;
    b.value("create sequence unrelated; drop sequence unrelated").await;
    assert_eq!(a.value("select lastval()").await, own);
    b.value("drop sequence dropped").await;
    assert_undefined(&mut a, "select lastval()").await;
}

async fn stored_code_never_reads_foreign_values([mut a, mut b]: [Wire; 2]) {
    a.value("select nextval('free')").await;
    a.value("create function last_id() returns bigint return lastval()").await;
    let own = a.value("select nextval('free')").await;
    assert_eq!(a.value("select last_id()").await, own);
    assert_undefined(&mut b, "select last_id()").await;
}

async fn new_clients_see_new_columns(cluster: &Cluster) {
    let (write, direct) = (cluster.write_endpoint(), cluster.node(2).server());
    let prepare = async |agent| {
        let mut client = Wire::through_agent(&write, agent, &[]).await;
        x([parse("all", "select * from items"), sync()]).on(&mut client).await;
        client
    };
    let mut old = Vec::new();
    for (ddl, row) in
        [("select", "D 1|one"), ("alter table items add a int default 2", "D 1|one|2")]
    {
        query(&write, ddl).await;
        for agent in AGENTS {
            let mut client = prepare(agent).await;
            assert_eq!(run("all", &[]).on(&mut client).await[1], row);
            old.push(client);
        }
    }
    // No router sees this statement. Only an execution would reveal that the shared statement is stale.
    let newest = "select max(prepare_time) from pg_prepared_statement() where statement = 'select * from items'";
    let before = old[5].value(newest).await;
    direct.sql("alter table items add b int default 3").await;
    eventually("the statement is prepared again", NOTICED, async || {
        let now = prepare(3).await.value(newest).await;
        if now == before { Err(now) } else { Ok(()) }
    })
    .await;
}

async fn settings_of_changed_functions_follow_the_client(cluster: &Cluster) {
    let (write, direct) = (cluster.write_endpoint(), primary(cluster).await.server());
    let mut owner = Wire::through_agent(&write, 1, &[]).await;
    let define = |name: &str, body: &str| {
        format!(
            "create or replace function {name}(v text) returns text language sql as $$ select {body} $$"
        )
    };
    for agent in AGENTS {
        let [mut a, mut b] = pair(&write, agent).await;
        owner.value(&define("replaced", "v")).await;
        a.value("select replaced('')").await;
        let created = format!("created{agent}");
        for name in ["replaced", &created] {
            let sql = define(name, &format!("set_config('app{agent}.{name}', v, false)"));
            if name == created {
                direct.sql(&sql).await;
            } else {
                owner.value(&sql).await;
            }
            let read = format!("select coalesce(current_setting('app{agent}.{name}', true), '')");
            for value in ["unknown function", "known function", ""] {
                a.value(&format!("select {name}('{value}')")).await;
                assert_eq!([b.value(&read).await, a.value(&read).await], ["", value], "{name}");
            }
        }
    }
}

async fn computed_names_follow_the_client([mut a, mut b]: [Wire; 2]) {
    x([parse("set", "select set_config($1, $2, false)"), sync()]).on(&mut a).await;
    run("set", &["app.bound", "1"]).on(&mut a).await;
    a.value("do $$ begin perform set_config('app.block', '2', false); end $$").await;
    let read =
        "select concat(current_setting('app.bound', true), current_setting('app.block', true))";
    assert_eq!([b.value(read).await, a.value(read).await], ["", "12"]);
}
