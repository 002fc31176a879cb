//! An agent's automatic maintenance of its server does not interfere with users.

use crate::{cluster, shared};

/// Statements that lock a table, its sequence or its role: each table lock mode, and changes to the objects that agents
/// maintain.
const LOCKING: [&str; 13] = [
    "lock table $ in access share mode",
    "lock table $ in row exclusive mode",
    "lock table $ in share update exclusive mode",
    "lock table $ in share row exclusive mode",
    "lock table $ in access exclusive mode",
    "select nextval('$_id_seq')",
    "select setval('$_id_seq', 1)",
    "alter sequence $_id_seq restart",
    "alter sequence $_id_seq owned by $.id",
    "alter table $ alter v set default 1",
    "truncate $ restart identity",
    "grant select on $ to $_role",
    "alter role $_role connection limit 7",
];

/// Long enough that the agent checks the sequences during many of the transactions.
const HELD: &str = "select pg_sleep(0.03)";

#[tokio::test(flavor = "multi_thread")]
async fn a_single_client_can_lock_objects_in_any_order_without_deadlock() {
    let cluster = shared().await;
    let session = cluster.node(1).agent_server().session().await;
    // The session checks for a deadlock sooner than an agent does, and so would be the victim.
    let begin = "set deadlock_timeout = '500ms';
                 create role upkeep_one_role; create role upkeep_two_role;
                 create table upkeep_one (id serial primary key, v int);
                 create table upkeep_two (id serial primary key, v int)";
    session.rows(begin).await.unwrap();
    for (at, first) in LOCKING.iter().enumerate() {
        for (place, second) in LOCKING.iter().enumerate() {
            let [one, two] = match (at + place) % 2 {
                0 => ["upkeep_one", "upkeep_two"],
                _ => ["upkeep_two", "upkeep_one"],
            };
            let (first, second) = (first.replace('$', one), second.replace('$', two));
            for sql in ["begin", &first, HELD, &second, "commit"] {
                let done = session.rows(sql).await;
                assert!(done.is_ok(), "{first}; {second}: {:?}", done.err());
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_restarts_while_a_migration_is_open() {
    let cluster = cluster(3).await;
    let node = cluster.node(2);
    let migration = node.server().session().await;
    for sql in [
        "begin",
        "create table first_step (id serial primary key)",
        "select count(*) from synapsedb.subscription, synapsedb.conflict",
    ] {
        migration.rows(sql).await.unwrap();
    }
    node.kill_agent();
    node.start();
    cluster.wait_ready().await;
    for sql in ["create table second_step (id serial primary key)", "commit"] {
        migration.rows(sql).await.unwrap();
    }
    cluster.all_show("select count(*) from first_step, second_step", &["0"]).await;
}

/// An upgrade of the agent replaces hundreds of functions, and so do some migrations.
#[tokio::test(flavor = "multi_thread")]
async fn creating_a_function_does_not_read_all_other_functions() {
    let cluster = shared().await;
    let session = cluster.node(1).server().session().await;
    let create = "create or replace function upkeep_constant() returns int immutable return 1";
    let rows_read = "select seq_tup_read + idx_tup_fetch from pg_stat_xact_sys_tables where relname = 'pg_proc'";
    session.rows("begin").await.unwrap();
    let mut counts = Vec::new();
    // The first statement fills the session's caches.
    for _ in 0..2 {
        session.rows(create).await.unwrap();
        counts.push(session.rows(rows_read).await.unwrap()[0].parse::<u64>().unwrap());
    }
    session.rows("rollback").await.unwrap();
    assert!(counts[1] - counts[0] < 1000, "rows read from pg_proc: {counts:?}");
}
