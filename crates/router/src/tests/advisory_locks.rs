//! Advisory locks of sessions that start on the reader (node 1) are taken on the primary (node 2), or refused.

use super::split::{pair, refused, value};
use super::*;

const PORT: &str = "select inet_server_port()";
const LOCKS: &str = "select count(*) from pg_locks where locktype = 'advisory'";

fn run_on(server: &Server, sql: &str) -> String {
    let extra = format!("dbname=postgres password='{PASSWORD}'");
    let output = server::psql_with(server.port, &extra, sql);
    assert!(output.status.success(), "{sql}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The number of advisory locks on the reader and on the primary.
fn locks(servers: &[Server; 2]) -> [String; 2] {
    servers.each_ref().map(|server| run_on(server, LOCKS))
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_taken_on_the_primary() {
    let (servers, running) = pair(config()).await;
    for server in &servers {
        run_on(
            server,
            "create function inner_lock() returns void language sql as 'select pg_advisory_lock(1)';
             create function outer_lock() returns void language plpgsql as 'begin perform inner_lock(); end'",
        );
    }
    let reader = servers[0].port.to_string();
    let (client, rival) =
        tokio::join!(running.connect(Endpoint::Read), running.connect(Endpoint::Write));
    for sql in [
        "select pg_advisory_lock(1)",
        "select pg_try_advisory_lock_shared(1)",
        "select outer_lock()",
        "do $$ begin perform pg_advisory_lock(1); end $$",
    ] {
        for is_extended in [false, true] {
            match is_extended {
                false => client.batch_execute(sql).await.unwrap(),
                true => _ = client.execute(sql, &[]).await.unwrap(),
            }
            assert_eq!(locks(&servers), ["0", "1"], "{sql}");
            assert_eq!(value(&rival, "select pg_try_advisory_xact_lock(1)").await, "f", "{sql}");
            client.batch_execute("select pg_advisory_unlock_all()").await.unwrap();
            assert_eq!(value(&client, PORT).await, reader, "{sql}");
        }
    }

    // A transaction moves with its characteristics, settings and savepoints.
    let lock = client.prepare("select pg_advisory_xact_lock($1)").await.unwrap();
    for (start, isolation) in [
        ("begin isolation level serializable", "serializable"),
        ("begin; table t", "read committed"),
    ] {
        for sql in [start, "set local work_mem = '7MB'", "savepoint s"] {
            client.batch_execute(sql).await.unwrap();
        }
        client.execute(&lock, &[&1_i64]).await.unwrap();
        assert_eq!(locks(&servers), ["0", "1"], "{start}");
        assert_eq!(value(&client, "show transaction_isolation").await, isolation);
        assert_eq!(value(&client, "release s; show work_mem").await, "7MB");
        client.batch_execute("commit").await.unwrap();
        assert_ne!(value(&client, "show work_mem").await, "7MB");
    }

    let split = running.connect(Endpoint::Split).await;
    split.batch_execute("/* synapsedb.route=read */ begin").await.unwrap();
    split.batch_execute("select pg_advisory_xact_lock(1)").await.unwrap();
    assert_eq!(locks(&servers), ["0", "1"]);
    assert_eq!(refused(&split, "insert into t values (1)").await.0, "25006");
    split.batch_execute("rollback").await.unwrap();

    // The holder does not outlive the primary.
    client.batch_execute("select pg_advisory_lock(1)").await.unwrap();
    running.appoint(Some(1));
    within("the holder is terminated", Duration::from_secs(120), async {
        while !client.is_closed() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_that_cannot_move_is_refused() {
    let (servers, running) = pair(config()).await;
    let lock = "select pg_advisory_lock(1)";
    for (before, sqlstate) in [
        ("begin; insert into t values (1)", "40001"),
        ("begin; select 1 |+| 1", "40001"),
        ("begin isolation level repeatable read; table t", "40001"),
        ("begin; declare c cursor for table t", "40001"),
        ("create temp table mine (a int)", "0A000"),
        ("listen news", "0A000"),
        ("set synapsedb.route = 'node 1'", "0A000"),
    ] {
        for is_extended in [false, true] {
            let client = running.connect(Endpoint::Read).await;
            client.batch_execute(before).await.unwrap();
            let error = match is_extended {
                false => client.batch_execute(lock).await.unwrap_err(),
                true => client.execute("select pg_advisory_lock($1)", &[&1_i64]).await.unwrap_err(),
            };
            assert_eq!(code(&error).map(SqlState::code), Some(sqlstate), "{before}: {error:?}");
            assert_eq!(locks(&servers), ["0", "0"], "{before}");
            if sqlstate == "40001" {
                for sql in ["rollback", before, "select pg_advisory_xact_lock(1)"] {
                    client.batch_execute(sql).await.unwrap();
                }
                assert_eq!(locks(&servers), ["0", "1"], "{before}");
                client.batch_execute("rollback").await.unwrap();
            }
        }
    }
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dedicated_connection_is_replaced() {
    let (servers, running) = pair(Config { pool_mode: PoolMode::Session, ..config() }).await;
    let client = running.connect(Endpoint::Read).await;
    assert_eq!(value(&client, PORT).await, servers[0].port.to_string());
    let prepared = client.prepare("select current_setting('my.name')").await.unwrap();
    for sql in ["set my.name = 'kept'", "begin", "select pg_advisory_lock(1)", "commit"] {
        client.batch_execute(sql).await.unwrap();
    }
    assert_eq!(locks(&servers), ["0", "1"]);
    assert_eq!(client.query_one(&prepared, &[]).await.unwrap().get::<_, &str>(0), "kept");
    let cancel = async {
        loop {
            client.cancel_token().cancel_query(NoTls).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        (sqlstate, _) = refused(&client, "select pg_sleep(120)") => assert_eq!(sqlstate, "57014"),
        () = cancel => {}
    }
    running.end().await;
}
