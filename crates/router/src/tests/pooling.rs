//! Tests that sharing a few server connections among many clients is transparent to the clients.

use super::*;

/// A router with a single server connection, and this many clients.
async fn crowd<const N: usize>(server: &Server) -> (TestRouter, [Client; N]) {
    let running = start(Config { pool_size: 1, ..config() }, &[server.address()], Some(1));
    let mut clients = Vec::new();
    for _ in 0..N {
        clients.push(running.connect(Endpoint::Write).await);
    }
    let clients = clients.try_into().unwrap_or_else(|_| panic!("so many"));
    (running, clients)
}

async fn value(client: &Client, sql: &str) -> String {
    let rows = client.simple_query(sql).await.unwrap();
    let mut rows = rows.iter().filter_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    rows.next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_take_turns_on_one_connection() {
    let server = Server::start();
    let (running, [a, b]) = crowd(&server).await;
    let pid = backend_pid(&a).await;
    assert_eq!(backend_pid(&b).await, pid);
    a.batch_execute("begin").await.unwrap();
    let waiting = b.batch_execute("select 1");
    let ending = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        a.batch_execute("commit").await.unwrap();
    };
    let (waited, ()) = tokio::join!(waiting, ending);
    waited.unwrap();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_follow_their_client_across_server_connections() {
    let server = Server::start();
    let (running, [a, b]) = crowd(&server).await;
    a.batch_execute("set search_path = pg_catalog, public; set my.tenant = 'a'").await.unwrap();
    a.batch_execute("set default_transaction_read_only = on").await.unwrap();
    assert_eq!(value(&b, "show search_path").await, "\"$user\", public");
    assert_eq!(
        value(&b, "select coalesce(current_setting('my.tenant', true), 'none')").await,
        "none"
    );
    assert_eq!(value(&b, "show default_transaction_read_only").await, "off");
    assert_eq!(value(&a, "show search_path").await, "pg_catalog, public");
    assert_eq!(value(&a, "show my.tenant").await, "a");
    assert_eq!(value(&a, "show transaction_read_only").await, "on");
    // A rolled-back or transaction-local setting does not persist.
    b.batch_execute("begin; set work_mem = '5MB'; rollback").await.unwrap();
    assert_eq!(value(&b, "show work_mem").await, "4MB");
    b.batch_execute("set work_mem = '6MB'").await.unwrap();
    assert_eq!(value(&a, "show work_mem").await, "4MB");
    assert_eq!(value(&b, "show work_mem").await, "6MB");
    a.batch_execute("reset all").await.unwrap();
    assert_eq!(value(&a, "show search_path").await, "\"$user\", public");
    assert_eq!(value(&b, "show work_mem").await, "6MB");
    // A role follows its client too.
    a.batch_execute("create role reader; set role reader").await.unwrap();
    assert_eq!(value(&b, "select current_user").await, USER);
    assert_eq!(value(&a, "select current_user").await, "reader");
    a.batch_execute("reset role").await.unwrap();
    assert_eq!(value(&a, "select current_user").await, USER);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_statements_outlive_transactions() {
    let server = Server::start();
    let (running, [a, b]) = crowd(&server).await;
    a.batch_execute("create table t (i int); insert into t values (1)").await.unwrap();
    let statement = a.prepare("select i from t where i = $1").await.unwrap();
    let same = b.prepare("select i from t where i = $1").await.unwrap();
    let other = b.prepare("select 2 + $1::int").await.unwrap();
    for _ in 0..3 {
        assert_eq!(a.query_one(&statement, &[&1]).await.unwrap().get::<_, i32>(0), 1);
        assert_eq!(b.query_one(&other, &[&1]).await.unwrap().get::<_, i32>(0), 3);
        assert!(b.query_opt(&same, &[&2]).await.unwrap().is_none());
    }
    assert_eq!(value(&a, "select count(*) from pg_prepared_statement()").await, "2");
    // Prepared statements survive the loss of a server connection.
    server::kill_softly(&server, backend_pid(&a).await).await;
    assert_eq!(a.query_one(&statement, &[&1]).await.unwrap().get::<_, i32>(0), 1);
    assert!(b.query_opt(&same, &[&2]).await.unwrap().is_none());
    // As without a router, an outdated plan causes an error until the statement is prepared again.
    let all = a.prepare("select * from t").await.unwrap();
    a.query(&all, &[]).await.unwrap();
    b.batch_execute("alter table t add j int").await.unwrap();
    let stale = a.query(&all, &[]).await.unwrap_err();
    assert_eq!(code(&stale), Some(&SqlState::FEATURE_NOT_SUPPORTED), "{stale:?}");
    let all = a.prepare("select * from t").await.unwrap();
    assert_eq!(a.query(&all, &[]).await.unwrap()[0].len(), 2);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pinned_sessions_keep_a_connection_outside_the_pool() {
    let server = Server::start();
    let (running, [a, b]) = crowd(&server).await;
    for (hold, release) in [
        ("create temp table mine (i int)", "drop table mine"),
        ("select pg_advisory_lock(7)", "select pg_advisory_unlock(7)"),
        ("begin; declare c cursor with hold for select 1; commit", "close c"),
        ("prepare p as select 1", "deallocate p"),
        ("create temp table mine (i int)", "discard all"),
    ] {
        a.batch_execute(hold).await.unwrap();
        let pinned = backend_pid(&a).await;
        assert_ne!(backend_pid(&b).await, pinned, "{hold}");
        assert_eq!(backend_pid(&a).await, pinned, "{hold}");
        a.batch_execute(release).await.unwrap();
        assert_eq!(backend_pid(&a).await, backend_pid(&b).await, "{release}");
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_results_and_errors_keep_their_order() {
    let server = Server::start();
    let (running, [a, b]) = crowd(&server).await;
    let good = a.prepare("select $1::int").await.unwrap();
    let bad = a.prepare("select 1 / $1::int").await.unwrap();
    b.batch_execute("discard all").await.unwrap();
    for _ in 0..20 {
        let (one, two, three, four) = tokio::join!(
            a.query_one(&good, &[&1]),
            a.query_one(&bad, &[&0]),
            a.query_one(&good, &[&3]),
            b.query_one("select 4", &[]),
        );
        assert_eq!(one.unwrap().get::<_, i32>(0), 1);
        assert_eq!(code(&two.unwrap_err()), Some(&SqlState::DIVISION_BY_ZERO));
        assert_eq!(three.unwrap().get::<_, i32>(0), 3);
        assert_eq!(four.unwrap().get::<_, i32>(0), 4);
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn query_wait_timeout_fails_the_query_but_not_the_session() {
    let server = Server::start();
    // The timeout also applies to the last statement, which needs the connection that was just released.
    let config = Config { pool_size: 1, query_wait_timeout_ms: 2000, ..config() };
    let running = start(config, &[server.address()], Some(1));
    let a = running.connect(Endpoint::Write).await;
    let b = running.connect(Endpoint::Write).await;
    a.batch_execute("begin").await.unwrap();
    let error = b.query("select 1", &[]).await.unwrap_err();
    assert_eq!(code(&error), Some(&SqlState::TOO_MANY_CONNECTIONS), "{error:?}");
    let error = b.batch_execute("select 1").await.unwrap_err();
    assert!(error.as_db_error().unwrap().message().contains("query_wait_timeout"), "{error:?}");
    a.batch_execute("commit").await.unwrap();
    b.batch_execute("select 1").await.unwrap();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_pooling_supports_session_state_and_cancellation() {
    let server = Server::start();
    let config = Config { pool_mode: PoolMode::Session, ..config() };
    let running = start(config, &[server.address()], Some(1));
    let client = running.connect(Endpoint::Write).await;
    client.batch_execute("create temp table mine (i int)").await.unwrap();
    client.batch_execute("insert into mine values (1)").await.unwrap();
    assert_eq!(value(&client, "select count(*) from mine").await, "1");
    let cancel = client.cancel_token();
    let cancelling = async {
        sleeping_backend(&server).await;
        cancel.cancel_query(NoTls).await.unwrap();
    };
    let (slept, ()) = tokio::join!(client.batch_execute("select pg_sleep(60)"), cancelling);
    assert_eq!(code(&slept.unwrap_err()), Some(&SqlState::QUERY_CANCELED));
    running.end().await;
}

/// The Unix time that a literal without a time zone denotes for a client. The statement stays prepared, as in most
/// applications.
async fn moment(client: &Client, kept: &mut Vec<tokio_postgres::Statement>) -> i64 {
    let text = "select extract(epoch from '2026-07-01 00:00'::timestamptz)::int8";
    kept.push(client.prepare(text).await.unwrap());
    client.query_one(kept.last().unwrap(), &[]).await.unwrap().get(0)
}

/// PostgreSQL evaluates literals and resolves names at prepare time, so one text can be several statements.
#[tokio::test(flavor = "multi_thread")]
async fn prepared_statements_are_parsed_with_the_settings_of_their_client() {
    let server = Server::start();
    let (running, [rome, tokyo]) = crowd(&server).await;
    let (utc, hour) = (1_782_864_000, 3600);
    let kept = &mut Vec::new();
    rome.batch_execute("set timezone = 'Europe/Rome'").await.unwrap();
    tokyo.batch_execute("set timezone = 'Asia/Tokyo'").await.unwrap();
    for _ in 0..2 {
        assert_eq!(moment(&rome, kept).await, utc - 2 * hour);
        assert_eq!(moment(&tokyo, kept).await, utc - 9 * hour);
    }
    // A transaction-local setting affects neither other clients nor the client's later transactions.
    rome.batch_execute("begin; set local timezone = 'America/New_York'").await.unwrap();
    assert_eq!(moment(&rome, kept).await, utc + 4 * hour);
    rome.batch_execute("commit").await.unwrap();
    assert_eq!(moment(&rome, kept).await, utc - 2 * hour);
    rome.batch_execute("begin; select set_config('timezone', 'UTC', false)").await.unwrap();
    assert_eq!(moment(&rome, kept).await, utc);
    rome.batch_execute("rollback").await.unwrap();
    assert_eq!(moment(&rome, kept).await, utc - 2 * hour);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_statements_use_the_search_path_of_their_client() {
    let server = Server::start();
    let (running, [one, two]) = crowd(&server).await;
    one.batch_execute(
        "create schema one; create schema two;
         create table one.things (id int); insert into one.things values (1);
         create table two.things (name text, more int); insert into two.things values ('two', 2)",
    )
    .await
    .unwrap();
    one.batch_execute("set search_path = one").await.unwrap();
    two.batch_execute("set search_path = two").await.unwrap();
    let mut kept = Vec::new();
    for _ in 0..2 {
        for (client, columns) in [(&one, 1), (&two, 2)] {
            let things = client.prepare("select * from things").await.unwrap();
            assert_eq!(client.query_one(&things, &[]).await.unwrap().len(), columns);
            kept.push(things);
        }
    }
    // A schema for each transaction.
    for (schema, columns) in [("two", 2), ("one", 1), ("two", 2)] {
        one.batch_execute(&format!("begin; set local search_path = {schema}")).await.unwrap();
        let things = one.prepare("select * from things").await.unwrap();
        assert_eq!(one.query_one(&things, &[]).await.unwrap().len(), columns, "{schema}");
        kept.push(things);
        one.batch_execute("commit").await.unwrap();
    }
    running.end().await;
}

/// A client that prepares a query after DDL does not get the statement that others prepared earlier.
#[tokio::test(flavor = "multi_thread")]
async fn a_statement_prepared_after_ddl_uses_the_new_schema() {
    let server = Server::start();
    let (running, [before, after]) = crowd(&server).await;
    before.batch_execute("create table grown (a int); insert into grown values (1)").await.unwrap();
    let text = "select * from grown";
    let old = before.prepare(text).await.unwrap();
    assert_eq!(before.query_one(&old, &[]).await.unwrap().len(), 1);
    after.batch_execute("alter table grown add b int").await.unwrap();
    let new = after.prepare(text).await.unwrap();
    assert_eq!((new.columns().len(), after.query_one(&new, &[]).await.unwrap().len()), (2, 2));
    // As without a router, the columns differ from those that the client knows.
    let error = before.query_one(&old, &[]).await.unwrap_err();
    assert_eq!(code(&error), Some(&SqlState::FEATURE_NOT_SUPPORTED), "{error:?}");
    // Concurrent requests keep their order.
    after.batch_execute("alter table grown add c int").await.unwrap();
    let prepared = [after.prepare(text), after.prepare("select 2"), after.prepare(text)];
    let columns = futures_util::future::join_all(prepared).await;
    let columns: Vec<_> =
        columns.into_iter().map(|one| one.map(|one| one.columns().len())).collect();
    assert!(matches!(columns[1], Ok(1)), "{columns:?}");
    let newest = after.prepare(text).await.unwrap();
    assert_eq!(newest.columns().len(), 3);
    running.end().await;
}

/// Settings that a function changes, invisibly to lexical analysis, follow their client.
#[tokio::test(flavor = "multi_thread")]
async fn settings_changed_by_functions_do_not_leak_to_other_clients() {
    let server = Server::start();
    let (running, [ann, bob]) = crowd(&server).await;
    let user = "select coalesce(current_setting('app.login', true), '')";
    for function in [
        "function login(who text) returns text language sql as $$ select set_config('app.login', who, false) $$",
        "function enter(who text) returns text language plpgsql as $$ begin return login(who); end $$",
        "function move_to(zone text) returns void language plpgsql as
             $$ begin execute format('set timezone = %L', zone); end $$",
        "function keep(name text, value text) returns text language sql as
             $$ select set_config(name, value, false) $$",
        "function told() returns trigger language plpgsql as
             $$ begin perform login('by trigger'); return new; end $$",
    ] {
        ann.batch_execute(&format!("create {function}")).await.unwrap();
    }
    ann.batch_execute(
        "create table visits (id int); create trigger told before insert on visits for each row execute function told();
         create view whoever as select login('by view') as who",
    )
    .await
    .unwrap();
    for (statement, who) in [
        ("select login('ann')", "ann"),
        ("select enter('Ann')", "Ann"),
        ("insert into visits values (1)", "by trigger"),
        ("select * from whoever", "by view"),
    ] {
        ann.batch_execute(statement).await.unwrap();
        assert_eq!(value(&bob, user).await, "", "{statement}");
        assert_eq!(value(&ann, user).await, who, "{statement}");
        let prepared = ann.prepare(statement).await.unwrap();
        ann.batch_execute("set app.login = 'before'").await.unwrap();
        ann.execute(&prepared, &[]).await.unwrap();
        assert_eq!(value(&bob, user).await, "", "{statement}");
        assert_eq!(value(&ann, user).await, who, "{statement}");
    }
    ann.batch_execute("select move_to('Asia/Tokyo')").await.unwrap();
    assert_ne!(value(&bob, "show timezone").await, "Asia/Tokyo");
    assert_eq!(value(&ann, "show timezone").await, "Asia/Tokyo");
    // The name is computed, which pins the session.
    ann.batch_execute("select keep('app.secret', 'ann')").await.unwrap();
    assert_eq!(value(&bob, "select coalesce(current_setting('app.secret', true), '')").await, "");
    assert_eq!(value(&ann, "show timezone").await, "Asia/Tokyo");
    assert_eq!(value(&ann, "show app.secret").await, "ann");
    running.end().await;
}

/// The router writes settings in UTF-8, regardless of the previous client's encoding.
#[tokio::test(flavor = "multi_thread")]
async fn settings_are_preserved_between_clients_with_different_encodings() {
    let server = Server::start();
    let (running, [latin, other]) = crowd(&server).await;
    latin.batch_execute("set client_encoding = 'LATIN1'").await.unwrap();
    other.batch_execute("set my.name = 'Müller'").await.unwrap();
    let is_right = "select current_setting('my.name') = U&'M\\00FCller' and current_setting('client_encoding') = ";
    for _ in 0..2 {
        latin.batch_execute("set my.name = U&'M\\00FCller'").await.unwrap();
        assert_eq!(value(&other, &format!("{is_right}'UTF8'")).await, "t");
        assert_eq!(value(&latin, &format!("{is_right}'LATIN1'")).await, "t");
    }
    running.end().await;
}

/// The settings that a prepared statement changes take effect when it runs, not when it is prepared.
#[tokio::test(flavor = "multi_thread")]
async fn settings_changed_by_a_prepared_statement_do_not_affect_parsing_for_other_clients() {
    let server = Server::start();
    let (running, [one, other]) = crowd(&server).await;
    let (utc, hour) = (1_782_864_000, 3600);
    let kept = &mut Vec::new();
    for client in [&one, &other] {
        client.batch_execute("set timezone = 'UTC'").await.unwrap();
    }
    let moves = one.prepare("select set_config('timezone', $1, true)").await.unwrap();
    one.batch_execute("begin").await.unwrap();
    one.query_one(&moves, &[&"Asia/Tokyo"]).await.unwrap();
    assert_eq!(moment(&one, kept).await, utc - 9 * hour);
    one.batch_execute("commit").await.unwrap();
    assert_eq!(moment(&other, kept).await, utc);
    assert_eq!(moment(&one, kept).await, utc);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_transaction_on_a_former_primary_loses_no_state() {
    let servers = [Server::start(), Server::start()];
    let config = Config { primary_change_grace_ms: 60_000, ..config() };
    let running = start(config, &servers.each_ref().map(Server::address), Some(1));
    let tenant = running.connect(Endpoint::Write).await;
    let holder = running.connect(Endpoint::Write).await;
    tenant.batch_execute("begin; set app.tenant = 'a'").await.unwrap();
    holder.batch_execute("begin; select pg_advisory_lock(1)").await.unwrap();
    running.appoint(Some(2));
    assert_eq!(server_port(&running.connect(Endpoint::Write).await).await, servers[1].port);
    tenant.batch_execute("commit").await.unwrap();
    assert_eq!(value(&tenant, "show app.tenant").await, "a");
    let _ = holder.batch_execute("commit").await;
    holder.batch_execute("select 1").await.unwrap_err();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_unsaved_state_ends_the_session() {
    let server = Server::start();
    let (running, clients) = crowd::<3>(&server).await;
    for (client, (sql, continues)) in clients.iter().zip([
        ("begin; set app.tenant = 'a'", true),
        ("begin; set app.tenant = 'a'; commit; begin", false),
        ("begin; select pg_advisory_lock(1)", false),
    ]) {
        client.batch_execute(sql).await.unwrap();
        let pid = value(client, "select pg_backend_pid()").await;
        server::kill_softly(&server, pid.parse().unwrap()).await;
        client.batch_execute("select 1").await.unwrap_err();
        assert_eq!(client.batch_execute("rollback").await.is_ok(), continues, "{sql}");
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_pool_yields_connections_to_another_database() {
    let server = Server::start();
    let config =
        Config { write_wait_ms: 60_000, startup_timeout_ms: 60_000, workers: 1, ..config() };
    let running = start(config, &[server.address()], Some(1));
    let admin = running.connect(Endpoint::Write).await;
    admin.batch_execute("create role web login password 'web'").await.unwrap();
    let connect = async |database: &str| {
        let port = running.port(Endpoint::Write);
        let url = format!("postgresql://web:web@127.0.0.1:{port}/{database}");
        let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    };
    let (other, mut busy) = (connect("template1").await, Vec::new());
    for _ in 0..12 {
        busy.push(connect("postgres").await);
    }
    admin.batch_execute("alter role web connection limit 4").await.unwrap();
    let load = busy
        .iter()
        .map(async |client| while client.batch_execute("select pg_sleep(0.02)").await.is_ok() {});
    let request = async {
        // The limit has been reached once the router has closed the idle connection.
        let idle =
            "select count(*) from pg_stat_activity where usename = 'web' and datname = 'template1'";
        let closed = async { while value(&admin, idle).await != "0" {} };
        within("the idle connection is closed", Duration::from_secs(60), closed).await;
        value(&other, "select 1").await
    };
    tokio::select! {
        _ = futures_util::future::join_all(load) => panic!("the busy clients have failed"),
        result = request => assert_eq!(result, "1"),
    }
    running.end().await;
}
