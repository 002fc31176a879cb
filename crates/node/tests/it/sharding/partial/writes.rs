//! Writes to several shards, and the statements that are refused.

use std::process::{Command, Output};

use bytes::Bytes;
use futures_util::SinkExt as _;
use synapsedb_dev::Cluster;
use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::postgres::programs;

use super::{assert_stored, compare, distribute, entries, failed_plans};
use crate::sharding::{Sharded, assert_refused, attempt, retry};

const TABLES: &str = include_str!("shop.sql");

#[tokio::test(flavor = "multi_thread")]
async fn statements_give_the_results_of_one_server_or_are_refused() {
    let sharded =
        Sharded::start(&format!("{TABLES}; select synapsedb.distribute('account', 'k')")).await;
    let (cluster, single) = (&sharded.cluster, crate::cluster(1).await);
    let (session, plain) = (sharded.session().await, single.node(1).session().await);
    retry(&plain, TABLES).await;
    let earlier = sharded.session().await;
    retry(&earlier, "prepare counting as select count(*) from account").await;
    let keys =
        [("entry", "k"), ("account", "k"), ("secret", "tenant"), ("labeled", "k"), ("label", "k")];
    distribute(cluster, &keys, 2).await;
    compare(&session, &plain, &entries(include_str!("shop_statements.sql"))).await;
    // A session that has had temporary objects resolves every statement.
    let session = sharded.session().await;
    assert_eq!(with_parameters(&session).await, with_parameters(&plain).await);
    refusals(&session).await;
    concurrent_definitions(&session, &earlier).await;
    a_blocked_read_times_out(&sharded).await;
    failed_plans::check(&sharded).await;
    assert_refused(&earlier, "execute counting", "indirectly").await;
    let file = cluster.data().join("001_backfill.sql");
    std::fs::write(&file, "update account set v = 0;").unwrap();
    let applied = cluster.binary().output(&[
        "schema",
        "apply",
        file.to_str().unwrap(),
        "--data",
        cluster.data().to_str().unwrap(),
    ]);
    assert!(format!("{applied:?}").contains("partially stored table"), "{applied:?}");

    retry(
        &session,
        "select synapsedb.set_shard_local(unnest('{deposit,count_secrets}'::regproc[]))",
    )
    .await;
    assert_refused(&session, "select deposit(1)", "must run on a node that stores its shard").await;
    retry(&plain, "alter policy own on secret using (true)").await;
    // The same key is in different shards as an integer and as text.
    for function in ["deposit", "count_secrets"] {
        let call = |key| {
            format!(
                "begin ;; set local synapsedb.shard_key = {key} ;; select {function}('{key}') ;; commit"
            )
        };
        compare(&session, &plain, &Vec::from_iter((1..20).map(call))).await;
    }
    retry(&session, "alter table account enable row level security").await;
    assert_eq!(dump(cluster), dump(&single));
    let admin =
        Server { port: cluster.write_endpoint().port, ..crate::privileges::admin(cluster.node(1)) };
    let created = run("pg_recvlogical", &admin, &["--create-slot", "--slot=changes"]);
    assert!(format!("{created:?}").contains("logical decoding is not supported"), "{created:?}");
    assert_stored(cluster, "account", 2).await;
    the_replica_role_only_reads(&admin.session().await).await;
    privileges(&session, &admin.session().await).await;

    let back = "select synapsedb.distribute('account', 'k', null), synapsedb.distribute('entry', 'k', null),
        synapsedb.distribute('secret', 'tenant', null), synapsedb.distribute('label', 'k', null),
        synapsedb.distribute('labeled', 'k', null)";
    retry(&session, back).await;
    cluster.all_show("table synapsedb.shard_replicas", &[]).await;
    sharded.assert_agreement().await;
    compare(&session, &plain, &entries("table counted\ntable account order by k")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn temporal_keys_and_unenforced_foreign_keys_work_on_postgresql_18() {
    let Some(cluster) = crate::cluster_on_18(3, synapsedb_dev::transactions::tolerate_stalls).await
    else {
        return;
    };
    let session = cluster.write_endpoint().session().await;
    let tables = "create extension btree_gist;
        create table booking (k int unique, during int4range, primary key (k, during without overlaps));
        create table remark (k int primary key references booking (k) not enforced,
            twice int generated always as (2 * k));
        create table stay (k int, during int4range, primary key (k, during without overlaps));
        create table visit (k int primary key, during int4range, foreign key (k, period during) references stay);
        insert into stay select generate_series(1, 40), '[1,5)';
        insert into booking select generate_series(1, 40), '[1,5)'; insert into remark values (1)";
    retry(&session, tables).await;
    distribute(&cluster, &[("visit", "k"), ("stay", "k"), ("booking", "k")], 2).await;
    let writes = [
        "begin",
        "update booking set during = '[2,6)'",
        "delete from booking where k < 11",
        "update remark set k = 99",
        "commit",
    ];
    attempt(&session, &writes).await.unwrap();
    assert_eq!(
        retry(&session, "select count(*), during from booking group by 2").await,
        ["30|[2,6)"]
    );
    assert_refused(
        &session,
        "select synapsedb.distribute('remark', 'k', 2)",
        "virtual generated column",
    )
    .await;
    let visits = "insert into visit select generate_series(1, 40), '[3,4)'";
    attempt(&session, &["begin", visits, "rollback"]).await.unwrap();
    for (sql, reason) in [
        ("insert into visit select generate_series(1, 40), '[3,9)'", "violates foreign key"),
        ("delete from visit returning old.xmin", "system column"),
        ("delete from visit returning with (old as gone) gone.ctid", "system column"),
    ] {
        assert_refused(&session, sql, reason).await;
    }
    assert_stored(&cluster, "booking", 2).await;
}

async fn the_replica_role_only_reads(admin: &Session) {
    let count = "select count(*) from public.account";
    let before = retry(admin, count).await;
    retry(admin, "set session_replication_role = replica").await;
    for sql in [
        "insert into public.account (k) select generate_series(9001, 9030)",
        "update public.account set v = 0",
        "delete from public.account",
        "truncate public.account cascade",
    ] {
        assert_refused(admin, sql, "while session_replication_role is replica").await;
    }
    assert_eq!(retry(admin, count).await, before);
}

async fn privileges(session: &Session, admin: &Session) {
    retry(admin, "alter table labeled owner to synapsedb_admin").await;
    assert_refused(
        session,
        "select synapsedb.distribute('account', 'k', 3)",
        "must be owner of table",
    )
    .await;
    retry(admin, "alter table labeled owner to synapsedb").await;
    let fetch = "select synapsedb.branch_rows(current_setting('synapsedb.ticket')::uuid, gen_random_uuid())";
    let borrowed = attempt(session, &["begin", "delete from labeled", fetch]).await;
    assert_eq!(borrowed.unwrap_err().0, "42501");
}

/// A statement must not reach the tables through an object that was defined after its transaction began.
async fn concurrent_definitions(definer: &Session, user: &Session) {
    let total = |body| {
        format!(
            "create or replace function entry_total() returns bigint language sql as 'select {body}'"
        )
    };
    retry(definer, &total("0")).await;
    for (ddl, query, sqlstate) in [
        ("create view recent as table entry", "table recent", "40001"),
        ("alter view recent rename to newer", "select count(*) from newer", "40001"),
        (&total("count(*) from entry"), "select entry_total()", "0A000"),
    ] {
        retry(user, "begin isolation level repeatable read; select 1").await;
        retry(definer, ddl).await;
        let error = user.query(query, &[]).await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), sqlstate, "{query}: {error:?}");
        retry(user, "rollback").await;
    }
    // Under READ COMMITTED, the next statement is analyzed with the new definition.
    retry(user, "begin; select 1").await;
    retry(definer, "alter view newer rename to newest").await;
    let all = retry(definer, "select count(*) from entry").await;
    assert_eq!(attempt(user, &["select count(*) from newest", "commit"]).await.unwrap(), all);
    // The DDL starts between the router's analysis and the call.
    retry(definer, &total("0")).await;
    let define = async {
        let sleeping = "select pid from pg_stat_activity where wait_event = 'PgSleep'";
        for _ in 0..50 {
            if !retry(definer, sleeping).await.is_empty() {
                break;
            }
        }
        retry(definer, &total("count(*) from entry")).await;
    };
    let call = "select pg_sleep(2); select entry_total() from pg_am";
    match tokio::join!(crate::sharding::run(user, call), define).0 {
        Ok(rows) => assert_eq!(rows.last().unwrap(), "0"),
        Err((code, message)) => assert!(["40001", "0A000"].contains(&code.as_str()), "{message}"),
    }
}

async fn with_parameters(session: &Session) -> Vec<i64> {
    let mut copy = Box::pin(session.copy_in("copy account (k) from stdin").await.unwrap());
    copy.send(Bytes::from((100..200).map(|key| key.to_string() + "\n").collect::<String>()))
        .await
        .unwrap();
    let mut results = vec![copy.as_mut().finish().await.unwrap().cast_signed()];
    for sql in [
        "with changed as (update account set v = v + 1 where k > $1 returning k) select sum(k) from changed",
        "select sum(v) from account where k < $1",
        "select v::bigint from account where k = $1",
        "select count(distinct v) from account where k between $1 and $1 + 9",
        "select count(*) from (select from rich where k >= $1 order by k limit 3) page",
        "with changed as (update account set v = x from (values ($1::int, 1), (150, 2)) c (i, x)
            where k = i returning k) select sum(k) from changed",
        "insert into account (k) values (151), ($1) on conflict (k) do update set v = 3 where account.k < 151
            returning v::bigint",
    ] {
        let statement = session.prepare(sql).await.unwrap();
        for key in 100..107 {
            results.push(session.query_one(&statement, &[&key]).await.expect(sql).get(0));
        }
    }
    results
}

async fn a_blocked_read_times_out(sharded: &Sharded) {
    // A node terminates a session whose lock blocks replicated DDL, so all DDL must have arrived.
    retry(&sharded.session().await, "create schema last_ddl").await;
    sharded.cluster.all_show("select to_regnamespace('last_ddl')", &["last_ddl"]).await;
    let mut lockers = Vec::new();
    for node in &sharded.nodes[1..] {
        lockers.push(sharded.cluster.node(*node).session().await);
        retry(lockers.last().unwrap(), "begin; lock entry").await;
    }
    let read = ["begin", "set local statement_timeout = '1s'", "table entry"];
    assert_eq!(attempt(&sharded.session().await, &read).await.unwrap_err().0, "57014");
}

async fn refusals(session: &Session) {
    for sql in entries(include_str!("shop_refusals.sql")) {
        let result = attempt(session, &Vec::from_iter(sql.split(" ;; "))).await;
        assert!(result.as_ref().is_err_and(|error| error.0 == "0A000"), "{sql}: {result:?}");
    }
}

/// The sorted rows of a dump through the read endpoint.
fn dump(cluster: &Cluster) -> Vec<String> {
    let output = run("pg_dump", &cluster.read_endpoint(), &["-at", "account|memo"]);
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let mut rows: Vec<_> =
        text.lines().filter(|line| line.contains('\t')).map(str::to_owned).collect();
    rows.sort();
    rows
}

fn run(program: &str, server: &Server, arguments: &[&str]) -> Output {
    let mut command = Command::new(programs(None).unwrap().join(program));
    command
        .env("PGPASSWORD", &server.password)
        .args(["-d", &server.url()])
        .args(arguments)
        .output()
        .unwrap()
}
