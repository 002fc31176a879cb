//! The cost of an ordinary write: round trips to the server, syncs, messages and transactions on the peers.

mod distance;

use std::fs;
use std::time::Instant;

use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, Node, eventually};

use crate::{NOTICED, cluster, failover};

const INSERT: &str = "insert into event (note) values ('a note')";
const SEQUENCE_READ: &str = "fastpath function call: \"take_sequence_values\"";

/// The statements that the server has logged for the client's role, each with its continuation lines.
fn logged(node: &Node) -> Vec<String> {
    let log = fs::read_to_string(node.folder().join("postgres.log")).unwrap();
    let entries = log.split("LOG:  ").filter(|entry| {
        ["statement: ", "execute ", "fastpath "].iter().any(|kind| entry.starts_with(kind))
    });
    entries.map(str::to_owned).collect()
}

fn sequence_reads(node: &Node) -> usize {
    logged(node).iter().filter(|entry| entry.starts_with(SEQUENCE_READ)).count()
}

async fn insert(session: &Session, is_simple: bool) -> Result<(), tokio_postgres::Error> {
    match is_simple {
        true => session.batch_execute(INSERT).await,
        false => session.query_typed(INSERT, &[]).await.map(drop),
    }
}

/// Inserts until the router has cached everything, and an insert runs only `count` statements.
async fn await_statements(node: &Node, session: &Session, is_simple: bool, count: usize) {
    eventually(&format!("an insert runs {count} statements"), NOTICED, async || {
        let (before, reads) = (logged(node).len(), sequence_reads(node));
        insert(session, is_simple).await.unwrap();
        eventually("the sequence value is read", NOTICED, async || {
            (sequence_reads(node) > reads).then_some(()).ok_or_else(String::new)
        })
        .await;
        let statements = logged(node).split_off(before);
        let is_right = statements.len() == count && !statements.concat().contains("-- ");
        is_right.then_some(()).ok_or_else(|| statements.concat())
    })
    .await;
}

/// Lets the server work on an insert while no router runs. Returns whether it has finished the entire request.
async fn finishes_alone(cluster: &Cluster, session: &Session, is_simple: bool) -> bool {
    let (node, locker) = (cluster.node(1), cluster.node(1).agent_server().session().await);
    locker.rows("begin; lock event in share mode").await.unwrap();
    let (pending, reads) = (insert(session, is_simple), sequence_reads(node));
    let observed = async {
        let waits =
            "select count(*) from pg_locks where relation = 'event'::regclass and not granted";
        let admin = node.agent_server();
        eventually("the insert waits", NOTICED, async || admin.shows(waits, &["1"]).await).await;
        cluster.nodes().iter().for_each(Node::pause_agent);
        locker.rows("rollback").await.unwrap();
        let busy = "select count(*) from pg_stat_activity
            where application_name = 'counted' and wait_event is distinct from 'ClientRead'";
        eventually("the server waits", NOTICED, async || admin.shows(busy, &["0"]).await).await;
        let has_read = sequence_reads(node) > reads;
        cluster.nodes().iter().for_each(Node::resume);
        has_read
    };
    let (result, has_read) = tokio::join!(pending, observed);
    // The lease may have expired meanwhile, but the client must not be instructed to retry a committed insert.
    assert!(result.as_ref().err().is_none_or(|error| error.code().unwrap().code() == "08007"));
    has_read
}

#[tokio::test(flavor = "multi_thread")]
async fn an_autocommit_insert_with_a_serial_key_takes_one_round_trip() {
    let cluster = cluster(3).await;
    // All agents are stopped for a moment.
    failover::pause(&cluster).await;
    failover::make_primary(&cluster, 1).await;
    let node = cluster.node(1);
    cluster.write_endpoint().sql("create table event (id bigserial primary key, note text)").await;
    node.agent_server().sql("grant set on parameter log_statement to synapsedb").await;
    // The extended protocol adds the marker and the sequence read; the simple protocol also BEGIN and the commit.
    for (is_simple, count) in [(false, 3), (true, 4)] {
        let session = cluster.write_endpoint().session().await;
        session
            .rows("set application_name = counted; set synchronous_commit = local; set log_statement = 'all'")
            .await
            .unwrap();
        eventually("the server needs no further message", NOTICED, async || {
            await_statements(node, &session, is_simple, count).await;
            finishes_alone(&cluster, &session, is_simple)
                .await
                .then_some(())
                .ok_or_else(String::new)
        })
        .await;
    }
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lastval_is_correct_after_an_autocommit_insert_and_reading_it_never_fails_the_write() {
    let cluster = crate::shared().await;
    let schema = "
        create schema trailing_read; set local search_path = trailing_read;
        create table plain (id bigserial primary key);
        create table audited (id bigserial primary key); create sequence audits start 5000000;
        create function audit() returns trigger language plpgsql
            as 'begin perform nextval(''trailing_read.audits''); return null; end';
        create constraint trigger audit after insert on audited initially deferred
            for each row execute function audit()";
    cluster.write_endpoint().sql(schema).await;
    for is_simple in [false, true] {
        let session = cluster.write_endpoint().session().await;
        let run = async |sql: &str| match is_simple {
            true => session.batch_execute(sql).await,
            false => session.query_typed(sql, &[]).await.map(drop),
        };
        let is_true =
            async |sql: &str| assert_eq!(session.rows(sql).await.unwrap(), ["t"], "{sql}");
        let is_newest = "select lastval() = max(id) from trailing_read.plain";
        for round in 1..=5 {
            run("insert into trailing_read.audited default values").await.unwrap();
            is_true("select lastval() = currval('trailing_read.audits') and lastval() >= 5000000")
                .await;
            run("insert into trailing_read.plain default values").await.unwrap();
            let key = -round - 10 * i32::from(is_simple);
            let with_key = format!("insert into trailing_read.plain values ({key})");
            run(&with_key).await.unwrap();
            is_true(is_newest).await;
            if round >= 4 {
                assert_eq!(run(&with_key).await.unwrap_err().code().unwrap().code(), "23505");
                is_true(is_newest).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_keep_applying_in_batches_while_the_agent_writes_its_own_tables() {
    let cluster = crate::binary().lay_out(3);
    cluster.nodes().iter().for_each(|node| node.configure("replication.gather_max_ms", 1_000));
    cluster.start().await;
    failover::make_primary(&cluster, 1).await;
    let session = cluster.write_endpoint().session().await;
    session.rows("create table event (id bigserial primary key, note text)").await.unwrap();
    let agent = cluster.node(1).agent_server().session().await;
    agent.rows("set synchronous_commit = local").await.unwrap();
    let is_batched = "select count(distinct xmin::text) < 10 from (select xmin from event order by id desc limit 50) t";
    eventually("fifty commits are applied in a few transactions", NOTICED, async || {
        for _ in 0..50 {
            insert(&session, false).await.unwrap();
        }
        assert_eq!(
            agent.rows("update synapsedb.node set node = node returning node").await.unwrap(),
            ["1"]
        );
        cluster.all_show_as(1, "select count(*) from event").await;
        cluster.node(2).shows(is_batched, &["t"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_commit_takes_at_most_one_sync_per_node_and_two_messages_per_peer() {
    const COMMITS: f64 = 1_000.0;
    /// A bound for what the timers of three agents add, such as checkpoints and reports of the apply position.
    const PERIODIC_PER_SECOND: f64 = 100.0;
    let cluster = cluster(3).await;
    let session = cluster.write_endpoint().session().await;
    session.rows("create table event (id bigserial primary key, note text)").await.unwrap();
    let total = async |name: &str| {
        let mut sum = 0.0;
        for node in cluster.nodes() {
            sum += node.metric(&format!("synapsedb_replication_{name}_total"), "").await;
        }
        sum
    };
    let started = Instant::now();
    let before = (total("spool_syncs").await, total("stream_messages").await);
    for _ in 0..COMMITS as u32 {
        insert(&session, false).await.unwrap();
    }
    let syncs = total("spool_syncs").await - before.0;
    let messages = total("stream_messages").await - before.1;
    let periodic = PERIODIC_PER_SECOND * started.elapsed().as_secs_f64();
    assert!((1.9 * COMMITS..=3.0 * COMMITS + periodic).contains(&syncs), "{syncs} syncs");
    assert!((1.9 * COMMITS..=4.0 * COMMITS + periodic).contains(&messages), "{messages} messages");
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_drains_and_votes_interrupt_batching() {
    let cluster = crate::binary().lay_out(3);
    for node in cluster.nodes() {
        // No batch ends on its own during the test.
        node.configure("replication.gather_max_ms", 600_000);
        node.configure("replication.stream_timeout_ms", 600_000);
        node.configure("router.read_wait_ms", 20_000);
    }
    cluster.start().await;
    let writer = cluster.write_endpoint().session().await;
    writer.rows("set lock_timeout = '20s'").await.unwrap();
    writer.rows("create table event (id bigserial primary key, note text)").await.unwrap();
    for count in 1..=9 {
        insert(&writer, false).await.unwrap();
        let reader = cluster.read_endpoint().session().await;
        reader.rows(&format!("set synapsedb.route = 'node {}'", count % 3 + 1)).await.unwrap();
        pass_token(&writer, &reader).await;
        assert_eq!(reader.rows("select count(*) from event").await.unwrap(), [count.to_string()]);
    }
    for sql in [
        "alter table event add extra int",
        "alter table event drop extra",
        INSERT,
        "set synapsedb.commit_scope = 'all'",
        INSERT,
    ] {
        writer.rows(sql).await.expect(sql);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_neither_compiles_queries_nor_scans_all_dependencies_after_a_rename() {
    const SCANS: &str = "select pg_stat_get_xact_numscans('pg_depend'::regclass)";
    let cluster = crate::shared().await;
    let session = cluster.node(1).agent_server().session().await;
    let run = async |sql: &str| session.rows(sql).await.expect(sql);
    run("set jit = on; set application_name = migration; create schema ddl_cost").await;
    // A concurrent test can rename an object too.
    eventually("the check before the commit scans nothing", NOTICED, async || {
        run("alter schema ddl_cost rename to ddl_costs; alter schema ddl_costs rename to ddl_cost")
            .await;
        run("begin; create table ddl_cost.keyless (n int)").await;
        let before = run(SCANS).await;
        run("set constraints all immediate").await;
        let after = run(SCANS).await;
        run("rollback").await;
        (before == after).then_some(()).ok_or_else(|| format!("{before:?}, then {after:?}"))
    })
    .await;
    assert_eq!(run("select pg_read_file('/proc/self/maps') ~ 'llvmjit'").await, ["f"]);
    run("drop schema ddl_cost").await;
}

async fn pass_token(writer: &Session, reader: &Session) {
    let token = writer.rows("show synapsedb.token").await.unwrap().concat();
    reader.rows(&format!("set synapsedb.token = '{token}'")).await.unwrap();
}
