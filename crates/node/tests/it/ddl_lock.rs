//! The global DDL lock, and the draining of writes before DDL.

mod drain;
mod faults;
mod random;

use synapsedb_dev::client::{Session, words};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, transactions};
use tokio::task::JoinHandle;

use crate::failover::{pause, says};
use crate::{NOTICED, binary, dumps};

/// A statement that runs in the background. It returns its session, and its SQLSTATE or `ok`.
type Running = JoinHandle<(Session, String)>;

#[tokio::test(flavor = "multi_thread")]
async fn ddl_on_different_nodes_runs_as_on_one_server() {
    let cluster = binary().lay_out(3);
    transactions::separate_endpoints(&cluster);
    for node in cluster.nodes() {
        node.configure("replication.ddl_delay_max_ms", 600_000);
    }
    cluster.start().await;
    pause(&cluster).await;
    one_of_two_tables_of_one_name_is_created(&cluster).await;
    lock_stays_with_its_node(&cluster).await;
    temporary_objects_do_not_wait_and_others_honor_lock_timeout(&cluster).await;
    session_with_an_uncertain_commit_scope_survives_a_lock_timeout(&cluster).await;
    waiter_that_blocks_earlier_ddl_is_a_deadlock_victim(&cluster).await;
    drain::check_constraint_fails_on_a_row_in_flight(&cluster).await;
    drain::lagging_node_does_not_hold_up_the_writers_of_another(&cluster).await;
    drain::rows_in_flight_get_the_initial_values_of_new_columns(&cluster).await;
    drain::rename_waits_for_open_writers_and_holds_up_new_ones(&cluster).await;
    drain::held_writer_ignores_that_the_agent_waits_for_another_session(&cluster).await;
    drain::writer_that_wants_the_lock_is_in_a_deadlock_with_the_drain(&cluster).await;
    drain::unexamined_statement_fails_if_rows_are_in_flight(&cluster).await;
    drain::altered_type_does_not_block_decoding(&cluster).await;
    assert_agreement(&cluster).await;
    drain::row_that_missed_a_conversion_is_reported(&cluster).await;
    drain::rename_without_a_drain_quarantines_the_row(&cluster).await;
}

async fn one_of_two_tables_of_one_name_is_created(cluster: &Cluster) {
    let first = open(cluster.node(1), "create table note (id int primary key, v int)").await;
    let routed = spawn(routed(cluster, 2).await, "create table note (id int primary key, v text)");
    let direct = spawn(cluster.node(3).session().await, "create table note (w int primary key)");
    let copy = spawn(self::routed(cluster, 3).await, "create table note_copy as table note");
    says(cluster, &["locks"], "the global DDL lock").await;
    first.rows("commit").await.unwrap();
    assert_eq!(routed.await.unwrap().1, "42P07");
    assert_eq!(direct.await.unwrap().1, "42P07");
    assert_eq!(copy.await.unwrap().1, "ok");
    cluster.all_show("select count(v + 1) from note_copy", &["0"]).await;
}

async fn lock_stays_with_its_node(cluster: &Cluster) {
    let (node, session) = (cluster.node(2), cluster.node(2).session().await);
    session.rows("create table step_0 (id int primary key)").await.unwrap();
    let before = node.http(HttpPort::Raft, "/schema/lock").await;
    for step in 1..20 {
        session.rows(&format!("create table step_{step} (id int primary key)")).await.unwrap();
    }
    let after = node.http(HttpPort::Raft, "/schema/lock").await;
    assert_eq!((&after["holder"], &after["epoch"]), (&2.into(), &before["epoch"]));
    // The next lock holder has applied all of the previous holder's DDL.
    cluster.node(3).sql("create table child (id int primary key references step_19)").await;
}

async fn temporary_objects_do_not_wait_and_others_honor_lock_timeout(cluster: &Cluster) {
    let holder = open(cluster.node(1), "select synapsedb.lock_schema()").await;
    for session in [cluster.node(2).session().await, routed(cluster, 3).await] {
        session.rows("set lock_timeout = '2s'").await.unwrap();
        for statement in [
            "create temp table scratch (id int)",
            "create index scratch_id on scratch (id)",
            "alter table scratch add check (id > 0)",
            "create view scratch_view as table scratch",
            "create temp table scratch_copy as select 1 as one",
            "drop index scratch_id",
            "drop table scratch, scratch_copy cascade",
            "do $$ begin drop table if exists work; create temp table work () on commit drop; end $$",
        ] {
            assert_eq!(outcome(&session, statement).await, "ok", "{statement}");
        }
        assert_eq!(outcome(&session, "create table late (id int primary key)").await, "55P03");
    }
    holder.rows("commit").await.unwrap();
}

/// The routine makes the router wrap the statement in a block, whose end checks the commit scope.
async fn session_with_an_uncertain_commit_scope_survives_a_lock_timeout(cluster: &Cluster) {
    let session = routed(cluster, 3).await;
    let setter = "create function set_scope() returns text
        return set_config('synapsedb.commit_scope', 'majority', true)";
    session.rows(setter).await.unwrap();
    session.rows("set lock_timeout = '1s'").await.unwrap();
    let holder = open(cluster.node(1), "select synapsedb.lock_schema()").await;
    assert_eq!(outcome(&session, "create table late as select 1 as one").await, "55P03");
    holder.rows("commit").await.unwrap();
    let reset = tokio::time::timeout(NOTICED, session.rows("reset lock_timeout")).await;
    reset.expect("the session hangs").unwrap();
    session.rows("drop function set_scope").await.unwrap();
}

async fn waiter_that_blocks_earlier_ddl_is_a_deadlock_victim(cluster: &Cluster) {
    let reader = open(cluster.node(2), "table note").await;
    cluster.node(1).sql("alter table note add column extra int").await;
    let code = outcome(&reader, "create table victim (id int primary key)").await;
    // A direct connection reports the deadlock detector's cancellation as such.
    assert!(["40P01", "57014"].contains(&code.as_str()), "{code}");
    reader.rows("rollback").await.unwrap();
    cluster.all_show("select count(extra) from note", &["0"]).await;
}

/// A session at the read endpoint whose transactions run on this node.
async fn routed(cluster: &Cluster, node: u16) -> Session {
    let session = transactions::endpoint(cluster, node % 3 + 1).session().await;
    session.rows(&format!("set synapsedb.route = 'node {node}'")).await.unwrap();
    session
}

/// A direct session whose open transaction has run the statement.
async fn open(node: &Node, statement: &str) -> Session {
    let session = node.session().await;
    session.rows("begin").await.unwrap();
    session.rows(statement).await.unwrap();
    session
}

async fn outcome(session: &Session, statement: &str) -> String {
    match tokio::time::timeout(NOTICED, session.rows(statement)).await {
        Ok(Ok(_)) => "ok".to_owned(),
        Ok(Err(error)) => error.code().map_or_else(|| words(&error), |code| code.code().to_owned()),
        Err(_) => panic!("no response to: {statement}"),
    }
}

fn spawn(session: Session, statement: &'static str) -> Running {
    tokio::spawn(async move {
        let code = outcome(&session, statement).await;
        (session, code)
    })
}

/// Waits until the statement sleeps in one of the product's triggers.
async fn await_sleep(node: &Node, statement: &str) {
    let sleeping = format!(
        "select count(*) from pg_stat_activity where wait_event = 'PgSleep' and query = $q${statement}$q$"
    );
    eventually(statement, NOTICED, async || node.agent_server().shows(&sleeping, &["1"]).await)
        .await;
}

fn reseed(cluster: &Cluster, node: &Node) {
    node.stop();
    cluster.command(&["node", "reseed", &node.number().to_string(), "--yes", "--timeout", "120"]);
    node.start();
}

/// The nodes have equal schemas and rows, an empty quarantine and no leftover of a barrier.
async fn assert_agreement(cluster: &Cluster) {
    eventually("the schemas are equal", NOTICED, async || {
        let dumps: Vec<_> =
            cluster.nodes().iter().map(|node| dumps::schema(node.server())).collect();
        match dumps.iter().find(|dump| **dump != dumps[0]) {
            Some(other) => Err(format!("{:?} and {other:?}", dumps[0])),
            None => Ok(()),
        }
    })
    .await;
    cluster.assert_equal_rows().await;
    cluster.all_show("select statement, table_name, reason from synapsedb.quarantine", &[]).await;
    cluster.all_show("select tgname from pg_trigger where tgname ~ '^synapsedb_drain'", &[]).await;
}
