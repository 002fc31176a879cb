//! Tests the hidden call of `synapsedb.lock_schema()`, using a substitute function that waits for a table lock.

use super::split::value;
use super::*;

const DDL: [&str; 5] = [
    "create table made as select 1 as a",
    "select 1 as a into made",
    "set lock_timeout = 20; create table made as select 1 as a",
    "begin isolation level serializable; create table made as select 1 as a; commit",
    "do $$ begin if to_regclass('made') is null then create table made (a int); end if; commit; end $$",
];

async fn run(client: &Client, sql: &str, is_extended: bool) -> Result<(), tokio_postgres::Error> {
    match is_extended {
        false => client.batch_execute(sql).await,
        true => client.execute(sql, &[]).await.map(drop),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_that_reads_first_waits_for_the_lock() {
    let server = Server::start();
    let running = start(
        Config { consistency: Consistency::Eventual, ..config() },
        &[server.address()],
        Some(1),
    );
    let holder = running.connect(Endpoint::Write).await;
    // A server of an older release lacks the function.
    holder.batch_execute(DDL[0]).await.unwrap();
    let function = "drop table made; create schema synapsedb; create table gate ();
        create function synapsedb.lock_schema() returns void language plpgsql
        as 'begin lock table gate in share mode; end'";
    holder.batch_execute(function).await.unwrap();
    for endpoint in [Endpoint::Read, Endpoint::Write, Endpoint::Split] {
        let client = running.connect(endpoint).await;
        let cases = DDL.iter().enumerate().flat_map(|case| [(case, false), (case, true)]);
        for ((index, sql), is_extended) in cases {
            if is_extended && matches!(index, 2 | 3) {
                continue;
            }
            holder.batch_execute("begin; lock table gate").await.unwrap();
            client
                .batch_execute("create temp table mine as select 1; drop table mine")
                .await
                .unwrap();
            if index != 2 {
                client.batch_execute("set lock_timeout = 20").await.unwrap();
            }
            // The second request is pipelined.
            let (ddl, next) =
                tokio::join!(run(&client, sql, is_extended), value(&client, "select 7"));
            assert_eq!(code(&ddl.unwrap_err()), Some(&SqlState::LOCK_NOT_AVAILABLE), "{sql}");
            assert_eq!(next, "7");
            client.batch_execute("reset lock_timeout").await.unwrap();
            holder.batch_execute("commit").await.unwrap();
            run(&client, sql, is_extended).await.unwrap();
            client.batch_execute("reset lock_timeout; drop table made").await.unwrap();
        }
        // In a transaction block, the lock is kept.
        client.batch_execute("begin").await.unwrap();
        client.batch_execute(DDL[0]).await.unwrap();
        let held = "select count(*) from pg_locks where relation = 'gate'::regclass and mode = 'ShareLock'";
        assert_eq!(value(&holder, held).await, "1");
        client.batch_execute("rollback").await.unwrap();
    }
    running.end().await;
}
