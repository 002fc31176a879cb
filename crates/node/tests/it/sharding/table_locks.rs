//! `LOCK TABLE` on an undistributed table, while its writers run on other owners.

use futures_util::future::join;
use synapsedb_dev::eventually;

use super::row_locks::waits_for;
use super::{NOTICED, Sharded, assert_refused, attempt, retry, run};

const SETUP: &str = "create table tenant (k int primary key);
    create table invoice (number int);
    create table receipt (number int primary key);
    create table archive (number int) partition by range (number);
    create table archive_low partition of archive for values from (0) to (100);
    create table archive_high partition of archive for values from (100) to (200);
    select synapsedb.distribute('tenant', 'k')";

#[tokio::test(flavor = "multi_thread")]
async fn a_table_lock_excludes_the_writers_on_other_nodes() {
    let sharded = Sharded::start(SETUP).await;
    let route = format!("delete from tenant where k = {}", sharded.keys[1]);
    a_writer_waits_and_sees_the_rows_of_the_holder(&sharded, &route).await;
    a_writer_sees_a_holder_that_commits_during_its_statement(&sharded, &route).await;
    a_lock_waits_only_for_the_writers_of_its_table(&sharded, &route).await;
    a_writer_yields_to_the_vote_of_the_holder(&sharded, &route).await;
    let sql = "begin; lock invoice; commit; select";
    assert_refused(&sharded.session().await, sql, "commits before its end").await;
    sharded.assert_agreement().await;
}

fn next_number(table: &str) -> String {
    format!("insert into {table} select coalesce(max(number), 0) + 1 from {table}")
}

async fn a_writer_waits_and_sees_the_rows_of_the_holder(sharded: &Sharded, route: &str) {
    let (holder, writer) = (sharded.session().await, sharded.session().await);
    for (locked, table) in [("invoice", "invoice"), ("archive_low", "archive")] {
        let (lock, insert) = (format!("lock {locked} in exclusive mode"), next_number(table));
        attempt(&holder, &["begin", &lock, &insert]).await.unwrap();
        let (statements, commit) = (["begin", route, &insert, "commit"], run(&holder, "commit"));
        let release = async { drop(commit.await.unwrap()) };
        waits_for(sharded, attempt(&writer, &statements), release).await.unwrap();
        assert_eq!(retry(&holder, &format!("table {table} order by 1")).await, ["1", "2"]);
        retry(&holder, &format!("delete from {table}")).await;
    }
}

/// The writer's statement waits for a row lock on its own node.
async fn a_writer_sees_a_holder_that_commits_during_its_statement(sharded: &Sharded, route: &str) {
    let (holder, writer, gate) =
        (sharded.session().await, sharded.session().await, sharded.session().await);
    let key = sharded.keys[1];
    let row = format!("from tenant where k = {key} for update");
    let start = format!("{route} and false");
    retry(&gate, &format!("insert into tenant values ({key})")).await;
    attempt(&gate, &["begin", &format!("select {row}")]).await.unwrap();
    let insert = format!("{} having exists (select {row})", next_number("invoice"));
    let interfere = async {
        let statements = ["begin", "lock invoice", &next_number("invoice"), "commit"];
        attempt(&holder, &statements).await.unwrap();
        run(&gate, "rollback").await.unwrap();
    };
    let statements = ["begin", &start, &insert, "commit"];
    waits_for(sharded, attempt(&writer, &statements), interfere).await.unwrap();
    assert_eq!(retry(&holder, "table invoice order by 1").await, ["1", "2"]);
}

async fn a_lock_waits_only_for_the_writers_of_its_table(sharded: &Sharded, route: &str) {
    let (locker, writer) = (sharded.session().await, sharded.session().await);
    let can_lock = async |table: &str| {
        let lock = format!("lock {table} in share mode nowait");
        attempt(&locker, &["begin", &lock, "commit"]).await.map(drop).map_err(|error| error.0)
    };
    let statements = ["begin", route, "insert into archive values (1)", "savepoint s"];
    attempt(&writer, &statements).await.unwrap();
    assert_eq!(can_lock("archive_high").await, Ok(()));
    for _ in 0..2 {
        run(&writer, "insert into archive values (101)").await.unwrap();
        assert_eq!(can_lock("archive_high").await, Err("55P03".to_owned()));
        run(&writer, "rollback to s").await.unwrap();
        assert_eq!(can_lock("archive_high").await, Ok(()));
    }
    assert_eq!(can_lock("archive_low").await, Err("55P03".to_owned()));
    let is_free = eventually("the lock is released", NOTICED, async || can_lock("archive").await);
    join(run(&writer, "commit"), is_free).await.0.unwrap();
}

/// Both insert the same number, and the holder needs the vote of the writer's node.
async fn a_writer_yields_to_the_vote_of_the_holder(sharded: &Sharded, route: &str) {
    let (holder, writer) = (sharded.session().await, sharded.session().await);
    let (insert, update) = (next_number("receipt"), "update tenant set k = k");
    let route = format!("{route} and false");
    attempt(&holder, &["begin", "lock receipt in exclusive mode"]).await.unwrap();
    let commit = async {
        for sql in [&insert, update, "commit"] {
            run(&holder, sql).await.unwrap();
        }
    };
    let statements = ["begin", &route, &insert, "commit"];
    waits_for(sharded, attempt(&writer, &statements), commit).await.unwrap();
    assert_eq!(retry(&holder, "table receipt order by 1").await, ["1", "2"]);
}
