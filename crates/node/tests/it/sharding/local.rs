//! Checks the cost of single-shard transactions, and that their shortcuts never hide an acknowledged commit.

use std::time::Duration;

use futures_util::future::maybe_done;
use synapsedb_dev::client::Session;
use synapsedb_dev::eventually;

use super::faults::command;
use super::{Sharded, attempt, retry};
use crate::NOTICED;

const SETUP: &str = "create table t (k int primary key, v int); insert into t select generate_series(1, 99), 0;
    create table item (id int primary key); create table obstacle ();
    create table child (k int references t, v int); create table line (k int, item int references item);
    create table counted (k int, v int); create table secret (k int); insert into secret select k from t;
    create function count_items() returns trigger language plpgsql
        as 'begin new.v := count(*) from item; return new; end';
    create trigger count_items before insert on counted for each row execute function count_items();
    alter table secret enable row level security, force row level security;
    create policy listed on secret using (exists (select from item where id = 3));
    create view items as select k, (select count(*) from item) from t;
    select synapsedb.distribute(name::regclass, 'k') from unnest('{t,child,line,counted,secret}'::text[]) name";
/// How long a statement is given to return a stale result.
const OPPORTUNITY: Duration = Duration::from_millis(200);

#[tokio::test(flavor = "multi_thread")]
async fn shard_local_statements_avoid_coordination_and_never_read_stale_rows() {
    let sharded = Sharded::start(SETUP).await;
    let sql = "select relation, writes from synapsedb.shard_local_tables() order by relation::text";
    let local = sharded.cluster.node(1).agent_server().rows(sql).await;
    assert_eq!(local, ["child|t", "counted|f", "line|f", "t|t"]);
    costs(&sharded).await;
    parsed_commits(&sharded).await;
    visits(&sharded).await;
    undecoded_commits(&sharded).await;
    unapplied_commits(&sharded).await;
    changes_without_votes(&sharded).await;
    votes_and_moves(&sharded).await;
    sharded.assert_agreement().await;
}

/// Reads a key repeatedly until the reads no longer need a round of position requests.
async fn obtain_lease(sharded: &Sharded, session: &Session, key: i32) {
    eventually("reads need no round", NOTICED, async || {
        let before = sharded.total("shards_position_rounds").await;
        for _ in 0..30 {
            retry(session, &format!("select v from t where k = {key}")).await;
        }
        let rounds = sharded.total("shards_position_rounds").await - before;
        (rounds <= 10.0).then_some(()).ok_or(format!("{rounds} rounds"))
    })
    .await;
}

async fn costs(sharded: &Sharded) {
    for node in sharded.cluster.nodes() {
        node.agent_server().sql("grant set on parameter log_statement to public").await;
    }
    let session = sharded.session().await;
    retry(&session, "set log_statement = 'all'").await;
    eventually("transactions start on their owners, and force no flush", NOTICED, async || {
        let counts = async || {
            let log = |node: &synapsedb_dev::Node| {
                std::fs::read_to_string(node.folder().join("postgres.log")).unwrap()
            };
            let logs: String = sharded.cluster.nodes().iter().map(log).collect();
            [
                logs.matches(": begin").count(),
                sharded.total("replication_position_flushes").await as usize,
            ]
        };
        let before = counts().await;
        for key in sharded.keys.repeat(2) {
            for sql in [
                "begin",
                &format!("select v from t where k = {key}"),
                &format!("update t set v = 0 where k = {key}"),
                &format!("insert into child values ({key})"),
                "commit",
            ] {
                session.query_typed(sql, &[]).await.map_err(|error| format!("{error:?}"))?;
            }
        }
        let after = counts().await;
        // Each agent's own periodic commits can cause one flush.
        (after[0] == before[0] + 6 && after[1] <= before[1] + 3)
            .then_some(())
            .ok_or(format!("{before:?} became {after:?}"))
    })
    .await;
    assert_eq!(sharded.global_commits().await, 0.0);
}

/// A COMMIT or ROLLBACK in the extended protocol needs no round of its own.
async fn parsed_commits(sharded: &Sharded) {
    let session = sharded.session().await;
    eventually("a transaction with one query needs one round", NOTICED, async || {
        let before = sharded.total("shards_position_rounds").await;
        for end in ["commit", "rollback"].repeat(10) {
            for sql in ["begin", "select count(*) from item", end] {
                session.query_typed(sql, &[]).await.map_err(|error| format!("{error:?}"))?;
            }
        }
        let rounds = sharded.total("shards_position_rounds").await - before;
        (rounds <= 25.0).then_some(()).ok_or(format!("{rounds} rounds for 20 transactions"))
    })
    .await;
}

/// A read by key does not bind its transaction to the owner.
async fn visits(sharded: &Sharded) {
    let (session, [_, b, c]) = (sharded.session().await, sharded.keys);
    let (read, node) =
        (format!("select v from t where k = {b}"), "select node from synapsedb.node");
    obtain_lease(sharded, &session, b).await;
    for (sql, place) in [
        ("select count(*) from item", 0),
        (&format!("update t set v = 0 where k = {c}"), 2),
        ("insert into obstacle default values", 0),
        ("select pg_advisory_xact_lock(1)", 0),
    ] {
        for sql in ["begin", &read, sql] {
            session.rows(sql).await.unwrap();
        }
        assert_eq!(session.rows(node).await.unwrap(), [sharded.nodes[place].to_string()], "{sql}");
        session.rows("commit").await.unwrap();
    }
}

/// An owner acknowledges commits that its agent has not seen.
async fn undecoded_commits(sharded: &Sharded) {
    let (session, owner, b) =
        (sharded.session().await, sharded.cluster.node(sharded.nodes[1]), sharded.keys[1]);
    let (direct, sum) = (owner.session().await, "select sum(v) from t");
    for (value, setup) in
        [(1, "synchronous_commit = off"), (2, "synchronous_commit = local; savepoint s")]
    {
        retry(
            &direct,
            &format!("begin; set local {setup}; update t set v = {value} where k = {b}"),
        )
        .await;
        retry(&session, sum).await;
        owner.pause_decoding().await;
        retry(&direct, "commit").await;
        let mut read = std::pin::pin!(maybe_done(retry(&session, sum)));
        drop(tokio::time::timeout(OPPORTUNITY, &mut read).await);
        owner.resume_decoding().await;
        read.as_mut().await;
        assert_eq!(read.take_output().unwrap(), [value.to_string()], "{setup}");
    }
}

/// The primary acknowledges a change that an owner with a read lease cannot apply yet.
async fn unapplied_commits(sharded: &Sharded) {
    let (session, writer, b) = (sharded.session().await, sharded.session().await, sharded.keys[1]);
    let locker = sharded.cluster.node(sharded.nodes[1]).session().await;
    for (change, statements, expected) in [
        (
            "insert into item values (1)",
            "begin; insert into line values (KEY, 1) returning item; rollback",
            "1",
        ),
        (
            "insert into item values (2)",
            "begin; insert into counted values (KEY) returning v; rollback",
            "2",
        ),
        (
            "insert into item values (3)",
            "begin; delete from secret where k = KEY returning 3; rollback",
            "3",
        ),
        (
            "insert into item values (4)",
            "begin; update t set v = 0 where k = KEY; select count from items where k = KEY; end",
            "4",
        ),
        (
            "insert into item values (5)",
            "begin isolation level repeatable read; update t set v = 0 where k = KEY; select count(*) from item; abort",
            "5",
        ),
        ("select", "begin; update t set v = 0 where k = KEY; commit", ""),
        ("select", "update t set v = 0 where k = KEY", ""),
        ("alter table t add w int; update t set v = 6", "select v from t where k = KEY", "6"),
    ] {
        let statements = statements.replace("KEY", &b.to_string());
        let statements: Vec<_> = statements.split("; ").collect();
        retry(&locker, "begin; lock obstacle in share mode").await;
        obtain_lease(sharded, &session, b).await;
        retry(&writer, &format!("insert into obstacle default values; {change}")).await;
        let mut result = std::pin::pin!(attempt(&session, &statements));
        let early = tokio::time::timeout(OPPORTUNITY, &mut result).await;
        // Soon after DDL, a read stays on the primary.
        assert!(
            early.is_err() || change.starts_with("alter"),
            "{statements:?} did not wait: {early:?}"
        );
        retry(&locker, "rollback").await;
        let rows = if let Ok(rows) = early { rows } else { result.await };
        assert_eq!(rows.unwrap().join(" "), expected, "{statements:?}");
    }
}

/// A change that commits without votes waits until the promise behind a read lease expires, and prevents a new promise.
async fn changes_without_votes(sharded: &Sharded) {
    let (primary, b) = (sharded.cluster.node(sharded.nodes[0]), sharded.keys[1]);
    let (admin, direct) = (primary.agent_server().session().await, primary.session().await);
    retry(&admin, "grant set on parameter session_replication_role to public").await;
    let unchecked =
        format!("set local session_replication_role = replica; update t set v = 9 where k = {b}");
    let promise = "select pg_sequence_last_value('synapsedb.lease_promise') where synapsedb.promise_read_lease(250)";
    let endpoint = sharded.session().await;
    for (writer, change) in [(&direct, unchecked.as_str()), (&endpoint, "comment on table t is ''")]
    {
        let mut end = String::new();
        eventually("the primary promises", NOTICED, async || {
            end = retry(&admin, promise).await.pop().ok_or_else(String::new)?;
            Ok(())
        })
        .await;
        let sql = format!(
            "begin; {change}; select date_part('epoch', clock_timestamp()) * 1000 + 1 >= {end}"
        );
        assert_eq!(retry(writer, &sql).await, ["t"], "{change}");
        assert_eq!(retry(&admin, promise).await, [""; 0], "{change}");
        retry(writer, "commit").await;
        assert_eq!(retry(&endpoint, &format!("select v from t where k = {b}")).await, ["9"]);
    }
}

async fn votes_and_moves(sharded: &Sharded) {
    let (session, writer, [a, b, _]) =
        (sharded.session().await, sharded.session().await, sharded.keys);
    let (read, owner) =
        (format!("select v from t where k = {b}"), sharded.cluster.node(sharded.nodes[1]));
    obtain_lease(sharded, &session, b).await;
    retry(&writer, &format!("update t set v = 7 where k in ({a}, {b})")).await;
    let rounds = async || owner.metric("synapsedb_shards_position_rounds_total", "").await;
    let before = rounds().await;
    assert_eq!(retry(&session, &read).await, ["7"]);
    assert!(rounds().await > before, "the vote has ended the lease");

    let shard = retry(&writer, &format!("select synapsedb.shard_of({b})")).await.remove(0);
    obtain_lease(sharded, &session, b).await;
    command(&sharded.cluster, &["shards", "move", &shard, "--to", &sharded.nodes[2].to_string()])
        .await;
    retry(&writer, &format!("update t set v = 8 where k = {b}")).await;
    assert_eq!(retry(&session, &read).await, ["8"]);
}
