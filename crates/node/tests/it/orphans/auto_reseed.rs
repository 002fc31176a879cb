//! A former primary with orphaned DDL reseeds itself, unless that would lose data.

use std::collections::BTreeSet;
use std::fs;

use rustix::process::Signal;
use synapsedb_dev::{Node, eventually, process};

use super::bank::{Bank, deposit};
use crate::failover::{pause, resume, says};
use crate::{NOTICED, skip_on_this_machine};

const DDL: &str = "alter table accounts add column owner text";
const INCARNATION: &str = "select incarnation from synapsedb.node";
const DIRECTORIES: [&str; 2] = ["pgdata", "spool"];
const NO_FAILPOINTS: &str = "the binary that SYNAPSEDB_BIN names may have no failpoints";

/// Returns a stopped former primary with orphaned DDL, and with a direct write that no other node has received.
async fn former_primary(bank: &Bank) -> &Node {
    let old = bank.orphan(&[DDL, &deposit(1, 1, -30)]).await;
    old.node.sql("insert into parents values (3)").await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(2, 2, 5)).await;
    for name in DIRECTORIES {
        fs::write(old.node.folder().join(name).join("original"), "").unwrap();
    }
    old.node
}

async fn assert_recovered(bank: &Bank, old: &Node, parents: &[&str]) {
    eventually("the node is reseeded", 2 * NOTICED, async || old.ready().await).await;
    bank.wait_ready().await;
    bank.assert_books("100 105 100 100", "2").await;
    bank.assert_rows("select id from parents order by 1", parents).await;
    bank.all_show("select * from accounts where id = 1", &["1|100"]).await;
    let exported =
        format!("select count(*) from synapsedb.orphan_statement where statements ~ '{DDL}'");
    assert_eq!(old.agent_server().value(&exported).await, "1");
    for name in DIRECTORIES {
        assert!(old.folder().join(format!("{name}.before-reseed/original")).exists(), "{name}");
        assert!(!old.folder().join(name).join("original").exists(), "{name}");
    }
    old.sql("insert into seats values (3, 'c')").await;
    bank.all_show("select count(*) from seats", &["3"]).await;
}

/// Waits until the node's worker is held before a step, and returns the step.
async fn held_step(node: &Node) -> String {
    let read = || fs::read_to_string(node.folder().join("task.step"));
    let log = || fs::read_to_string(node.folder().join("task.log")).unwrap_or_default();
    eventually("the worker reaches a step", 2 * NOTICED, async || {
        read().map(drop).map_err(|_| log())
    })
    .await;
    read().unwrap()
}

fn release_step(node: &Node) {
    fs::remove_file(node.folder().join("task.step")).unwrap();
}

async fn run_until(node: &Node, step: &str) {
    while !held_step(node).await.starts_with(step) {
        release_step(node);
    }
}

async fn assert_obstacle(bank: &Bank, old: &Node, obstacle: &str) {
    says(bank, &["status"], obstacle).await;
    assert_eq!(old.value(INCARNATION).await, "1");
    assert!(!old.folder().join("task.json").exists(), "a reseed has started: {obstacle}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reseed_survives_a_kill_at_each_step() {
    if synapsedb_dev::binary::is_overridden() {
        return skip_on_this_machine(NO_FAILPOINTS);
    }
    let bank = Bank::start(3, |_| {}).await;
    let old = former_primary(&bank).await;
    old.set_failpoints("task::hold_step=return");
    old.start();
    resume(&bank).await;
    let mut killed = BTreeSet::new();
    while !killed.contains("Catching") {
        let step = held_step(old).await;
        // Node numbers and the reasons of a wait can differ between attempts.
        let words = if step.starts_with("Copying") { 3 } else { 1 };
        if !killed.insert(step.split(' ').take(words).collect::<Vec<_>>().join(" ")) {
            release_step(old);
            continue;
        }
        let worker = fs::read_to_string(old.folder().join("task.pid")).unwrap();
        let worker = worker.split_whitespace().next().unwrap().parse().unwrap();
        old.kill_agent();
        // A second worker can be waiting for the task's lock, and reach the next step right after the kill.
        process::send(worker, Signal::STOP);
        release_step(old);
        process::send(worker, Signal::KILL);
        assert!(process::wait_gone(worker, NOTICED));
        if killed.contains("Catching") {
            old.set_failpoints("");
        }
        old.start();
    }
    assert!(killed.len() >= 10, "{killed:?}");
    assert_recovered(&bank, old, &["1", "2", "3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_direct_write_is_kept_and_the_node_votes_while_its_source_is_down() {
    if synapsedb_dev::binary::is_overridden() {
        return skip_on_this_machine(NO_FAILPOINTS);
    }
    let bank = Bank::start(3, |_| {}).await;
    let old = former_primary(&bank).await;
    old.set_failpoints("task::hold_step=return");
    old.start();
    resume(&bank).await;

    // The write follows the agent's check, and is never published.
    run_until(old, "Stopping").await;
    old.kill_agent();
    old.sql("set synchronous_commit = local; insert into parents values (4)").await;
    old.start();
    run_until(old, "Checking").await;
    run_until(old, "Stopping").await;
    assert_eq!(old.value(INCARNATION).await, "1");

    run_until(old, "Copying the server").await;
    let source = bank.node(held_step(old).await.rsplit(' ').next().unwrap().parse().unwrap());
    source.stop();
    run_until(old, "Retrying").await;
    // Both commands need a Raft majority.
    pause(&bank).await;
    resume(&bank).await;
    source.start();
    run_until(old, "Catching up").await;
    release_step(old);
    assert_recovered(&bank, old, &["1", "2", "3", "4"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_obstacle_prevents_the_reseed_and_is_reported() {
    let bank = Bank::start(3, |_| {}).await;
    let old = former_primary(&bank).await;
    old.configure("replication.auto_reseed", false);
    old.start();
    assert_obstacle(&bank, old, "replication.auto_reseed is off").await;
    old.configure("replication.auto_reseed", true);
    assert_obstacle(&bank, old, "automatically: failover is paused").await;

    // Each obstacle is created before the previous one is removed.
    let (kept, large) = (old.folder().join("spool.before-reseed"), old.pgdata().join("sparse"));
    fs::create_dir(&kept).unwrap();
    resume(&bank).await;
    assert_obstacle(&bank, old, "remains from an earlier reseed").await;
    fs::File::create(&large).unwrap().set_len(15 << 40).unwrap();
    fs::remove_dir(&kept).unwrap();
    assert_obstacle(&bank, old, "no room for a second copy").await;

    let (server, other) = (old.agent_server(), bank.others(old)[1]);
    other.stop();
    fs::remove_file(&large).unwrap();
    assert_obstacle(&bank, old, &format!("automatically: node {} is not ready", other.number()))
        .await;
    server.in_database("postgres").sql("create table notes (note text)").await;
    other.start();
    assert_obstacle(&bank, old, "public.notes is not replicated").await;

    let session = server.session().await;
    let local = "set session_replication_role = replica; set allow_in_place_tablespaces = on;
        set application_name = 'synapsedb test'";
    session.rows(local).await.unwrap();
    for case in include_str!("obstacles.sql").trim_end().split("\n\n-- ").skip(1) {
        let (report, statements) = case.split_once('\n').unwrap();
        let (creation, removal) = statements.rsplit_once('\n').unwrap();
        session.rows(creation).await.unwrap();
        assert_obstacle(&bank, old, report).await;
        session.rows(removal).await.unwrap();
    }
    crate::routed::create_local(old, "private", "").await;
    assert_obstacle(&bank, old, "database \"private\" is not replicated").await;
    server.sql("drop database private with (force)").await;

    // The other nodes cannot apply a direct write to the orphaned column.
    old.sql("insert into accounts values (5, 0, 'only here')").await;
    server.in_database("postgres").sql("drop table notes").await;
    assert_obstacle(&bank, old, &format!("a change from node {} is quarantined", old.number()))
        .await;
    for node in bank.others(old) {
        node.agent_server().shows("select count(*) from accounts", &["4"]).await.unwrap();
        eventually("the change is quarantined", NOTICED, async || {
            node.agent_server().shows("select count(*) from synapsedb.quarantine", &["1"]).await
        })
        .await;
        bank.command(&["repl", "skip", "--all", "--yes", "--node", &node.number().to_string()]);
    }
    assert_recovered(&bank, old, &["1", "2", "3"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_ddl_in_an_additional_database_starts_the_reseed() {
    let bank = Bank::start(3, |node| node.configure("replication.database_idle_ms", 600_000)).await;
    let old = bank.primary(bank.node(1)).await;
    bank.endpoint(old).sql("create database shop").await;
    let session = bank.endpoint(old).in_database("shop").session().await;
    session.rows("create table item (id serial primary key)").await.unwrap();
    session.rows("set synchronous_commit = local").await.unwrap();
    let slot = "select active_pid from pg_replication_slots where active and database = 'shop' and not temporary";
    let walsender = old.value(slot).await.parse().unwrap();
    process::pause(walsender);
    let orphaned = session.rows("create table orphaned (id int primary key)").await;
    let direct = old.server().in_database("shop");
    let written = direct.try_rows("insert into item default values").await;
    old.kill_agent();
    process::send(walsender, Signal::CONT);
    orphaned.unwrap();
    written.unwrap();
    let new = bank.fail_over(old, bank.others(old)[0]).await;
    bank.primary(new).await;

    old.start();
    resume(&bank).await;
    eventually("the node is reseeded", 2 * NOTICED, async || {
        old.shows("select incarnation > 1 from synapsedb.node", &["t"]).await
    })
    .await;
    bank.wait_ready().await;
    direct.sql("insert into item default values").await;
    for node in bank.nodes() {
        let shop = node.server().in_database("shop");
        let sql = "select count(*), to_regclass('orphaned') is null from item";
        eventually("both direct writes exist", NOTICED, async || shop.shows(sql, &["2|t"]).await)
            .await;
    }
}
