//! A node that lacks part of an endpoint transaction serves no reads, takes over last, and repairs itself.

use std::process::Command;

use synapsedb_dev::client::{Server, words};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::bad_input::only_here;
use crate::failover::resume;
use crate::orphans::bank::{BOOKS, Bank, deposit, waiting_session};
use crate::repl::run;
use crate::{NOTICED, cluster, failure};

mod background;
mod repair;

const REJECT: &str = "alter table ledger add constraint small check (amount < 50) not valid";
const ACCEPT: &str = "alter table ledger drop constraint small";

/// Waits until the cluster state on `witness` lists exactly these nodes as incomplete.
async fn await_incomplete(witness: &Node, nodes: &[&Node]) {
    await_listed(witness, "gaps", nodes).await;
}

/// Like [`await_incomplete`], for suspect nodes.
pub(crate) async fn await_suspect(witness: &Node, nodes: &[&Node]) {
    await_listed(witness, "suspects", nodes).await;
}

async fn await_listed(witness: &Node, list: &str, nodes: &[&Node]) {
    let expected: Vec<_> = nodes.iter().map(|node| node.number().to_string()).collect();
    eventually(&format!("the nodes in {list} are {expected:?}"), NOTICED, async || {
        let gaps = witness.http(HttpPort::Raft, "/raft/status").await["state"][list].take();
        let listed = gaps.as_object().into_iter().flat_map(|gaps| gaps.keys());
        if listed.eq(&expected) { Ok(()) } else { Err(gaps.to_string()) }
    })
    .await;
}

async fn await_status(cluster: &Cluster, text: &str) {
    eventually(&format!("the status contains {text}"), NOTICED, async || {
        let (_, status, _) = run(cluster, &["status"], &[]);
        if status.contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

/// Waits for the error that names the cause and the remedy. No query may succeed before.
async fn await_rejection(endpoint: &Server) {
    eventually("the database is rejected", NOTICED, async || {
        let output = Command::new("psql").args(["-Xc", BOOKS, &endpoint.url()]).output().unwrap();
        assert!(!output.status.success(), "{output:?}");
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        let names_cause = error.contains("a change to table public.ledger could not be applied");
        if names_cause && error.contains("synapsedb repl skip --all") { Ok(()) } else { Err(error) }
    })
    .await;
}

async fn await_rows(node: &Node, sql: &str, expected: &[&str]) {
    eventually(sql, NOTICED, async || node.shows(sql, expected).await).await;
}

/// Overwrites the differing rows of all tables, as an operator would.
fn repair_from(cluster: &Cluster, source: &Node) {
    cluster.command(&["verify", "--repair", "--from", &source.number().to_string(), "--yes"]);
}

/// The primary and the two other nodes.
async fn roles(bank: &Bank) -> [&Node; 3] {
    let primary = bank.primary(bank.node(1)).await;
    [primary, bank.others(primary)[0], bank.others(primary)[1]]
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_node_serves_no_reads_until_its_rows_are_repaired() {
    let bank = Bank::start(3, |_| {}).await;
    let ([a, b, c], endpoint) = (roles(&bank).await, bank.endpoint(bank.node(1)));
    let b_number = b.number().to_string();
    endpoint.sql("create table log (n int); create table pages (id int primary key, title text, body text);
        alter table pages alter body set storage external; insert into pages values (1, 'first', 'short')").await;
    bank.all_show("select count(*) from pages", &["1"]).await;
    only_here(b, &format!("{REJECT}; alter table log add constraint small check (n < 50)")).await;
    only_here(b, "alter table pages add constraint small check (length(body) < 50)").await;
    let reader = bank.read_endpoint().session().await;
    reader.rows(&format!("set synapsedb.route = 'node {b_number}'")).await.unwrap();
    assert_eq!(
        reader.rows("begin; select node from synapsedb.node").await.unwrap(),
        [b_number.as_str()]
    );

    endpoint.sql(&deposit(1, 1, 70)).await;
    bank.all_show("select balance from accounts where id = 1", &["170"]).await;
    assert!(reader.rows(BOOKS).await.is_err(), "an open transaction saw half of the deposit");
    for _ in 0..20 {
        assert_eq!(bank.read_endpoint().rows(BOOKS).await, ["170 100 100 100", "1"]);
    }
    await_status(&bank, &format!("node {b_number}: incomplete: a change to table public.ledger"))
        .await;
    assert_eq!(b.metric("synapsedb_replication_incomplete", "").await, 1.0);
    assert_eq!(b.try_http(HttpPort::Raft, "/replica").await.unwrap().0, 503);
    assert!(
        failure(&bank, &["switchover", "--to", &b_number, "--force"]).contains("is incomplete")
    );
    let global = endpoint.session().await;
    global.rows("set synapsedb.commit_scope = 'all'").await.unwrap();
    let error = global.rows(&deposit(2, 2, 1)).await.unwrap_err();
    assert!(format!("{error:?}").contains("it is incomplete"), "{}", words(&error));

    // A retry alone would leave a deleted row in the first table, and an outdated value in the second.
    for sql in [
        "insert into log values (1), (60), (60), (70)",
        "delete from log where n = 70",
        "update pages set body = repeat('long', 5000)",
        "update pages set title = 'second'",
        "alter table log rename to journal",
    ] {
        endpoint.sql(sql).await;
    }
    bank.all_show("select count(*) from journal where n = 1", &["1"]).await;
    only_here(
        b,
        "alter table journal drop constraint small; alter table pages drop constraint small",
    )
    .await;
    run(&bank, &["repl", "retry"], &["--all"]);
    only_here(b, ACCEPT).await;
    await_incomplete(a, &[]).await;
    assert_eq!(b.rows("select n from journal order by n").await, ["1", "60", "60"]);
    assert_eq!(b.value("select title || length(body) from pages").await, "second20000");
    assert_eq!(b.rows(BOOKS).await, ["170 100 100 100", "1"]);
    assert_eq!(b.value("select count(*) from synapsedb.quarantine").await, "0");

    // Direct writes only cause a warning.
    for node in [b, c] {
        only_here(node, REJECT).await;
    }
    a.sql(&deposit(3, 3, 80)).await;
    bank.all_show("select balance from accounts where id = 3", &["180"]).await;
    assert_eq!(b.rows("select is_gap from synapsedb.quarantine").await, ["f"]);
    crate::failover::make_primary(&bank, b.number()).await;
    assert_eq!(bank.primary(b).await.number(), b.number());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_follows_its_table_when_another_table_takes_the_name() {
    let bank = Bank::start(3, |_| {}).await;
    let ([a, b, _], endpoint) = (roles(&bank).await, bank.endpoint(bank.node(1)));
    let create = "create table t (id int primary key, n int)";
    endpoint.sql(create).await;
    bank.all_show("select count(*) from t", &["0"]).await;
    only_here(b, "alter table t add constraint small check (n < 50)").await;
    for sql in ["insert into t values (1, 60)", "alter table t rename to t_old", create] {
        endpoint.sql(sql).await;
    }
    bank.all_show(
        "select to_regclass('t_old') is not null and to_regclass('t') is not null",
        &["t"],
    )
    .await;
    let (_, output, error) = run(&bank, &["repl", "retry"], &["--all"]);
    assert!(output.contains("1 still quarantined"), "{output}{error}");
    let reason = b.value("select reason from synapsedb.quarantine").await;
    assert!(reason.contains("has been renamed to") && reason.contains("t_old"), "{reason}");
    await_incomplete(a, &[b]).await;
    only_here(b, "alter table t_old drop constraint small").await;
    await_incomplete(a, &[]).await;
    assert_eq!(b.rows("table t_old union all select 0, count(*) from t").await, ["1|60", "0|0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_during_the_catch_up_passes_the_takeover_to_a_complete_node() {
    let bank = Bank::start(3, |node| node.configure("failover.catch_up_ms", 600_000)).await;
    let [a, b, c] = roles(&bank).await;
    only_here(b, REJECT).await;
    let lock = b.session().await;
    lock.rows("begin; lock table ledger in share mode").await.unwrap();
    bank.endpoint(a).sql(&deposit(1, 1, 70)).await;
    waiting_session(b, "wait_event_type = 'Lock'").await;
    // The drained node is the last choice until the other turns out to be incomplete.
    bank.command(&["node", "drain", &c.number().to_string()]);
    a.kill_agent();
    assert_eq!(bank.fail_over(a, c).await.number(), b.number());
    resume(&bank).await;
    lock.rows("rollback").await.unwrap();
    assert_eq!(bank.endpoint(b).rows(BOOKS).await, ["170 100 100 100", "1"]);
    assert_eq!(bank.primary(b).await.number(), c.number());
    // The repair needs only one complete node.
    only_here(b, ACCEPT).await;
    await_incomplete(c, &[]).await;
    assert_eq!(b.rows(BOOKS).await, ["170 100 100 100", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_during_the_catch_up_cancels_a_switchover_of_two_nodes() {
    let mut cluster = cluster(2).await;
    crate::failover::pause(&cluster).await;
    cluster.write_endpoint().sql("create database shop").await;
    cluster.use_database("shop");
    let endpoint = cluster.write_endpoint();
    endpoint.sql("create table ledger (id int primary key, amount int)").await;
    cluster.all_show("select count(*) from ledger", &["0"]).await;
    let primary = endpoint.value("select node from synapsedb.node").await;
    let peer = cluster.node(3 - primary.parse::<u16>().unwrap());
    only_here(peer, REJECT).await;
    let lock = peer.session().await;
    lock.rows("begin; lock table ledger in share mode").await.unwrap();
    endpoint.sql("insert into ledger values (1, 70)").await;
    let unlock = tokio::spawn(async move { lock.rows("select pg_sleep(2); rollback").await });
    let error = failure(&cluster, &["switchover"]);
    assert!(error.contains("is incomplete"), "{error}");
    unlock.await.unwrap().unwrap();
    assert_eq!(endpoint.value("select node from synapsedb.node, ledger").await, primary);
}

#[tokio::test(flavor = "multi_thread")]
async fn database_is_rejected_without_a_complete_node_until_the_loss_is_accepted() {
    let bank = Bank::start(3, |node| node.configure("failover.incomplete_wait_ms", 1000)).await;
    let [a, b, c] = roles(&bank).await;
    bank.endpoint(a).sql("create database other").await;
    for node in [b, c] {
        only_here(node, REJECT).await;
    }
    bank.endpoint(a).sql(&deposit(1, 1, 70)).await;
    await_incomplete(a, &[b, c]).await;
    bank.endpoint(b).sql(&deposit(2, 2, 5)).await;
    let session = bank.local_session(a).await;
    a.pause_decoding().await;
    session.rows("update ledger set amount = 71 where id = 1").await.unwrap();
    a.kill_agent();
    a.resume_decoding().await;
    let new = bank.fail_over(a, b).await;
    let endpoint = bank.endpoint(new);
    await_rejection(&endpoint).await;
    await_rejection(&bank.read_endpoint()).await;
    await_status(&bank, "DOWN").await;
    endpoint.in_database("other").sql("create table t (); insert into t default values").await;

    new.kill_agent();
    new.start();
    a.start();
    eventually("the former primary keeps its orphan", NOTICED, async || match a.ready().await {
        Err(reason) if reason.contains(", is incomplete") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    await_rejection(&endpoint).await;
    assert_eq!(a.rows("select amount from ledger order by id").await, ["71", "5"]);

    bank.command(&[
        "repl",
        "skip",
        "--all",
        "--node",
        &new.number().to_string(),
        "--database",
        "synapsedb",
        "--yes",
    ]);
    bank.primary(new).await;
    assert_eq!(endpoint.rows(BOOKS).await, ["170 105 100 100", "2"]);
    await_incomplete(new, &[]).await;
    bank.assert_books("170 105 100 100", "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_primary_may_serve_and_is_repaired_when_a_complete_node_returns() {
    let bank = Bank::start(3, |node| node.configure("failover.incomplete", "serve")).await;
    let [a, b, c] = roles(&bank).await;
    for node in [b, c] {
        only_here(node, REJECT).await;
    }
    bank.endpoint(a).sql(&deposit(1, 1, 70)).await;
    await_incomplete(a, &[b, c]).await;
    a.kill_agent();
    let new = bank.fail_over(a, b).await;
    bank.endpoint(new).sql(&deposit(2, 2, 5)).await;
    await_status(&bank, "It still serves clients").await;
    for node in [b, c] {
        only_here(node, ACCEPT).await;
    }
    a.start();
    await_incomplete(new, &[]).await;
    bank.assert_books("170 105 100 100", "1 2").await;
}
