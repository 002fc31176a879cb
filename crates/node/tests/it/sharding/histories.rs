//! Constraints and locks across owners.

use futures_util::future::join_all;

use super::row_locks::waits_for;
use super::{Sharded, assert_refused, attempt, retry, run};

const SETUP: &str = "create table person (k int primary key, email text unique);
    create table child (k int, id serial primary key, parent int references person on delete cascade);
    create table hall (id int primary key, name text); insert into hall values (1);
    create table seat (k int, id serial primary key);
    create function lock_hall() returns void language plpgsql as 'begin perform from hall for update; end';
    create function evaluate(query text) returns void language plpgsql as 'begin execute query; end';
    create function invoke(name text) returns void language plpgsql as
        $$ begin execute format('select %I(1)', name); end $$;
    create function lock_named(name text) returns void language plpgsql as
        $$ begin execute format('lock %I in share mode', name); end $$;
    create function lock_seats() returns void language plpgsql as 'begin lock seat; end';
    select synapsedb.distribute(t, 'k') from unnest('{person,child,seat}'::regclass[]) t";

#[tokio::test(flavor = "multi_thread")]
async fn constraints_and_locks_hold_across_owners() {
    let sharded = Sharded::start(SETUP).await;
    let [a, b, c] = sharded.keys;
    let insert = |key| format!("insert into person values ({key}, 'same')");
    assert_eq!(race(&sharded, [insert(b), insert(c)]).await, 1);
    let (one, other) = (sharded.session().await, sharded.session().await);
    retry(&one, "delete from person").await;
    retry(&one, &insert(b)).await;
    let child = format!("insert into child (k, parent) values ({c}, {b})");
    retry(&other, &child).await;
    let (writer, delete) = (
        format!("update person set email = email where k = {b}"),
        format!("delete from person where k = {b}"),
    );
    let computed = format!("select evaluate('select from person where k = {b} for update')");
    let shared = "select from person where email = 'same' for share".to_owned();
    for (first, second) in [(&writer, &computed), (&writer, &shared), (&child, &delete)] {
        attempt(&one, &["begin", first]).await.unwrap();
        let commit = async { drop(run(&one, "commit").await.unwrap()) };
        waits_for(&sharded, retry(&other, second), commit).await;
    }
    assert_eq!(retry(&one, "select count(*) from child").await, ["0"]);
    retry(&one, &insert(b)).await;
    retry(&one, &insert(a).replace("same", "other")).await;

    for (begin, lock) in [
        ("begin", "select from hall where id = 1 for update"),
        ("begin", &format!("select from person where k = {b} for no key update")),
        ("begin", "select lock_hall()"),
        ("begin", "select pg_advisory_xact_lock(1)"),
        ("begin", "select evaluate('select pg_advisory_xact_lock(1)')"),
        ("begin", "select invoke('pg_advisory_xact_lock')"),
        ("begin", "select evaluate('lock table hall')"),
        ("begin isolation level serializable", "select"),
    ] {
        retry(&one, "delete from seat").await;
        let sell = async |key: i32| {
            let route = format!("delete from seat where k = {key} and id < 0");
            let sale =
                format!("insert into seat select {key} where (select count(*) from seat) < 2");
            attempt(
                &sharded.session().await,
                &[begin, &route, lock, &sale, "select pg_sleep(0.05)", "commit"],
            )
            .await
            .unwrap();
        };
        join_all([a, b, c, b, c].map(sell)).await;
        assert_eq!(retry(&one, "select count(*) from seat").await, ["2"], "{begin}; {lock}");
    }
    for call in ["evaluate('lock table seat')", "lock_named('seat')", "lock_seats()"] {
        assert_refused(&one, &format!("select {call}"), "cannot lock distributed table").await;
    }
    retry(&one, "select evaluate('truncate seat')").await;
    retry(&one, "select evaluate('alter table seat add note text')").await;
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_computed_table_lock_holds_in_a_transaction_with_ddl() {
    let sharded = Sharded::start(SETUP).await;
    let (locker, writer) = (sharded.session().await, sharded.session().await);
    let locking = ["begin", "create table unrelated ()", "select lock_named('seat')"];
    attempt(&locker, &locking).await.unwrap();
    // The lock blocks the insert only on the primary.
    let key = sharded.keys[1];
    retry(&writer, &format!("insert into seat values ({key})")).await;
    assert_eq!(run(&locker, "commit").await.unwrap_err().0, "40001");

    assert_eq!(retry(&locker, "select count(*) from seat").await, ["1"]);
    attempt(&locker, &locking).await.unwrap();
    run(&locker, "commit").await.unwrap();
    sharded.assert_agreement().await;
}

/// Runs each statement in an open transaction, commits them in order, and returns how many have succeeded.
async fn race(sharded: &Sharded, statements: [String; 2]) -> usize {
    let sessions = [sharded.session().await, sharded.session().await];
    for (session, sql) in sessions.iter().zip(&statements) {
        attempt(session, &["begin", sql]).await.unwrap();
    }
    let mut commits = 0;
    for session in &sessions {
        match run(session, "commit").await {
            Ok(_) => commits += 1,
            Err(error) => assert_eq!(error.0, "40001", "{error:?}"),
        }
    }
    commits
}
