//! A cancel request cancels only its intended statement, however long the request is delayed.

use tokio::net::TcpListener;
use tokio::sync::Barrier;

use super::*;

/// How long a cancel request takes to a server behind [`slow_for_cancels`].
const DELAY: Duration = Duration::from_millis(500);
/// The code that identifies a cancel request, in place of a version.
const CANCEL: [u8; 4] = 80_877_102_u32.to_be_bytes();

/// Starts a proxy that delays cancel requests to a server, and returns its address. A request waits twice for `steps`:
/// to report its arrival, and before its delay starts.
async fn slow_for_cancels(to: u16, steps: Arc<Barrier>) -> String {
    let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = door.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = door.accept().await {
            let steps = Arc::clone(&steps);
            tokio::spawn(async move {
                let mut first = [0; 8];
                client.read_exact(&mut first).await.unwrap();
                if first[4..] == CANCEL {
                    steps.wait().await;
                    steps.wait().await;
                    tokio::time::sleep(DELAY).await;
                }
                let mut server = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                server.write_all(&first).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_cancel_request_does_not_hit_the_next_client() {
    let server = Server::start();
    let (gate, steps) = (Gate::close(&server).await, Arc::new(Barrier::new(2)));
    let address = slow_for_cancels(server.port, Arc::clone(&steps)).await;
    let config = Config { pool_size: 1, workers: 1, server_tls: ServerTls::Off, ..config() };
    let running = start_with(config, &[address], Some(1), &server.address());
    let (one, other) =
        (running.connect(Endpoint::Write).await, running.connect(Endpoint::Write).await);
    // The first statement waits for the catalog of effects.
    one.batch_execute("select").await.unwrap();
    let token = one.cancel_token();
    let cancel = async {
        gate.reached().await;
        token.cancel_query(NoTls).await.unwrap();
        within("the request is in flight", PATIENCE, async { _ = steps.wait().await }).await;
        gate.open().await;
    };
    // The statement has ended when the request arrives.
    let (ended, ()) = tokio::join!(one.batch_execute(Gate::PASS), cancel);
    ended.unwrap();
    steps.wait().await;
    // Long enough to be running when the request arrives.
    other.batch_execute("select pg_sleep(1)").await.unwrap();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_victim_receives_40p01_once() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    let client = running.connect(Endpoint::Write).await;
    client.batch_execute("begin; savepoint s").await.unwrap();
    let pid = backend_pid(&client).await as u32;
    running.handle.expect_deadlock(node(1), pid, "The cycle.".to_owned());
    let cancel = "rollback to s; select pg_cancel_backend(pg_backend_pid()), pg_sleep(60)";
    let error = client.batch_execute(cancel).await.unwrap_err();
    assert_eq!(code(&error), Some(&SqlState::T_R_DEADLOCK_DETECTED));
    assert_eq!(error.as_db_error().unwrap().detail(), Some("The cycle."));
    let error = client.batch_execute(cancel).await.unwrap_err();
    assert_eq!(code(&error), Some(&SqlState::QUERY_CANCELED));
    running.handle.expect_deadlock(node(1), pid, "A cycle that has dissolved.".to_owned());
    running.handle.withdraw_deadlock(node(1), pid);
    let error = client.batch_execute(cancel).await.unwrap_err();
    assert_eq!(code(&error), Some(&SqlState::QUERY_CANCELED));
    drop(client);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_waits_for_the_catalog_can_be_canceled() {
    let server = Server::start();
    for pool_mode in [PoolMode::Transaction, PoolMode::Session] {
        let running = start_with(
            Config { pool_mode, ..config() },
            &[server.address()],
            Some(1),
            &server.address(),
        );
        let (client, locker) =
            (running.connect(Endpoint::Write).await, running.connect(Endpoint::Write).await);
        locker.batch_execute("begin; lock pg_policy").await.unwrap();
        client.batch_execute("drop view if exists absent").await.unwrap();
        let cancel = async {
            let waits = "select from pg_locks where not granted
                union all select from pg_stat_clear_snapshot(), pg_stat_activity where wait_event = 'PgSleep'";
            while locker.query(waits, &[]).await.unwrap().is_empty() {}
            client.cancel_token().cancel_query(NoTls).await.unwrap();
        };
        let (result, ()) = tokio::join!(client.batch_execute("select pg_sleep(60)"), cancel);
        assert_eq!(code(&result.unwrap_err()), Some(&SqlState::QUERY_CANCELED));
        locker.batch_execute("rollback").await.unwrap();
        client.batch_execute("select").await.unwrap();
        running.end().await;
    }
}
