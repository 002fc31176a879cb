//! Background verification finds differences and corruption, keeps clients away from suspect nodes, and changes no row.

use std::os::unix::fs::FileExt as _;

use synapsedb_dev::{HttpPort, Node, eventually};

use super::{await_incomplete, await_rows, await_status, await_suspect, repair_from, roles};
use crate::bad_input::only_here;
use crate::failover::{make_primary, resume};
use crate::orphans::bank::{BOOKS, Bank, deposit};
use crate::repl::run;
use crate::verify::spoil;
use crate::{NOTICED, failure};

const DIFFERENCES: &str = "select table_name, kind from synapsedb.differing_table order by 1";

/// A cluster that verifies continuously.
async fn start() -> Bank {
    Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 0);
        node.configure("replication.verify.rows_per_range", 40);
    })
    .await
}

/// Waits until a node is the only suspect, and checks that reads and switchovers avoid it.
async fn assert_avoided(bank: &Bank, suspect: &Node) {
    let number = suspect.number().to_string();
    for node in bank.nodes() {
        await_suspect(node, &[suspect]).await;
    }
    assert!(failure(bank, &["switchover", "--to", &number]).contains("is suspect"));
    for _ in 0..20 {
        assert_ne!(bank.read_endpoint().value("select node from synapsedb.node").await, number);
    }
    assert_eq!(suspect.try_http(HttpPort::Raft, "/replica").await.unwrap().0, 503);
    assert_eq!(suspect.metric("synapsedb_replication_suspect", "").await, 1.0);
}

/// Overwrites part of the first page of `accounts` while the server is down.
async fn corrupt(node: &Node) {
    let path = node.pgdata().join(node.value("select pg_relation_filepath('accounts')").await);
    node.agent_server().sql("vacuum freeze accounts").await;
    node.agent_server().sql("checkpoint").await;
    node.kill_agent();
    node.kill_postgres();
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[0xff; 512], 4096).unwrap();
    node.start();
}

#[tokio::test(flavor = "multi_thread")]
async fn differing_replica_is_suspect_despite_direct_writes_until_an_operator_repairs_it() {
    let bank = start().await;
    let [a, b, c] = roles(&bank).await;
    bank.endpoint(a).sql("create extension citext; create extension ltree; create type pair as (x int, y text);
        create table paths (tenant int, path ltree, name citext, n int, primary key (tenant, path, name));
        insert into paths select g % 2, ('p.' || g % 7)::ltree, chr(65 + g % 3 / 2 * 32 + g % 26) || g, g
            from generate_series(1, 200) g;
        create table pairs (k pair primary key, n int);
        insert into pairs select (g, null)::pair, g from generate_series(1, 100) g;
        create table log (n int); insert into log select g % 10 from generate_series(1, 100) g").await;
    bank.all_show("select count(*) from log", &["100"]).await;
    let report: serde_json::Value =
        serde_json::from_str(&bank.command(&["verify", "paths", "-o", "json"])).unwrap();
    assert_eq!(report["tables"][0]["rows"], 200);
    c.sql("update pairs set n = n where n = 1").await;
    spoil(
        b,
        "update paths set n = 0 where n in (3, 150); delete from pairs where n = 90;
        delete from log where n = 1; insert into log values (2), (77)",
    )
    .await;
    let sums = "select sum(n) from paths union all select sum(n) from pairs union all select sum(n) from log";
    await_rows(b, DIFFERENCES, &["log|suspect", "pairs|suspect", "paths|suspect"]).await;
    assert_avoided(&bank, b).await;
    await_status(&bank, &format!("node {}: suspect: table public.", b.number())).await;
    assert_eq!(b.rows(sums).await, ["19947", "4960", "519"]);
    repair_from(&bank, a);
    bank.assert_rows(sums, &["20100", "5050", "450"]).await;
    await_status(&bank, "last difference: public.").await;
    resume(&bank).await;
    await_status(&bank, "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn value_that_both_replicas_share_never_overwrites_the_primary() {
    let bank = start().await;
    let [a, b, c] = roles(&bank).await;
    for node in [b, c] {
        spoil(node, "update accounts set balance = 7 where id = 1").await;
    }
    bank.all_show(DIFFERENCES, &["accounts|different"]).await;
    make_primary(&bank, b.number()).await;
    assert_avoided(&bank, a).await;
    bank.command(&["switchover", "--force", "--to", &a.number().to_string()]);
    assert_eq!(bank.endpoint(a).rows(BOOKS).await, ["100 100 100 100", ""]);
    assert_eq!(c.rows(BOOKS).await, ["7 100 100 100", ""]);
    // The node is no longer suspect once its rows are equal again, regardless of how they became equal.
    bank.endpoint(a).sql("update accounts set balance = balance").await;
    await_suspect(a, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_written_by_a_replica_trigger_are_kept_and_excluding_their_table_restores_reads() {
    let bank = start().await;
    let ([a, _, c], endpoint) = (roles(&bank).await, bank.endpoint(bank.node(1)));
    endpoint.sql(&format!("create table archive (id int) partition by list (id);
        create table rest partition of archive default;
        create function keep() returns trigger language plpgsql as $$ begin
            insert into public.archive select old.id where current_setting('port') = '{}'; return null; end $$;
        create trigger keep after update on accounts for each row execute function keep();
        alter table accounts enable replica trigger keep", c.server().port)).await;
    endpoint.sql("update accounts set balance = 1").await;
    assert_avoided(&bank, c).await;
    endpoint.sql("select synapsedb.set_verification('archive', false)").await;
    resume(&bank).await;
    await_status(&bank, "HEALTHY").await;
    let reader = bank.read_endpoint().session().await;
    reader.rows(&format!("set synapsedb.route = 'node {}'", c.number())).await.unwrap();
    assert_eq!(reader.rows("select count(*) from archive").await.unwrap(), ["4"]);
    bank.command(&["verify"]);
    assert!(failure(&bank, &["verify", "archive"]).contains("public.rest"));
    endpoint.sql("select synapsedb.set_verification('archive', true)").await;
    await_suspect(a, &[c]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_does_not_wait_when_all_nodes_differ_or_all_successors_are_suspect() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 0);
        node.configure("failover.incomplete_wait_ms", 3_600_000);
    })
    .await;
    let [a, b, c] = roles(&bank).await;
    bank.endpoint(a).sql("create table t (id int primary key, at timestamptz); create table x (); create table y ();
        create function touch() returns trigger language plpgsql as
            'begin new.at = clock_timestamp(); return new; end';
        create trigger touch before insert on t for each row execute function touch();
        alter table t enable always trigger touch; insert into t values (1)").await;
    bank.all_show(DIFFERENCES, &["t|different"]).await;
    spoil(b, "insert into x default values").await;
    spoil(c, "insert into y default values").await;
    await_suspect(a, &[b, c]).await;
    await_incomplete(a, &[]).await;
    a.kill_agent();
    let new = bank.fail_over(a, b).await;
    bank.endpoint(new).sql(&deposit(1, 1, 5)).await;
    assert_eq!(bank.read_endpoint().rows(BOOKS).await, ["105 100 100 100", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn corruption_excludes_a_replica_and_replaces_a_primary_but_a_user_error_does_not() {
    let bank = start().await;
    let [a, b, c] = roles(&bank).await;
    // Verification casts the bounds of its ranges to the type of the key.
    bank.endpoint(a).sql("create function f(int) returns boolean language plpgsql as $$ begin
            if current_setting('application_name') ~ 'verify' then raise data_corrupted; end if; return true; end $$;
        create domain d as int check (f(value));
        create table t (id d primary key); insert into t select generate_series(1, 100)").await;
    bank.all_show("select count(*) from t", &["100"]).await;
    assert!(failure(&bank, &["verify", "t"]).contains("XX001"));
    bank.all_show(DIFFERENCES, &[]).await;

    corrupt(b).await;
    bank.wait_ready().await;
    await_status(&bank, "table public.accounts is corrupt").await;
    assert_avoided(&bank, b).await;
    corrupt(a).await;
    bank.wait_ready().await;
    await_rows(a, DIFFERENCES, &["accounts|corrupt"]).await;
    assert_eq!(bank.fail_over(a, c).await.number(), c.number());
    assert_eq!(bank.endpoint(c).rows(BOOKS).await, ["100 100 100 100", ""]);
    c.sql("select synapsedb.set_verification('accounts', false)").await;
    await_rows(
        a,
        "select kind from synapsedb.differing_table, synapsedb.verify_exclusion",
        &["corrupt"],
    )
    .await;
    bank.command(&["node", "reseed", &b.number().to_string(), "--yes"]);
    await_suspect(c, &[a]).await;
    assert_eq!(b.rows(BOOKS).await, ["100 100 100 100", ""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_database_is_resumed_for_verification_while_it_is_read() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.database_idle_ms", 2_000);
        node.configure("replication.verify.background_percent", 20);
        node.configure("replication.verify.background_interval_ms", 10_000);
    })
    .await;
    let [a, b, _] = roles(&bank).await;
    bank.endpoint(a).sql("create database shop").await;
    bank.endpoint(a)
        .in_database("shop")
        .sql("create table t as select generate_series(1, 10) id")
        .await;
    a.agent_server().in_database("shop").sql("create extension pg_surgery").await;
    let damaged = b.agent_server().in_database("shop");
    eventually("the database is suspended", NOTICED, async || {
        damaged.shows("select to_regproc('public.heap_force_kill') is not null", &["t"]).await?;
        let body = a.http(HttpPort::Raft, "/databases").await.to_string();
        if body.contains(r#""state":"suspended""#) { Ok(()) } else { Err(body) }
    })
    .await;
    // Unlike a commit, this does not resume the database.
    damaged
        .sql("select public.heap_force_kill('public.t', array(select ctid from public.t where id = 1))")
        .await;
    let endpoint = bank.read_endpoint().in_database("shop");
    eventually("the node is reported", NOTICED, async || {
        drop(endpoint.try_rows("table t").await);
        let status = run(&bank, &["status"], &[]).1;
        if status.contains("suspect in database \"shop\"") { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(
        failure(&bank, &["switchover", "--to", &b.number().to_string()]).contains("is suspect")
    );
    for _ in 0..20 {
        assert_eq!(endpoint.value("select count(*) from t").await, "10");
    }
    let reader = bank.read_endpoint().session().await;
    reader.rows(&format!("set synapsedb.route = 'node {}'", b.number())).await.unwrap();
    assert_eq!(
        reader.rows("select node from synapsedb.node").await.unwrap(),
        [b.number().to_string()]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn views_and_extension_tables_only_warn_and_references_to_dropped_objects_are_equal() {
    let bank = start().await;
    let [a, b, _] = roles(&bank).await;
    a.sql(
        "create temp table shifts_oids (); create extension citext; create table member (n int);
        alter extension citext add table member; create materialized view copied as table member;
        create materialized view empty as select 1 with no data; create table staging ();
        create domain names as regclass[]; create table loads (id int primary key, sources names);
        insert into loads values (1, '{staging}')",
    )
    .await;
    a.sql("drop table staging").await;
    bank.all_show("select sources::text ~ '[0-9]' from loads", &["t"]).await;
    bank.command(&["verify"]);
    spoil(b, "insert into public.member values (1); refresh materialized view public.copied").await;
    bank.all_show(DIFFERENCES, &["copied|different", "member|different"]).await;
    let error = failure(&bank, &["verify", "--repair", "--from", &a.number().to_string(), "--yes"]);
    assert!(error.contains("REFRESH MATERIALIZED VIEW"), "{error}");
    a.sql("refresh materialized view copied").await;
    bank.all_show(DIFFERENCES, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewritten_table_is_verified_early_and_verification_status_survives_a_restart() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 3_600_000);
    })
    .await;
    await_status(&bank, "last full pass").await;
    let [a, b, _] = roles(&bank).await;
    let function = |factor| {
        format!(
            "create or replace function gross(int) returns int language sql immutable return $1 * {factor}"
        )
    };
    bank.endpoint(a).sql(&function(2)).await;
    bank.all_show("select gross(1)", &["2"]).await;
    only_here(b, &function(3)).await;
    bank.endpoint(a).sql("create table prices (net int primary key, total int generated always as (gross(net)) stored);
        insert into prices values (1)").await;
    await_suspect(a, &[b]).await;
    only_here(b, &function(2)).await;
    repair_from(&bank, a);
    await_suspect(a, &[]).await;
    assert_eq!(b.value("select total from prices").await, "2");
    bank.nodes().iter().for_each(|node| node.kill_agent());
    bank.nodes().iter().for_each(|node| node.start());
    // The pass may have skipped a table that was being created. The status then names it between these two texts.
    await_status(&bank, "last full pass").await;
    await_status(&bank, "; last difference: public.prices").await;
}
