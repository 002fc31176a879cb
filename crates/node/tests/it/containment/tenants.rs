//! One database delays neither the failover nor the commits of another.

use futures_util::future::join_all;
use rustix::process::Signal;
use synapsedb_dev::client::Server;
use synapsedb_dev::{HttpPort, Node, eventually, process};

use super::{await_rows, create_tenant, roles};
use crate::NOTICED;
use crate::failover::{resume, tolerate_silence};
use crate::incomplete::await_suspect;
use crate::orphans::bank::{Bank, deposit};

const TABLES: &str = "create table job (id int primary key, n int);
    create table note (id int primary key, job int references job)";
const CONTENTS: &str = "select (select sum(n) from job), (select count(*) from note)";

async fn start() -> Bank {
    Bank::start(3, |node| {
        node.configure("failover.incomplete_wait_ms", 3_600_000);
        tolerate_silence(node);
    })
    .await
}

/// Commits a transaction in the tenant's database, and kills the primary's agent before it is published.
async fn commit_orphan(primary: &Node, endpoint: &Server, orphan: &str) {
    let session = endpoint.session().await;
    session.rows("set synchronous_commit = local").await.unwrap();
    let walsender =
        "select active_pid from pg_replication_slots where database = 'tenant' and active";
    let walsender: u32 = primary.agent_server().value(walsender).await.parse().unwrap();
    process::pause(walsender);
    let committed = session.rows(orphan).await;
    primary.kill_agent();
    process::send(walsender, Signal::CONT);
    committed.unwrap();
}

/// Leaves both replicas without the tenant's job 1, and fails the primary with an orphan. Returns the former primary,
/// which has been restarted, and its successor, which has accepted a write to the main database.
async fn fail_over_with_orphan<'b>(bank: &'b Bank, orphan: &str) -> (&'b Node, &'b Node) {
    let [a, b, c] = roles(bank).await;
    let tenant = create_tenant(bank, a, TABLES).await;
    let reject =
        "set session_replication_role = replica; alter table public.job add check (n < 50)";
    for node in [b, c] {
        node.agent_server().in_database("tenant").sql(reject).await;
    }
    tenant.sql("insert into job values (1, 70)").await;
    for node in [b, c] {
        await_rows(
            &node.agent_server().in_database("tenant"),
            "select count(*) > 0 from synapsedb.gap",
            &["t"],
        )
        .await;
    }
    commit_orphan(a, &tenant, orphan).await;
    let successor = bank.fail_over(a, b).await;
    bank.endpoint(successor).sql(&deposit(1, 1, 5)).await;
    a.start();
    (a, successor)
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_database_delays_no_failover_and_recovers_with_the_former_primary() {
    let bank = start().await;
    let (former, successor) = fail_over_with_orphan(&bank, "insert into note values (1)").await;
    let tenant = bank.endpoint(successor).in_database("tenant");
    let outcomes = "select outcome from synapsedb.orphan";
    await_rows(&former.agent_server().in_database("tenant"), outcomes, &["replayed"]).await;
    resume(&bank).await;
    await_rows(&tenant, CONTENTS, &["70|1"]).await;
    assert_eq!(former.value("select amount from ledger").await, "5");
}

async fn assert_orphan_is_untouched(orphan: &str, reason: &str, contents: &str) {
    let bank = start().await;
    let (former, successor) = fail_over_with_orphan(&bank, orphan).await;
    eventually("the orphan is postponed", NOTICED, async || {
        let is_logged = successor.log().contains(reason);
        if is_logged { Ok(()) } else { Err(successor.log_tail()) }
    })
    .await;
    bank.endpoint(successor).sql(&deposit(2, 2, 5)).await;
    bank.all_show("select count(*) from ledger", &["2"]).await;
    assert_eq!(former.server().in_database("tenant").rows(CONTENTS).await, [contents]);
    let resolved = "select count(*) from synapsedb.orphan";
    assert_eq!(successor.agent_server().in_database("tenant").value(resolved).await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn orphan_on_a_table_with_a_gap_is_untouched() {
    assert_orphan_is_untouched("update job set n = 71", "table public.job has a gap", "71|0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphan_that_references_a_missing_row_is_untouched() {
    assert_orphan_is_untouched(
        "insert into note values (1, 1)",
        "an orphan cannot be replayed",
        "70|1",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphan_is_not_reverted_from_a_suspect_table() {
    assert_suspect_postpones("update job set n = n + 1", "is suspect in table public.job", "5|0")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphan_that_references_a_suspect_table_is_not_discarded() {
    let reason = "is suspect, and an orphan cannot be replayed";
    assert_suspect_postpones("insert into note values (1, 1), (2, 2)", reason, "3|2").await;
}

/// Each replica loses one of two jobs, and the primary fails with an orphan.
async fn assert_suspect_postpones(orphan: &str, reason: &str, contents: &str) {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 1_000);
        node.configure("replication.database_idle_ms", 3_600_000);
        tolerate_silence(node);
    })
    .await;
    let [a, b, c] = roles(&bank).await;
    let tenant = create_tenant(&bank, a, TABLES).await;
    tenant.sql("insert into job values (1, 1), (2, 2)").await;
    for (node, item) in [(b, 1), (c, 2)] {
        let server = node.agent_server().in_database("tenant");
        await_rows(&server, "select count(*) from public.job", &["2"]).await;
        server.sql(&format!("begin; create function pg_temp.lose(regclass, tid[]) returns void language c
            as 'pg_surgery', 'heap_force_kill';
            select pg_temp.lose('public.job', array(select ctid from public.job where id = {item})); rollback")).await;
    }
    for node in [b, c] {
        await_suspect(node, &[b, c]).await;
    }
    commit_orphan(a, &tenant, orphan).await;
    let successor = bank.fail_over(a, b).await;
    a.start();
    eventually("the orphan is postponed", NOTICED, async || {
        let is_logged = successor.log().contains(reason);
        if is_logged { Ok(()) } else { Err(successor.log_tail()) }
    })
    .await;
    assert_eq!(a.server().in_database("tenant").rows(CONTENTS).await, [contents]);
}

#[tokio::test(flavor = "multi_thread")]
async fn at_most_three_suspended_databases_are_resumed_concurrently_for_clients() {
    let bank = Bank::start(2, |node| node.configure("replication.database_idle_ms", 2_000)).await;
    let primary = bank.primary(bank.node(1)).await;
    let names: Vec<_> = (0..6).map(|number| format!("tenant_{number}")).collect();
    for name in &names {
        bank.endpoint(primary).sql(&format!("create database {name}")).await;
    }
    eventually("all databases are suspended", NOTICED, async || {
        let body = primary.http(HttpPort::Raft, "/databases").await;
        let databases = body["databases"].as_array().unwrap();
        let suspended =
            databases.iter().filter(|database| database["state"] == "suspended").count();
        if suspended == names.len() { Ok(()) } else { Err(body.to_string()) }
    })
    .await;
    let tenants: Vec<_> =
        names.iter().map(|name| bank.endpoint(primary).in_database(name)).collect();
    join_all(tenants.iter().map(|tenant| tenant.sql("create table visit as select 1"))).await;
    let log = primary.log();
    let count = |others: usize| log.matches(&format!("; {others} others are starting")).count();
    assert!((0..3).map(count).sum::<usize>() > 0, "{}", primary.log_tail());
    assert_eq!([3, 4, 5].map(count), [0; 3]);
}
