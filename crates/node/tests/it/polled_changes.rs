//! Changes of roles and sequences, which logical decoding omits, survive a failover once they are acknowledged.

use std::collections::BTreeSet;
use std::time::Duration;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};

use crate::NOTICED;
use crate::not_replicated::{psql, superuser};
use crate::orphans::bank::{Bank, deposit};
use crate::router_transparency::script::{bind, execute, parse, q, sync, x};
use crate::router_transparency::wire::Wire;

/// Runs requests at the write endpoint, and kills the primary directly after the last response.
/// Returns the write endpoint once another node is the primary.
async fn fail_after(bank: &Bank, database: Option<&str>, requests: &[&str]) -> Server {
    let old = bank.primary(bank.node(1)).await;
    let router = bank.others(old)[0];
    let endpoint = superuser(bank, bank.endpoint(router)).await;
    let session = endpoint.in_database(database.unwrap_or(&endpoint.database)).session().await;
    for request in requests {
        session.rows(request).await.unwrap();
    }
    old.kill_agent();
    old.kill_postgres();
    bank.fail_over(old, router).await;
    bank.primary(router).await;
    endpoint
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_role_changes_survive_a_failover() {
    let bank = Bank::start(3, |_| {}).await;
    let roles = "create role staff; create role ann in role staff; create role bob;
        create function dismiss(who text) returns void language plpgsql
        as $$ begin execute format('drop role %I', who); end $$";
    superuser(&bank, bank.endpoint(bank.node(1))).await.sql(roles).await;
    bank.all_show("select pg_has_role('ann', 'staff', 'member')", &["t"]).await;
    let exists = |name: &str| format!("select to_regrole('{name}') is not null");
    for (database, requests, query, expected) in [
        (
            Some("postgres"),
            &["revoke staff from ann"][..],
            "select pg_has_role('ann', 'staff', 'member')".to_owned(),
            "f",
        ),
        (None, &["begin", "create role eve", "commit and chain"], exists("eve"), "t"),
        (None, &["select dismiss('bob')"], exists("bob"), "f"),
    ] {
        let endpoint = fail_after(&bank, database, requests).await;
        assert_eq!(endpoint.value(&query).await, expected, "{requests:?}");
        Cluster::start(&bank).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_are_read_from_a_table_are_published_before_the_response() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = superuser(&bank, bank.endpoint(primary)).await;
    let setup = "create sequence ticket; create table command (text text); create table queued (n int);
        create function run() returns int language plpgsql as $$ declare next text; begin
            for next in table command loop execute next; end loop; return 1; end $$;
        create table job (n int);
        create function start() returns trigger language plpgsql as $$ begin
            execute format('create role %I', 'stored_' || new.n); perform setval('ticket', new.n * 10000000);
            return null; end $$;
        create trigger start after insert on job for each row execute function start();
        create function add_to(name text, n int) returns void language plpgsql
            as $$ begin execute format('insert into %I values ($1)', name) using n; end $$;
        create procedure run_and_commit() language plpgsql as $$ begin perform run(); commit; end $$";
    endpoint.sql(setup).await;
    let deferred = "create function later() returns trigger language plpgsql
            as $$ begin perform run(); return null; end $$;
        create constraint trigger later after insert on queued initially deferred
            for each row execute function later()";
    let extended = x([parse("", "select run()"), bind("", &[]), execute("", 0), sync()]);
    let observer = primary.agent_server().session().await;
    for (number, requests) in (1_i64..).zip([
        vec![q("select run()")],
        vec![extended],
        vec![q("begin"), q("select run()"), q("commit")],
        vec![q("call run_and_commit()")],
        vec![q("select add_to('job', 5)")],
        vec![q("prepare add as insert into job values ($1)"), q("execute add (6)")],
        vec![q(deferred), q("insert into queued values (1)")],
    ]) {
        let commands = format!(
            "delete from command; insert into command values ('create role stored_{number}'),
                ('select setval(''ticket'', {number}0000000)')"
        );
        primary.agent_server().sql(&commands).await;
        let (mut wire, _) = Wire::login(&endpoint, &[]).await;
        for request in requests {
            let response = request.on(&mut wire).await;
            assert!(!response.iter().any(|it| it.starts_with(['E', 'N'])), "{response:?}");
        }
        let published = "select
            (select max(upto) / 10000000 from synapsedb.sequence_taken where sequence_name = 'ticket'),
            (select count(*) from synapsedb.global_object where name ~ '^stored_')";
        assert_eq!(observer.rows(published).await.unwrap(), [format!("{number}|{number}")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_in_an_additional_database_survive_a_failover() {
    let bank = Bank::start(3, |_| {}).await;
    let endpoint = superuser(&bank, bank.endpoint(bank.node(1))).await;
    endpoint.sql("create database shop").await;
    endpoint.in_database("shop").sql("create sequence invoice").await;
    let requests = ["create role clerk", "select setval('invoice', 50000000)"];
    let endpoint = fail_after(&bank, Some("shop"), &requests).await;
    let kept = "select to_regrole('clerk'), nextval('invoice') > 50000000";
    assert_eq!(endpoint.in_database("shop").value(kept).await, "clerk|t");
    Cluster::start(&bank).await;
    let endpoint = fail_after(&bank, None, &["revoke connect on database shop from public"]).await;
    let privilege = "select has_database_privilege('clerk', 'shop', 'connect')";
    assert_eq!(endpoint.value(privilege).await, "f");
    Cluster::start(&bank).await;
    let endpoint = fail_after(&bank, None, &["alter database shop set work_mem = '7MB'"]).await;
    assert_eq!(endpoint.in_database("shop").value("show work_mem").await, "7MB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_a_database_that_allows_no_connections_gets_a_warning() {
    let bank = Bank::start(3, |_| {}).await;
    let endpoint = superuser(&bank, bank.endpoint(bank.node(1))).await;
    for name in ["closed", "shop"] {
        endpoint.sql(&format!("create database {name}")).await;
        endpoint.sql(&format!("alter database {name} set work_mem = '6MB'")).await;
    }
    for (sql, is_warned) in [
        ("alter database closed allow_connections false", false),
        ("alter database closed connection limit 50", true),
        ("do $$ begin alter database closed set work_mem = '7MB'; end $$", true),
        ("alter database shop set work_mem = '7MB'", false),
        ("alter database closed allow_connections true", false),
    ] {
        let text = psql(&endpoint, sql);
        assert_eq!(text.contains("WARNING"), is_warned, "{sql}: {text}");
        assert_eq!(text.contains("\"closed\" does not allow connections"), is_warned, "{text}");
    }
    bank.all_show("select datconnlimit from pg_database where datname = 'closed'", &["50"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_a_short_sequence_with_a_computed_name_are_reserved_before_the_response() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let (endpoint, observer) = (bank.endpoint(primary), primary.agent_server().session().await);
    let setup =
        "create sequence ticket maxvalue 1000000; create table names (name) as values ('ticket');
        create function draw() returns bigint language sql
            as 'select max(nextval(name)) from names, generate_series(1, 260000)';
        create table invoice (number text default 'N' || nextval('tick' || 'et'), n int)";
    endpoint.sql(setup).await;
    let load =
        "with new as (insert into invoice (n) select generate_series(1, 20000) returning number)
        select max(substr(number, 2)::int) from new";
    endpoint.sql("select max(nextval('ticket')) from generate_series(1, 200000)").await;
    for sql in [load, "select draw()", "select draw()"] {
        let drawn = endpoint.value(sql).await;
        let reserved = format!(
            "select max(upto) >= {drawn} from synapsedb.sequence_taken where sequence_name = 'ticket'"
        );
        assert_eq!(observer.rows(&reserved).await.unwrap(), ["t"], "{drawn}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_within_a_confirmed_range_need_no_second_commit() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let session = bank.endpoint(primary).session().await;
    let setup = "create table visit (id smallserial primary key, page serial);
        create function run(command text) returns void language plpgsql as 'begin execute command; end'";
    session.rows(setup).await.unwrap();
    let last =
        "select max(query_start) from pg_stat_activity where query ~ '^-- Commits a message'";
    let server = primary.agent_server();
    // The server's counters of the setup cause needless confirmations for a while.
    eventually("ten commits need no confirmation", NOTICED, async || {
        let before = server.value(last).await;
        for _ in 0..10 {
            session.rows("select run('insert into visit default values')").await.unwrap();
        }
        (!before.is_empty() && before == server.value(last).await).then_some(()).ok_or(before)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_setval_of_a_global_transaction_survives_a_failover() {
    let bank = Bank::start(3, |_| {}).await;
    bank.endpoint(bank.node(1)).sql("create sequence entry").await;
    bank.all_show("select is_called from entry", &["f"]).await;
    let requests = [
        "begin; set local synapsedb.commit_scope = majority",
        &deposit(1, 1, 10),
        "select setval('entry', 50000000)",
        "commit",
    ];
    let endpoint = fail_after(&bank, None, &requests).await;
    assert_eq!(endpoint.value("select nextval('entry') > 50000000").await, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_continues_its_own_new_sequence_above_the_rows_of_the_failed_primary() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    // The lock keeps the agent of the primary from announcing its ranges.
    let blocker = primary.agent_server().session().await;
    blocker.rows("begin; lock synapsedb.sequence_taken in share mode").await.unwrap();
    let (mut inserts, mut checks) = (Vec::new(), Vec::new());
    for node in bank.others(primary) {
        let table = format!("new_{}", node.number());
        node.sql(&format!("create table {table} (id serial primary key)")).await;
        bank.all_show(&format!("select count(*) from {table}"), &["0"]).await;
        inserts.push(format!("insert into {table} default values"));
        checks.push(format!("select nextval('{table}_id_seq') > max(id) from {table}"));
    }
    let endpoint = fail_after(&bank, None, &[&inserts.join(";")]).await;
    assert_eq!(endpoint.rows(&checks.join(";")).await, ["t", "t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_change_that_cannot_be_published_gets_a_warning() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = superuser(&bank, bank.endpoint(primary)).await;
    assert_eq!(psql(&endpoint, "create role early"), "CREATE ROLE\n");
    let text = psql(&endpoint, "begin; create role prepared; prepare transaction 'role'");
    assert!(text.contains("WARNING:  the change of a role"), "{text}");
    endpoint.sql("rollback prepared 'role'").await;
    let setup = "create function add_role() returns int language plpgsql as 'begin create role limited; return 1; end';
        create role loader login superuser password 'loader'; alter role loader set synchronous_commit = local";
    endpoint.sql(setup).await;
    // An open transaction holds this lock once its DDL has referred to a new role.
    let blocker = primary.session().await;
    blocker.rows("select pg_advisory_lock(7305802114)").await.unwrap();
    let text = psql(&endpoint, "create role late");
    assert!(text.contains("WARNING:  the change of a role"), "{text}");
    let limited = x([parse("", "select add_role()"), bind("", &[]), execute("", 1), sync()]);
    let response = limited.on(&mut Wire::login(&endpoint, &[]).await.0).await;
    assert!(response.concat().contains("the change of a role"), "{response:?}");
    let loader =
        Server { user: "loader".to_owned(), password: "loader".to_owned(), ..endpoint.clone() };
    assert_eq!(psql(&loader, "create role unconfirmed"), "CREATE ROLE\n");
    // Other transactions do not wait for the agent.
    for sql in [
        "create temp table t (id int); create temp view v as select 1; insert into t (id) values (1)",
        "begin; create role undone; rollback",
    ] {
        let text = psql(&endpoint, sql);
        assert!(!text.contains("WARNING") && !text.contains("ERROR"), "{sql}: {text}");
    }
    drop(blocker);
    bank.all_show("select to_regrole('late')", &["late"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_role_changes_share_the_wait_for_an_open_transaction() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = superuser(&bank, bank.endpoint(primary)).await;
    let mut sessions = Vec::new();
    for _ in 0..8 {
        sessions.push(endpoint.session().await);
    }
    let blocker = primary.session().await;
    blocker.rows("select pg_advisory_lock(7305802114)").await.unwrap();
    let changes = sessions.iter().enumerate().map(async |(number, session)| {
        session.rows(&format!("create role waiting_{number}")).await.unwrap();
    });
    let (observer, mut attempts) = (primary.agent_server().session().await, BTreeSet::new());
    let observe = async {
        let waiting = "select query_start from pg_stat_activity
            where application_name ~ 'publication' and wait_event = 'advisory'";
        loop {
            attempts.extend(observer.rows(waiting).await.unwrap());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! { _ = futures_util::future::join_all(changes) => {}, () = observe => {} }
    assert!((1..=4).contains(&attempts.len()), "{attempts:?}");
    drop(blocker);
    bank.all_show("select count(*) from pg_roles where rolname ~ '^waiting_'", &["8"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_sequence_does_not_affect_the_setval_of_another() {
    let bank = Bank::start(3, |_| {}).await;
    let endpoint = bank.endpoint(bank.primary(bank.node(1)).await);
    endpoint.sql("create sequence dropped; create sequence used").await;
    let holder = endpoint.session().await;
    holder.rows("begin; drop sequence dropped").await.unwrap();
    let text = psql(&endpoint, "select setval('us' || 'ed', 100)");
    assert!(text.contains("100") && !text.contains("WARNING"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_requests_keep_their_order_while_changes_are_published() {
    let bank = Bank::start(3, |_| {}).await;
    let endpoint = superuser(&bank, bank.endpoint(bank.node(2))).await;
    endpoint.sql("create sequence piped").await;
    let session = endpoint.session().await;
    let requests = (1..=10_i64).map(async |round| {
        let client = &*session;
        let set = client.query_one("select setval('piped', $1)", &[&(round * 10_000_000)]).await;
        client.batch_execute(&format!("create role piped_{round}")).await.unwrap();
        set.unwrap().get::<_, i64>(0) / 10_000_000
    });
    assert_eq!(futures_util::future::join_all(requests).await, Vec::from_iter(1..=10));
    bank.all_show("select count(*) from pg_roles where rolname ~ '^piped_'", &["10"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_setval_survives_a_failover() {
    let bank = Bank::start(3, |_| {}).await;
    let sequences = "create sequence restored; create sequence seat maxvalue 400;
        create sequence computed; create function advance(name text) returns bigint
        language plpgsql as $$ begin return setval(name, 70000000); end $$";
    bank.endpoint(bank.node(1)).sql(sequences).await;
    bank.all_show("select is_called from computed", &["f"]).await;
    for (request, query) in [
        ("select pg_catalog.setval('public.restored', 50000000, true)", "'restored') > 50000000"),
        ("select setval('seat', 300)", "'seat') > 300"),
        ("select advance('computed')", "'computed') > 70000000"),
    ] {
        let endpoint = fail_after(&bank, None, &[request]).await;
        assert_eq!(endpoint.value(&format!("select nextval({query}")).await, "t", "{request}");
        Cluster::start(&bank).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_primary_continues_sequences_above_the_values_of_an_unreported_bulk_load() {
    let bank = Bank::start(3, |_| {}).await;
    let tables = "create table loaded (id smallserial primary key);
        create table falling (id smallint generated by default as identity (increment -1) primary key);
        insert into loaded values (32767)";
    bank.endpoint(bank.node(1)).sql(tables).await;
    bank.all_show("select count(*) from loaded", &["1"]).await;
    // The locks keep the agent from reading the sequences during the load.
    let load = "alter sequence loaded_id_seq cache 1; alter sequence falling_id_seq cache 1;
        insert into loaded select from generate_series(1, 9000);
        insert into falling select from generate_series(1, 17000)";
    let endpoint = fail_after(&bank, None, &[load]).await;
    let next = "select nextval('loaded_id_seq') between 9001 and 20000, nextval('falling_id_seq') < -17000";
    assert_eq!(endpoint.value(next).await, "t|t");
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_all_global_objects_are_published_before_the_response() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = superuser(&bank, bank.endpoint(bank.others(primary)[0])).await;
    endpoint.sql("create database shop").await;
    let setup = "create role old; create role heir; create table lot (); alter table lot owner to old;
        create function run(command text) returns void language plpgsql as 'begin execute command; end';
        create function limit_to(name text, n int) returns void language plpgsql
            as $$ begin execute format('alter database %I connection limit %s', name, n::text); end $$;
        create function ignore() returns event_trigger language plpgsql as 'begin end'";
    endpoint.sql(setup).await;
    let (mut wire, _) = Wire::login(&endpoint, &[]).await;
    wire.value("set allow_in_place_tablespaces = on").await;
    let long = format!("grant connect on database shop to heir /*{}*/", " ".repeat(1 << 20));
    let servers = [primary.agent_server(), primary.agent_server().in_database("shop")];
    let [main, shop] = [&servers[0].session().await, &servers[1].session().await];
    let mut unpublished = Vec::new();
    for (sql, observer, definition) in [
        ("alter database synapsedb set work_mem = '6MB'", main, "6MB"),
        ("alter database shop set work_mem = '7MB'", shop, "7MB"),
        ("alter database shop owner to old", shop, r#""owner": "old""#),
        ("comment on database shop is 'first'", shop, "first"),
        ("comment on role heir is 'second'", main, "second"),
        ("select limit_to('shop', 77)", shop, "77"),
        ("grant set on parameter log_statement to heir", main, "log_statement"),
        ("create tablespace spare location ''", main, "spare"),
        ("grant create on tablespace spare to heir", main, "spare.*heir"),
        ("create event trigger quiet on sql_drop execute function ignore()", main, "quiet"),
        ("alter event trigger quiet disable", main, r#""enabled": "D""#),
        ("select run('create role supplied')", main, "supplied"),
        (&long, shop, "heir"),
        ("reassign owned by old to heir", shop, r#""owner": "heir""#),
    ] {
        let response = wire.query(sql).await;
        assert!(!response.iter().any(|it| it.starts_with(['E', 'N'])), "{sql:.60}: {response:?}");
        let published = format!(
            "select from synapsedb.global_object where concat(name, definition) ~ '{definition}'"
        );
        if observer.query(&published, &[]).await.unwrap().is_empty() {
            unpublished.push(format!("{sql:.60}"));
        }
    }
    wire.query("reassign owned by heir to old").await;
    let owner = "select owner::regrole from synapsedb.owned where object = 'lot'::regclass";
    assert_eq!((main.rows(owner).await.unwrap(), unpublished), (vec!["old".to_owned()], vec![]));
    bank.all_show("select tableowner from pg_tables where tablename = 'lot'", &["old"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setval_in_unknown_code_or_a_long_query_is_published_before_the_response() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = bank.endpoint(primary);
    let setup = "create sequence ticket;
        create function run(command text) returns void language plpgsql as 'begin execute command; end';
        create function eval(value text) returns void language plpgsql
            as $$ begin execute 'select ' || value; end $$";
    endpoint.sql(setup).await;
    let padding = format!("select 1 /*{}*/", " ".repeat(1 << 20));
    let bound = |sql, value| x([parse("", sql), bind("", &[value]), execute("", 0), sync()]);
    let requests = [
        q("select run('select setval(''ticket'', 10000000)')"),
        q("select eval('setval(''ticket'', 20000000)')"),
        bound("select eval($1)", "setval('ticket', 30000000)"),
        q(&format!("{padding}; select setval('ticket', 50000000)")),
        bound(&format!("{padding}, setval('ticket', $1)"), "60000000"),
        q("alter sequence ticket rename to voucher; select setval('voucher', 70000000)"),
    ];
    let (observer, mut published) = (primary.agent_server().session().await, Vec::new());
    for request in requests {
        let response = request.on(&mut Wire::login(&endpoint, &[]).await.0).await;
        let newest = "select coalesce(max(upto), 0) / 10000000 from synapsedb.sequence_taken
            where sequence_name in ('ticket', 'voucher')";
        published.extend(observer.rows(newest).await.unwrap());
        assert!(!response.iter().any(|it| it.starts_with(['E', 'N'])), "{response:?}");
    }
    assert_eq!(published, ["1", "2", "3", "5", "6", "7"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_role_change_does_not_affect_other_requests() {
    let bank = Bank::start(3, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = superuser(&bank, bank.endpoint(primary)).await;
    let setup = "create sequence ticket; create table note (v text);
        create function run(command text) returns void language plpgsql as 'begin execute command; end';
        create function restart() returns void language sql as $$ create role unused; select setval('ticket', 1) $$;
        create function add(value text) returns text language plpgsql as $$ begin
            execute 'insert into note select ' || value;
            return case when value = '' then 'could not create user' end; end $$";
    endpoint.sql(setup).await;
    let (blocker, observer) = (primary.session().await, primary.agent_server().session().await);
    let (first, second) = (endpoint.session().await, endpoint.session().await);
    second.rows("select setval('ticket', 10000000)").await.unwrap();
    blocker.rows("select pg_advisory_lock(7305802114)").await.unwrap();
    let set = async {
        let waiting = "select pid from pg_stat_activity
            where application_name ~ 'publication' and wait_event = 'advisory'";
        while observer.rows(waiting).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        second.rows("select setval('ticket', 20000000)").await.unwrap();
        observer.rows(waiting).await.unwrap().len()
    };
    let (_, still_waiting) = tokio::join!(first.rows("create role blocked"), set);
    // A request that waited for the agent would get a warning.
    let mut delayed = Vec::new();
    for sql in [
        "select add('1')".to_owned(),
        "select run('sel' || 'ect 1')".to_owned(),
        "insert into note values ('select 1'); select run(v) from note where v ~ 'select'"
            .to_owned(),
    ] {
        let response = Wire::login(&endpoint, &[]).await.0.query(&sql).await;
        delayed.extend(response.into_iter().filter(|it| it.starts_with(['E', 'N'])));
    }
    assert_eq!((still_waiting, delayed), (1, vec![]));
}
