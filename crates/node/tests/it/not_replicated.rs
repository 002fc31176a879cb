//! The creator of an unreplicated object gets a warning; partitioned tables are replicated like other tables.

use std::process::Command;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, HttpPort, eventually};

use crate::failover::make_primary;
use crate::orphans::bank::Bank;
use crate::router_transparency::script::{Step, q, raw, x};
use crate::router_transparency::wire::Wire;
use crate::{NOTICED, shared};

/// The `psql` output of statements, with all notices.
pub(crate) fn psql(server: &Server, sql: &str) -> String {
    let output = Command::new("psql")
        .args(["-X", "-v", "ON_ERROR_STOP=1", "-c", sql, &server.url()])
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(output.status.success(), "{sql}: {text}");
    text
}

/// An endpoint for a superuser, which exists on all nodes.
pub(crate) async fn superuser(cluster: &Cluster, endpoint: Server) -> Server {
    let (exists, node) = ("select to_regrole('overseer') is not null", cluster.node(1));
    if node.value(exists).await == "f" {
        node.agent_server().sql("create role overseer superuser login password 'secret'").await;
    }
    cluster.all_show(exists, &["t"]).await;
    Server { user: "overseer".into(), password: "secret".into(), ..endpoint }
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_with_a_local_effect_get_a_warning_in_a_cluster_of_several_nodes() {
    for nodes in [1, 2] {
        let cluster = crate::binary().lay_out(nodes);
        cluster.start().await;
        let main = superuser(&cluster, cluster.write_endpoint()).await;
        let local = main.in_database("postgres");
        let not_replicated = Some("database \"postgres\" is not replicated");
        for (server, sql, warning) in [
            (&main, "alter system set work_mem = '5MB'", Some("ALTER SYSTEM is not replicated")),
            (&local, "alter system reset work_mem", Some("ALTER SYSTEM is not replicated")),
            (&local, "create table notes (id int)", not_replicated),
            (&local, "select 1; create table copied as table notes", not_replicated),
            (&local, "select 1 as id into selected", not_replicated),
            (&local, "do 'begin create table inner_notes (); end'", not_replicated),
            (&local, "create temp table scratch (); insert into notes values (1)", None),
            (&main, "create table kept (id serial primary key)", None),
            (&main, "create unlogged table cache (id int)", Some("table public.cache is unlogged")),
            (&main, "alter table cache add v text", None),
            (&main, "alter table kept set unlogged", Some("table public.kept is unlogged")),
            (&main, "insert into cache values (1); select setval('kept_id_seq', 5)", None),
            (&main, "create sequence wheel cycle", Some("sequence public.wheel cycles")),
            (
                &main,
                "create sequence tiny as smallint",
                Some("sequence public.tiny has few values"),
            ),
        ] {
            let text = psql(server, sql);
            match warning.filter(|_| nodes > 1) {
                Some(warning) => assert!(
                    text.contains(&format!("WARNING:  {warning}")) && text.contains("HINT:"),
                    "{sql}: {text}"
                ),
                None => assert!(!text.contains("WARNING"), "{sql}: {text}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unlogged_tables_are_empty_on_a_new_primary_but_survive_a_restart() {
    let bank = Bank::start(3, |_| {}).await;
    make_primary(&bank, 1).await;
    let (first, endpoint) = (bank.node(1), bank.endpoint(bank.node(3)));
    let fill = "insert into cart values (1); insert into item values (1)";
    let count = "select (select count(*) from cart) + (select count(*) from item)";
    endpoint.sql("create unlogged table cart (id int primary key)").await;
    endpoint.sql("create unlogged table item (cart int references cart)").await;
    let trigger =
        "create function keep() returns trigger language plpgsql as 'begin return null; end';
        create trigger keep before delete on cart for each row execute function keep();
        alter table cart enable always trigger keep";
    endpoint.sql(trigger).await;
    endpoint.sql(fill).await;
    make_primary(&bank, 2).await;
    endpoint.sql(fill).await;
    let blocker = first.session().await;
    assert_eq!(blocker.rows("begin; select id from cart for update").await.unwrap(), ["1"]);
    make_primary(&bank, 1).await;
    assert_eq!(endpoint.value(count).await, "0");

    endpoint.sql(fill).await;
    bank.stop();
    Cluster::start(&bank).await;
    assert_eq!(endpoint.value(count).await, "2");

    for node in &bank.nodes()[1..] {
        node.sql("insert into cart values (2)").await;
        node.sql("begin; select from cart for update; prepare transaction 'cart'").await;
    }
    // A statement waits longer for a takeover than a login does.
    let session = endpoint.session().await;
    first.kill_agent();
    bank.fail_over(first, bank.node(3)).await;
    let unblock = async {
        eventually("the new primary reports the locked table", NOTICED, async || {
            let status = bank.binary().run(&["status", "--data", bank.data().to_str().unwrap()]);
            let status = String::from_utf8(status.stdout).unwrap();
            status.contains("could not empty its unlogged tables").then_some(()).ok_or(status)
        })
        .await;
        for node in &bank.nodes()[1..] {
            node.sql("rollback prepared 'cart'").await;
        }
    };
    // The query must wait instead of reading the stale row.
    assert_eq!(tokio::join!(session.rows(count), unblock).0.unwrap(), ["0"]);
    assert_eq!(endpoint.value("select tgenabled from pg_trigger where tgname = 'keep'").await, "A");
}

#[tokio::test(flavor = "multi_thread")]
async fn unlogged_and_temporary_rows_stay_local_and_commands_report_it() {
    let cluster = shared().await;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    let text = psql(one.server(), "create unlogged table loose (id int primary key)");
    assert!(text.contains("table public.loose is unlogged: its rows stay on this node"), "{text}");
    cluster.all_show("select count(*) from loose", &["0"]).await;
    one.sql("insert into loose values (1)").await;
    let text = psql(
        one.server(),
        "create temp table fleeting (id int); insert into fleeting values (1); drop table fleeting",
    );
    assert!(!text.contains("NOTICE"), "{text}");
    let text = psql(one.server(), "create table marked (id int primary key, v text)");
    assert!(!text.contains("NOTICE"), "{text}");
    let text = psql(two.server(), "select 1");
    assert!(!text.contains("NOTICE"), "{text}");
    cluster.all_show("select count(*) from marked", &["0"]).await;
    let text = psql(one.server(), "create index concurrently marked_v on marked (v)");
    assert!(!text.contains("NOTICE"), "{text}");
    cluster.all_show("select count(*) from pg_class where relname = 'marked_v'", &["1"]).await;
    let text = psql(one.server(), "create sequence round_and_round cycle maxvalue 3");
    assert!(text.contains("every node uses its full range"), "{text}");
    two.shows("select count(*) from loose", &["0"]).await.unwrap();
    eventually("the status counts it", NOTICED, async || {
        let status = one.http(HttpPort::Raft, "/replication/status").await;
        let counted = status["not_replicated"]["unlogged_tables"].as_u64() >= Some(1);
        if counted { Ok(()) } else { Err(status["not_replicated"].to_string()) }
    })
    .await;
    one.sql("drop table loose").await;
    cluster.all_show("select to_regclass('loose') is null", &["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_partitioned_tables_are_replicated_to_the_correct_partitions() {
    let cluster = shared().await;
    let [one, two, three] = [1, 2, 3].map(|number| cluster.node(number));
    one.sql(
        "create table sliced (id int, at date, v text, primary key (id, at)) partition by range (at);
         create table sliced_24 partition of sliced for values from ('2024-01-01') to ('2025-01-01');
         create table sliced_25 partition of sliced for values from ('2025-01-01') to ('2026-01-01')
             partition by hash (id);
         create table sliced_25_0 partition of sliced_25 for values with (modulus 2, remainder 0);
         create table sliced_25_1 partition of sliced_25 for values with (modulus 2, remainder 1);
         create table sliced_rest partition of sliced default",
    )
    .await;
    cluster.all_show("select count(*) from sliced", &["0"]).await;
    two.sql("insert into sliced select n, date '2024-06-01' + 300 * (n % 3), 'v' || n from generate_series(1, 30) n")
        .await;
    let look = "select tableoid::regclass, count(*), sum(id) from sliced group by 1 order by 1";
    cluster.all_show("select count(*) from sliced", &["30"]).await;
    cluster.all_show_as(2, look).await;
    // Rows move between partitions; one is detached, filled and reattached, and another is split from the default.
    three.sql("update sliced set at = at + 365 where id <= 10").await;
    cluster.all_show("select count(*) from sliced_24", &["7"]).await;
    cluster.all_show_as(3, look).await;
    one.sql("alter table sliced detach partition sliced_24; insert into sliced_24 values (100, '2024-12-31', 'alone')")
        .await;
    cluster.all_show("select count(*) from sliced_24", &["8"]).await;
    let attach = "alter table sliced attach partition sliced_24 for values from ('2024-01-01') to ('2025-01-01')";
    two.sql(attach).await;
    cluster.all_show("select v from sliced where id = 100", &["alone"]).await;
    three
        .sql("delete from sliced where at < '2025-01-01' and id % 2 = 0; truncate sliced_25_1")
        .await;
    cluster.all_show_as(3, "select count(*) from sliced").await;
    cluster.all_show_as(3, look).await;
    one.sql("drop table sliced").await;
    cluster.all_show("select to_regclass('sliced_25_0') is null", &["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn code_with_a_local_effect_gets_one_warning_per_session() {
    let cluster = crate::cluster(2).await;
    let main = superuser(&cluster, cluster.write_endpoint()).await;
    let local = main.in_database("postgres");
    let routines = "create function add(name text) returns void language plpgsql
            as $$ begin execute format('create table %I ()', name || md5(random()::text)); end $$;
        create function stage() returns void language sql as 'create temp table if not exists s ()'";
    for server in [&main, &local] {
        server.sql(routines).await;
    }
    let warnings = async |server: &Server, request: Step| {
        let (mut wire, _) = Wire::login(server, &[("client_min_messages", "warning")]).await;
        let response = [request.on(&mut wire).await, request.on(&mut wire).await].concat();
        assert!(!response.iter().any(|it| it.starts_with('E')), "{response:?}");
        response.iter().filter(|it| it.starts_with('N') && it.contains("not replicated")).count()
    };
    let defined = "create or replace function own() returns void language sql
        as 'create table if not exists own ()'; select own()";
    let mut counts = vec![
        warnings(&local, q("select add('a')")).await,
        warnings(&local, q(defined)).await,
        warnings(&local, q("select stage()")).await,
        warnings(&main, q("select add('a')")).await,
        warnings(&main, q("select lo_from_bytea(0, 'a')")).await,
    ];
    cluster.command(&["large-objects", "disable", "--yes"]);
    eventually("a write gets the warning", NOTICED, async || {
        let text = psql(&main, "select lo_from_bytea(0, 'b')");
        text.contains("synapsedb large-objects enable").then_some(()).ok_or(text)
    })
    .await;
    // lo_creat(-1), as libpq calls it.
    let call = [&957_u32.to_be_bytes()[..], &[0, 0, 0, 1, 0, 0, 0, 2], b"-1", &[0, 0]].concat();
    // The agents share the endpoint's port, and each notices the change separately.
    eventually("a function call gets one warning", NOTICED, async || {
        let count = warnings(&main, x([raw(b'F', &call)])).await;
        (count == 1).then_some(()).ok_or_else(|| format!("{count} warnings"))
    })
    .await;
    counts.push(warnings(&main, q("select lo_get(oid) from pg_largeobject_metadata")).await);
    assert_eq!(counts, [1, 1, 0, 0, 0, 0]);
}
