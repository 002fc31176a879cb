//! Clients that share a pool of one connection see only their own state, and do not starve each other.

mod login_state;
mod placeholders;
mod prepared;

use synapsedb_dev::client::Server;
use synapsedb_dev::shared::Exclusive;
use synapsedb_dev::{Cluster, Shared, eventually};

use crate::routed::{Way, database};
use crate::router_transparency::script::{bind, execute, parse, q, raw, run, sync, x};
use crate::router_transparency::wire::{Wire, cancel, needs_sync_before_query};
use crate::{NOTICED, binary};

/// Clients that set this parameter share connections with others only if the database has a default for it.
const TENANT: &str = "select coalesce(current_setting('app.tenant', true), '')";
/// Finds the backend's process ID by its lock on an unused catalog, because `pg_backend_pid()` reserves the connection.
const PID: &str = "select pid from pg_locks join pg_database d on d.oid = database
    where datname = current_database() and relation = 'pg_ts_template'::regclass and exists (table pg_ts_template)";
/// A part of the statement that resets a connection.
const RESET: &str = "set session authorization default";

static CLUSTER: Shared = Shared::new();

/// A new database, and therefore a new pool.
struct Pool {
    cluster: Exclusive,
    endpoint: Server,
    /// A superuser's direct access to the database.
    admin: Server,
}

impl Pool {
    async fn new(name: &str, setup: &str) -> Self {
        let configure = |cluster: &Cluster| {
            cluster.node(1).configure("router.pool_size", 1);
            cluster.node(1).configure("router.workers", 1);
        };
        let cluster = CLUSTER.exclusive_sized(binary(), 1, configure).await;
        let endpoint = database(&cluster, name, Way::Write).await;
        let admin = Server { database: name.to_owned(), ..cluster.node(1).agent_server() };
        admin.sql(setup).await;
        Self { cluster, endpoint, admin }
    }

    async fn client(&self) -> Wire {
        Wire::login(&self.endpoint, &[]).await.0
    }

    /// The same role and database without the router.
    fn direct(&self) -> Server {
        Server { port: self.cluster.node(1).server().port, ..self.endpoint.clone() }
    }
}

async fn await_value(server: &Server, sql: &str, expected: &str) {
    let session = server.session().await;
    eventually(sql, NOTICED, async || {
        let rows = session.rows(sql).await.map_err(|error| error.to_string())?;
        if rows == [expected] { Ok(()) } else { Err(format!("{rows:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_way_to_set_a_parameter_affects_only_its_client() {
    let setup = "alter database spellings set app.tenant = '';
        create table command as select 'set app.tenant = x' as text; grant select on command to public;
        create function run_stored() returns void language plpgsql as 'begin execute (table command); end'";
    let pool = Pool::new("spellings", setup).await;
    let long = format!("select '{}' = ''; set app.tenant = x", "a".repeat(2 << 20));
    for step in [
        q(r#"set "app.tenant" = x"#),
        q(r#"set U&"app.t\0065nant" = x"#),
        q("select set_config('app.'\n'tenant', 'x', false)"),
        q(r#"select U&"set_c\006fnfig"(U&'\0061pp.tenant', 'x', false)"#),
        q("select run_stored()"),
        q(&long),
        x([
            parse("", "select set_config($2, $1, false)"),
            bind("", &["x", "App.Tenant"]),
            execute("", 0),
            sync(),
        ]),
    ] {
        let (mut setter, mut other) = (pool.client().await, pool.client().await);
        let response = step.on(&mut setter).await;
        assert_eq!(other.value(TENANT).await, "", "{response:?}");
        assert_eq!(setter.value(TENANT).await, "x", "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_restores_the_clients_own_startup_options() {
    let pool = Pool::new("startup_options", "select").await;
    let (mut north, _) = Wire::login(&pool.endpoint, &[("options", "-c app.tenant=north")]).await;
    let (mut south, _) = Wire::login(&pool.endpoint, &[("options", "-c app.tenant=south")]).await;
    for (client, own) in [(&mut north, "north"), (&mut south, "south")] {
        assert_eq!(client.value(&format!("reset all; {TENANT}")).await, own);
        client.value("discard all").await;
        assert_eq!(client.value(TENANT).await, own);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leaving_the_default_role_affects_only_one_client() {
    let setup = "create role restricted role synapsedb;
        alter role synapsedb in database default_role set role = restricted";
    let pool = Pool::new("default_role", setup).await;
    let (mut job, mut other) = (pool.client().await, pool.client().await);
    job.value("set role none").await;
    for _ in 0..2 {
        // A rollback must not undo the reset.
        other.value("begin; rollback").await;
        assert_eq!(other.value("select current_user").await, "restricted");
        assert_eq!(job.value("select current_user").await, "synapsedb");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_unrecognized_statements_reaches_no_other_client() {
    let setup = "create role hidden role synapsedb; create sequence counter; grant usage on counter to public;
        alter database unrecognized set app.tenant = '';
        create function run(reversed text) returns void language plpgsql
            as $$ begin execute 'select 1;' || reverse(reversed); end $$";
    let pool = Pool::new("unrecognized", setup).await;
    let state =
        "select current_user, nullif(current_setting('app.tenant', true), ''), to_regclass('mine'),
        (select count(*) from pg_cursors), (select count(*) from pg_listening_channels()),
        (select count(*) from pg_locks where locktype = 'advisory' and pid = pg_backend_pid())";
    let mut other = pool.client().await;
    let clean = other.value(state).await;
    for sql in [
        "set role hidden",
        "set app.tenant = x",
        "create temp table mine ()",
        "declare c cursor with hold for select 1",
        "select pg_advisory_lock(1)",
        "listen news",
        "select nextval('counter')",
    ] {
        let mut client = pool.client().await;
        client.value(&format!("select run($${}$$)", String::from_iter(sql.chars().rev()))).await;
        assert_eq!(other.value(state).await, clean, "{sql}");
        assert!(other.query("select lastval()").await.concat().contains("55000"), "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routines_use_no_plan_of_another_time_zone() {
    let setup = "alter database plans set timezone = 'UTC';
        create function epoch() returns int stable language plpgsql
            as $$ begin return extract(epoch from timestamptz '1970-01-01'); end $$;
        create function in_tokyo() returns int set timezone = 'Asia/Tokyo' return epoch();
        create procedure get_epoch(out int) language sql as 'select epoch()'";
    let pool = Pool::new("plans", setup).await;
    let extended = |sql| [parse("", sql), bind("", &[]), execute("", 0)];
    let block = ["begin", "set local timezone = 'Asia/Tokyo'", "select epoch()", "commit"];
    let mut utc = pool.client().await;
    for steps in [
        vec![q("set timezone = 'Asia/Tokyo'"), q("select epoch()")],
        Vec::from(block.map(q)),
        vec![q(&block.join(";"))],
        vec![
            q("begin"),
            q(&format!("set transaction isolation level serializable; {}", block[1..].join(";"))),
        ],
        vec![q("select in_tokyo()")],
        vec![
            q("begin"),
            q(block[1]),
            q(&format!("select epoch() /*{}*/", " ".repeat(2 << 20))),
            q("commit"),
        ],
        vec![x(["set timezone = 'Asia/Tokyo'", "call get_epoch(null)"]
            .into_iter()
            .flat_map(extended)
            .chain([sync()]))],
        vec![x(block.into_iter().flat_map(extended).chain([sync()]))],
    ] {
        assert_eq!(utc.value("select epoch()").await, "0");
        let (mut tokyo, mut lines) = (pool.client().await, Vec::new());
        for step in steps {
            lines.extend(step.on(&mut tokyo).await);
        }
        assert!(lines.iter().any(|line| line == "D -32400"), "{lines:?}");
        assert_eq!(utc.value("select epoch()").await, "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_commands_use_no_plan_of_another_time_zone() {
    let setup = "alter database maintenance set timezone = 'UTC'; set role synapsedb;
        create function epoch(int) returns int immutable language plpgsql as $$ begin
            raise notice '%', extract(epoch from timestamptz '1970-01-01')::int; return 0; end $$;
        create table t (id int primary key); insert into t values (1); create index on t (epoch(id))";
    let pool = Pool::new("maintenance", setup).await;
    let mut utc = pool.client().await;
    let long = format!("begin; lock t; select epoch(1); commit /*{}*/", " ".repeat(2 << 20));
    for sql in ["create index concurrently on t (epoch(id))", "analyze t", "reindex table t", &long]
    {
        let mut tokyo = pool.client().await;
        for client in [&mut tokyo, &mut utc] {
            client.value("select epoch(1)").await;
        }
        tokyo.value("set timezone = 'Asia/Tokyo'").await;
        let lines = tokyo.query(sql).await.concat();
        assert!(lines.contains("M=-32400") && !lines.contains("M=0"), "{sql:.50}: {lines}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn state_that_cannot_be_restored_pins_the_session() {
    let setup = "create function audit() returns void security definer language plpgsql
        as 'begin set log_statement = ddl; end'";
    let pool = Pool::new("unrestorable", setup).await;
    for (sql, probe) in [
        ("select audit()", "select current_setting('log_statement') = 'ddl'"),
        ("set search_path = pg_temp", "select current_schema() <> 'public'"),
        (
            "begin; set local seed = 0.5; rollback",
            "select random() = (select random() from setseed(0.5))",
        ),
    ] {
        let (mut client, mut other) = (pool.client().await, pool.client().await);
        client.value(sql).await;
        assert_ne!(other.value(PID).await, client.value(PID).await, "{sql}");
        assert_eq!([other.value(probe).await, client.value(probe).await], ["f", "t"], "{sql}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_id_that_a_client_has_read_never_identifies_another_client() {
    let pool = Pool::new("process_ids", "select").await;
    let (mut first, mut second) = (pool.client().await, pool.client().await);
    assert_eq!(first.value(PID).await, second.value(PID).await);
    let sql = "SELECT pg_catalog.PG_BACKEND_PID() AS pid";
    for step in [q(sql), x([parse("", sql), bind("", &[]), execute("", 0), sync()])] {
        let response = step.on(&mut first).await;
        let pid = response.iter().find_map(|line| line.strip_prefix("D ")).unwrap();
        assert_eq!(first.value(PID).await, pid);
        second.value("begin; select 1").await;
        pool.admin.sql(&format!("select pg_terminate_backend({pid}, 30000)")).await;
        assert_eq!(second.query("commit").await, ["C COMMIT", "Z I"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_commits_the_statements_that_precede_it_without_a_sync() {
    let pool = Pool::new("missing_sync", "create table t (v int); grant all on t to public").await;
    let (mut client, mut other) = (pool.client().await, pool.client().await);
    let request = |query: &str| {
        let query = raw(b'Q', format!("{query}\0").as_bytes());
        x([parse("", "insert into t values (1)"), bind("", &[]), execute("", 0), query])
    };
    for (query, last, count) in [
        ("select 7", "C SELECT 1", "1"),
        ("insert into t values (2), (3)", "C INSERT 0 2", "4"),
        ("select 1 / 0", "C=22012", "4"),
        ("select missing", "P=8", "4"),
        ("select 1 1", "P=10", "4"),
    ] {
        let response = request(query).on(&mut client).await;
        let [.., answer, ready] = &response[..] else { panic!("{response:?}") };
        assert!(answer.contains(last) && ready == "Z I", "{query}: {response:?}");
        assert!(!response.concat().contains("DISCARD"), "{response:?}");
        assert_eq!(x([sync()]).on(&mut client).await, ["Z I"]);
        assert_eq!(other.value("select count(*) from t").await, count, "{query}");
    }
    client.value("begin").await;
    let query = raw(b'Q', b"insert into t values (5)\0");
    let response =
        x([parse("", "commit"), bind("", &[]), execute("", 0), query]).on(&mut client).await;
    assert_eq!(response, ["1", "2", "C COMMIT", "C INSERT 0 1", "Z I"]);
    x([sync()]).on(&mut client).await;
    assert_eq!(other.value("select max(v) from t").await, "5");
    let begin = raw(b'Q', b"begin isolation level serializable\0");
    let setup = x([parse("", "set lock_timeout = 5000"), bind("", &[]), execute("", 0), begin]);
    assert_eq!(setup.on(&mut client).await, ["1", "2", "C SET", "C BEGIN", "Z T"]);
    client.value("rollback").await;
    x([sync()]).on(&mut client).await;
    for query in [String::new(), format!("select 1 -- {}", "x".repeat(2 << 20))] {
        let before = other.value("select count(*) from t").await;
        let response = request(&query).on(&mut client).await;
        let is_refused = response.concat().contains("C=0A000");
        assert_eq!(is_refused, needs_sync_before_query(), "{response:?}");
        assert_eq!(x([sync()]).on(&mut client).await, ["Z I"]);
        assert_eq!(other.value("select count(*) from t").await == before, is_refused);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_execute_each_others_statements() {
    let pool = Pool::new("statements", "select").await;
    let long = format!("select 'secret' /*{}*/", " ".repeat(2 << 20));
    for (name, sql) in [("", "select 'secret'"), ("long", &long)] {
        let (mut owner, mut other) = (pool.client().await, pool.client().await);
        x([parse(name, sql), sync()]).on(&mut owner).await;
        assert!(run(name, &[]).on(&mut other).await.concat().contains("26000"), "{name}");
        assert!(run(name, &[]).on(&mut owner).await.concat().contains("D secret"), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_reset_closes_the_connection() {
    let setup = "alter database canceled_reset set app.tenant = '';
        create or replace function pg_catalog.pg_advisory_unlock_all() returns void
        language sql as 'select pg_sleep(600)'";
    let pool = Pool::new("canceled_reset", setup).await;
    let (mut first, mut second) = (pool.client().await, pool.client().await);
    let pid = first.value(&format!("set app.tenant = x; {PID}")).await;
    let cancel = format!(
        "select pg_cancel_backend(pid) from pg_stat_activity where pid = {pid} and wait_event = 'PgSleep'"
    );
    let (next, ()) = tokio::join!(second.value(PID), await_value(&pool.admin, &cancel, "t"));
    assert_ne!(next, pid);
    assert_eq!(second.value(TENANT).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_reset_only_when_it_passes_between_clients_after_a_state_change() {
    let pool = Pool::new("counted", "alter database counted set log_statement = 'all'").await;
    let log = pool.cluster.node(1).folder().join("postgres.log");
    let resets = || {
        let log = std::fs::read_to_string(&log).unwrap();
        let statements = log.split("statement: ").skip(1);
        statements.filter(|it| it.lines().take(3).any(|line| line.contains(RESET))).count()
    };
    let (mut first, mut second) = (pool.client().await, pool.client().await);
    for _ in 0..1000 {
        first.value("set app.tenant = x").await;
    }
    assert_eq!(resets(), 0);
    second.value("set app.tenant = x").await;
    first.value("select 1").await;
    assert_eq!(resets(), 2);
    for _ in 0..100 {
        second.value("begin; update items set v = v; commit").await;
        first.value("table items").await;
    }
    // Each late announcement of earlier DDL can cause one reset.
    assert!(resets() < 10, "{}", resets());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_for_the_pool_can_time_out_or_be_canceled() {
    let pool = Pool::new("waits", "select").await;
    let (mut holder, mut client) = (pool.client().await, pool.client().await);
    let (mut hurried, _) = Wire::login(&pool.endpoint, &[("statement_timeout", "2s")]).await;
    holder.value("begin").await;
    let insert = "insert into items values (2)";
    assert!(hurried.query(insert).await.concat().contains("statement timeout"));
    let (pid, key) = (client.pid, client.key.clone());
    let cancels = async {
        loop {
            cancel(pool.endpoint.port, pid, &key).await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let lines =
        tokio::select! { lines = client.query(insert) => lines, () = cancels => Vec::new() };
    assert!(lines.concat().contains("57014"), "{lines:?}");
    assert_eq!(holder.value("commit; select count(*) from items").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_wait_for_locks_do_not_exhaust_the_pool() {
    let pool = Pool::new("lock_waits", "select").await;
    let (mut holder, mut waiters) = (pool.client().await, Vec::new());
    holder.value("select pg_advisory_lock(1)").await;
    holder.value("begin; update items set v = v").await;
    for sql in
        ["select pg_advisory_xact_lock(1)", "update items set v = v", "begin; lock items; commit"]
    {
        let mut waiter = pool.client().await;
        waiter.send(&q(sql).into_bytes()).await;
        waiters.push(waiter);
    }
    let waiting = "select count(*) from pg_stat_activity where datname = 'lock_waits' and wait_event_type = 'Lock'";
    await_value(&pool.admin, waiting, "3").await;
    assert_eq!(pool.client().await.value("select 1").await, "1");
    holder.value("commit; select pg_advisory_unlock(1)").await;
    for mut waiter in waiters {
        let lines = waiter.answer(1).await;
        assert!(lines.iter().any(|line| line.starts_with("C ")), "{lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routines_and_prepared_statements_use_the_types_of_the_clients_schema() {
    let setup =
        "set role synapsedb; set check_function_bodies = off; create schema a; create schema b;
        create table a.sale as select 12 as amount; create table b.sale as select 12.34 as amount;
        create function total() returns text language plpgsql
            as 'declare r sale%rowtype; begin select * into r from sale; return r.amount; end'";
    let pool = Pool::new("types", setup).await;
    let mut clients = Vec::new();
    for sql in ["table sale", "select public.total()"] {
        for (schema, expected) in [("a", "D 12"), ("b", "D 12.34")] {
            let mut client = pool.client().await;
            client.value("begin").await;
            let enter = parse("", "select set_config('search_path', $1, true)");
            x([enter, bind("", &[schema]), execute("", 0), parse("s", sql), sync()])
                .on(&mut client)
                .await;
            assert_eq!(run("s", &[]).on(&mut client).await[1], expected, "{sql}");
            client.value("commit").await;
            clients.push(client);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_whose_role_cannot_be_restored_ends() {
    let pool = Pool::new("revoked", "create role revoked role synapsedb").await;
    let (mut client, mut other) = (pool.client().await, pool.client().await);
    client.value("set role revoked").await;
    other.value("select").await;
    pool.admin.sql("revoke revoked from synapsedb").await;
    let lines = client.query("select current_user").await;
    assert!(lines.concat().contains("08006") && client.status == 0, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn routines_use_the_types_of_the_clients_temporary_table() {
    let setup =
        "set check_function_bodies = off; create function staged() returns text language plpgsql
        as 'declare n stage.amount%type := (table stage); begin return n; end'";
    let pool = Pool::new("temporary_types", setup).await;
    for amount in ["12", "12.34"] {
        let sql = format!(
            "create temp table stage on commit drop as select {amount} as amount; select staged()"
        );
        assert_eq!(pool.client().await.value(&sql).await, amount);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_parameter_is_refused_at_the_next_login() {
    let pool =
        Pool::new("revoked_parameter", "grant set on parameter log_duration to synapsedb").await;
    let login = async || Wire::login(&pool.endpoint, &[("log_duration", "off")]).await.0.status;
    assert_eq!(login().await, b'I');
    pool.admin.sql("revoke set on parameter log_duration from synapsedb").await;
    assert_eq!(login().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_plans_do_not_bypass_a_new_temporary_table() {
    let setup = "create function count_items() returns int language plpgsql as 'begin return count(*) from items; end'";
    let pool = Pool::new("shadowing", setup).await;
    let (mut client, mut other) = (pool.client().await, pool.client().await);
    for _ in 0..2 {
        assert_eq!(other.value("select count_items()").await, "1");
        client.value("create temp table items ()").await;
        assert_eq!(client.value("select count_items()").await, "0");
        client.value("discard temp; select").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_has_the_settings_of_a_login_trigger() {
    let setup = "create function greet() returns event_trigger language plpgsql as 'begin set app.tenant = guest; end'";
    let pool = Pool::new("login_trigger", setup).await;
    if pool.admin.value("select current_setting('server_version_num')::int < 170000").await == "t" {
        return crate::skip_on_this_machine("login event triggers need PostgreSQL 17");
    }
    pool.admin.sql("create event trigger greet on login execute function greet()").await;
    let (mut setter, mut other) = (pool.client().await, pool.client().await);
    setter.value("set app.tenant = x").await;
    assert_eq!([other.value(TENANT).await, setter.value(TENANT).await], ["guest", "x"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_triggers_use_no_plan_of_another_time_zone() {
    let setup = "alter database triggers set timezone = 'UTC';
        create table t (id int primary key, epoch int); grant all on t to public;
        create function stamp() returns trigger language plpgsql as $$ begin
            update t set epoch = extract(epoch from timestamptz '1970-01-01') where id = new.id; return null; end $$;
        create constraint trigger stamp after insert on t initially deferred for each row execute function stamp()";
    let pool = Pool::new("triggers", setup).await;
    let (mut utc, mut tokyo) = (pool.client().await, pool.client().await);
    utc.query("insert into t values (1)").await;
    for sql in ["begin", "insert into t values (2)", "set local timezone = 'Asia/Tokyo'", "commit"]
    {
        tokyo.query(sql).await;
    }
    assert_eq!(utc.value("select array_agg(epoch order by id) from t").await, "{0,-32400}");
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_statements_keep_their_types_on_another_connection() {
    let setup = "create table t (id int primary key, n int); insert into t values (1, 1); grant all on t to public";
    let pool = Pool::new("signatures", setup).await;
    let (mut client, mut other) = (pool.client().await, pool.client().await);
    let update = "update t set id = id + 1 returning n";
    x([parse("changed", update), parse("same", "select id from t where n = $1"), sync()])
        .on(&mut client)
        .await;
    other.query("deallocate all").await;
    pool.admin.sql("alter table t alter n type real").await;
    for _ in 0..2 {
        let lines = run("changed", &[]).on(&mut client).await;
        assert!(
            lines[0].contains("C=0A000 M=cached plan must not change result type"),
            "{lines:?}"
        );
    }
    assert!(run("same", &["1"]).on(&mut client).await.contains(&"D 1".to_owned()));
    let lines = run("same", &["1.5"]).on(&mut client).await;
    assert!(lines[0].contains("for type integer"), "{lines:?}");
    client.query("set timezone = 'Asia/Tokyo'").await;
    let lines = run("same", &["1.5"]).on(&mut client).await;
    assert!(lines[0].contains("for type integer"), "{lines:?}");
    x([parse("new", update), sync()]).on(&mut client).await;
    assert!(run("new", &[]).on(&mut client).await.contains(&"D 1".to_owned()));
}
