//! Tests how sessions are routed, forwarded and terminated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::net::TcpListener;

use super::server::kill_softly;
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn sessions_are_routed_by_endpoint_and_authenticate_with_the_server() {
    let servers = [Server::start(), Server::start()];
    let addresses = servers.each_ref().map(Server::address);
    let running = start(config(), &addresses, Some(2));

    let write = running.connect(Endpoint::Write).await;
    assert_eq!(server_port(&write).await, servers[1].port);
    // After its first statement, the router queries that server for functions, which counts as a transaction.
    write.batch_execute("select 1").await.unwrap();
    // Readers prefer the local node until the other has less than half as many. Existing sessions do not move.
    let mut reads = Vec::new();
    for _ in 0..5 {
        reads.push(running.connect(Endpoint::Read).await);
    }
    let ports = async || {
        let mut ports = Vec::new();
        for client in &reads {
            ports.push(server_port(client).await);
            client.batch_execute("select 1").await.unwrap();
        }
        ports
    };
    let [own, other] = [servers[0].port, servers[1].port];
    assert_eq!(ports().await, [own, own, own, own, other]);
    reads[0].batch_execute("begin").await.unwrap();
    assert_eq!(ports().await, [own, own, own, own, other]);
    reads[0].batch_execute("commit").await.unwrap();
    assert_eq!(ports().await, [own, own, own, own, other]);
    // A client that accepts any node gets the least loaded one, or the local node on a tie.
    reads[4].batch_execute("set synapsedb.consistency = eventual").await.unwrap();
    assert_eq!(server_port(&reads[4]).await, own);
    let clients = |status: &api::Status| status.endpoints.iter().map(|e| e.clients).sum::<usize>();
    running.eventually("six clients are shown", |status| clients(status) == 6).await;
    let status = running.handle.status();
    assert_eq!((status.clients, status.primary), (6, Some(2)));
    let shown = "synapsedb_router_clients{endpoint=\"write\",state=\"idle\"} 1";
    assert!(running.metrics().contains(shown), "{}", running.metrics());

    let right = format!("password='{PASSWORD}'");
    assert_eq!(running.psql(Endpoint::Read, &right, "select 6*7").await, (true, "42".to_owned()));
    let (done, said) = running.psql(Endpoint::Write, "password=wrong", "select 1").await;
    assert!(!done && said.contains("password authentication failed"), "{said}");
    let mut wrong = tokio_postgres::Config::new();
    wrong.host("127.0.0.1").port(running.port(Endpoint::Write)).user(USER).password("wrong");
    let refused = wrong.connect(NoTls).await.err().unwrap();
    assert_eq!(code(&refused), Some(&SqlState::INVALID_PASSWORD));
    let (done, said) =
        running.psql(Endpoint::Read, &format!("{right} sslmode=disable"), "select 1").await;
    assert_eq!((done, said.as_str()), (true, "1"));
    let (done, said) =
        running.psql(Endpoint::Read, &format!("{right} sslmode=require"), "\\conninfo").await;
    assert!(done && said.contains("TLSv1.3"), "{said}");
    let (done, said) = running
        .psql(Endpoint::Read, &format!("{right} sslmode=require"), "select repeat('x', 300000)")
        .await;
    assert!(done && said.len() == 300_000, "{}", said.len());

    drop((write, reads));
    running
        .eventually("all sessions are gone", |status| {
            status.endpoints.iter().all(|endpoint| endpoint.clients == 0) && status.clients == 0
        })
        .await;
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_results_copy_and_cancel_requests_are_forwarded() {
    let servers = [Server::start(), Server::start()];
    let addresses = servers.each_ref().map(Server::address);
    let running = start(config(), &addresses, Some(1));
    let client = running.connect(Endpoint::Write).await;

    client.batch_execute("create table items (id int primary key, body text)").await.unwrap();
    let sink = client.copy_in::<_, bytes::Bytes>("copy items from stdin").await.unwrap();
    let lines: String = (0..20_000).map(|id| format!("{id}\t{}\n", "y".repeat(100))).collect();
    let mut sink = std::pin::pin!(sink);
    use futures_util::SinkExt as _;
    sink.send(bytes::Bytes::from(lines)).await.unwrap();
    assert_eq!(sink.as_mut().finish().await.unwrap(), 20_000);
    let rows = client.query("select id, body from items order by id", &[]).await.unwrap();
    assert_eq!(rows.len(), 20_000);
    assert_eq!(rows[19_999].get::<_, i32>(0), 19_999);

    // The cancel request uses a separate connection and names no node, but still reaches its server.
    let cancel = client.cancel_token();
    let sleeping = client.batch_execute("select pg_sleep(60)");
    let cancelling = async {
        sleeping_backend(&servers[0]).await;
        cancel.cancel_query(NoTls).await.unwrap();
    };
    let (slept, ()) = tokio::join!(sleeping, cancelling);
    assert_eq!(code(&slept.unwrap_err()), Some(&SqlState::QUERY_CANCELED));
    assert_eq!(server_port(&client).await, servers[0].port, "the session goes on");
    assert_eq!(running.handle.status().totals.cancels, 1);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_sessions_move_to_a_new_primary() {
    let servers = [Server::start(), Server::start()];
    let addresses = servers.each_ref().map(Server::address);
    let mut config = config();
    // The grace period must cover a login on the new primary, and a commit.
    config.primary_change_grace_ms = 10_000;
    let running = start(config, &addresses, Some(1));
    let idle = running.connect(Endpoint::Write).await;
    let quick = running.connect(Endpoint::Write).await;
    let stuck = running.connect(Endpoint::Write).await;
    let busy = running.connect(Endpoint::Write).await;
    assert_eq!(server_port(&idle).await, servers[0].port);
    quick.batch_execute("create table t (i int); begin; insert into t values (1)").await.unwrap();
    stuck.batch_execute("begin; select 1").await.unwrap();
    assert_eq!(server_port(&busy).await, servers[0].port);
    let running_query = tokio::spawn(async move {
        let ended = busy.batch_execute("select pg_sleep(600)").await;
        (ended, busy)
    });
    sleeping_backend(&servers[0]).await;
    running.appoint(Some(2));

    // The idle session moves immediately, an open transaction may finish, and a slow one is aborted. All continue.
    assert_eq!(server_port(&idle).await, servers[1].port);
    quick.batch_execute("commit").await.unwrap();
    assert_eq!(server_port(&quick).await, servers[1].port);
    let (ended, busy) = running_query.await.unwrap();
    let ended = ended.unwrap_err();
    assert_eq!(code(&ended), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{ended:?}");
    assert!(ended.as_db_error().unwrap().message().contains("the primary is now node 2"));
    assert_eq!(server_port(&busy).await, servers[1].port);
    let told = stuck.batch_execute("insert into t values (2)").await.unwrap_err();
    assert_eq!(code(&told), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{told:?}");
    stuck.batch_execute("rollback").await.unwrap();
    assert_eq!(server_port(&stuck).await, servers[1].port);
    // The running statement was stopped, and the quick transaction has committed.
    let old = connect_directly(&servers[0]).await;
    let row = old.query_one("select count(*) from t", &[]).await.unwrap();
    assert_eq!(row.get::<_, i64>(0), 1);
    no_backend_sleeps(&servers[0]).await;
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_server_is_reported_and_later_sessions_use_another_node() {
    let mut servers = [Server::start(), Server::start()];
    let addresses = servers.each_ref().map(Server::address);
    let running = start(config(), &addresses, Some(1));
    let client = running.connect(Endpoint::Write).await;
    let other = running.connect(Endpoint::Write).await;
    assert_eq!(server_port(&client).await, servers[0].port);
    // The backend exits without sending an error, so the router reports the loss.
    let sleeping = async {
        let lost = client.batch_execute("select pg_sleep(60)").await.unwrap_err();
        assert_eq!(code(&lost), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{lost:?}");
        assert!(lost.as_db_error().unwrap().message().contains("node 1"), "{lost:?}");
    };
    let killing = async { server::kill(sleeping_backend(&servers[0]).await) };
    tokio::join!(sleeping, killing);
    // The server then restarts, and the session continues.
    let written = async {
        while client.batch_execute("create table if not exists lost (i int)").await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("the session goes on", PATIENCE, written).await;
    // A client that was in a transaction stays in a failed transaction until it ends it.
    other.batch_execute("begin").await.unwrap();
    server::kill(backend_pid(&other).await);
    tokio::time::sleep(Duration::from_millis(200)).await;
    let told = other.batch_execute("create table never (i int)").await.unwrap_err();
    let codes = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::IN_FAILED_SQL_TRANSACTION];
    assert!(codes.contains(code(&told).unwrap()), "{told:?}");
    let again = other.query("select 1", &[]).await.unwrap_err();
    assert_eq!(code(&again), Some(&SqlState::IN_FAILED_SQL_TRANSACTION), "{again:?}");
    other.execute("rollback", &[]).await.unwrap();
    let written = async {
        while other.batch_execute("select * from lost").await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("the other session goes on", PATIENCE, written).await;
    assert!(other.batch_execute("select * from never").await.is_err());
    // No session's home node affects where the next reader goes first.
    drop((client, other));
    running.eventually("both have gone", |status| status.clients == 0).await;

    // A read skips the dead server although gossip still reports it as alive.
    servers[0].stop_at_once();
    let read = running.connect(Endpoint::Read).await;
    assert_eq!(server_port(&read).await, servers[1].port);
    assert!(running.handle.status().totals.connect_failures >= 1);
    // A write waits for a responsive primary …
    let write = running.connect(Endpoint::Write).await;
    let begun = Instant::now();
    let refused = write.batch_execute("select 1").await.unwrap_err();
    assert_eq!(code(&refused), Some(&SqlState::CANNOT_CONNECT_NOW), "{refused:?}");
    assert!(refused.as_db_error().unwrap().hint().is_some());
    assert!(begun.elapsed() >= Duration::from_millis(900));
    // … and reaches it as soon as there is one.
    *running.file.lock() = Ok(Config { write_wait_ms: PATIENCE.as_millis() as u64, ..config() });
    running.handle.reload().await.unwrap();
    let appointing = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        running.appoint(Some(2));
    };
    let (port, ()) = tokio::join!(server_port(&write), appointing);
    assert_eq!(port, servers[1].port);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_that_end_a_lost_transaction_fail_until_a_plain_rollback() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    let client = running.connect(Endpoint::Write).await;
    client.batch_execute("create table saved (i int)").await.unwrap();
    let insert = "insert into saved values (1)";
    for request in [
        "rollback and chain",
        "commit and chain",
        "select 1; rollback",
        "commit; insert into saved values (2)",
    ] {
        client.batch_execute("begin").await.unwrap();
        server::kill(backend_pid(&client).await);
        client.batch_execute("select pg_sleep(60)").await.unwrap_err();
        for sql in [request, insert] {
            let error = client.batch_execute(sql).await.unwrap_err();
            assert_eq!(
                code(&error),
                Some(&SqlState::IN_FAILED_SQL_TRANSACTION),
                "{request}: {sql}"
            );
        }
        let recovered = async {
            while client.batch_execute("rollback; select 1").await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        within("the server restarts", PATIENCE, recovered).await;
    }
    client.batch_execute("begin").await.unwrap();
    server::kill(backend_pid(&client).await);
    client.batch_execute("select pg_sleep(60)").await.unwrap_err();
    let inserted = async {
        while client.batch_execute(&format!("rollback; {insert}")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("the server restarts", PATIENCE, inserted).await;
    assert_eq!(client.query("select from saved", &[]).await.unwrap().len(), 1);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_explains_why_no_node_is_available() {
    let server = Server::start();
    let nowhere = ["127.0.0.1:1".to_owned(), "127.0.0.1:1".to_owned()];
    let running = start_with(config(), &nowhere, None, &server.address());
    let refused = running.try_connect(Endpoint::Write).await.err().unwrap();
    assert_eq!(code(&refused), Some(&SqlState::CANNOT_CONNECT_NOW));
    assert!(refused.as_db_error().unwrap().message().contains("no primary"), "{refused:?}");
    let refused = running.try_connect(Endpoint::Read).await.err().unwrap();
    assert_eq!(code(&refused), Some(&SqlState::CONNECTION_FAILURE), "{refused:?}");
    running.view.send_replace(Arc::new(view(&[GossipStatus::NotReady, GossipStatus::Down])));
    let refused = running.try_connect(Endpoint::Read).await.err().unwrap();
    assert_eq!(code(&refused), Some(&SqlState::CANNOT_CONNECT_NOW));
    let message = refused.as_db_error().unwrap().message().to_owned();
    assert!(message.contains("node 2 is down"), "{message}");
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abrupt_client_disconnect_leaves_no_backend_or_session() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(running.port(Endpoint::Write)).user(USER).password(PASSWORD);
    let (client, connection) = config.dbname("postgres").connect(NoTls).await.unwrap();
    let connection = tokio::spawn(connection);
    let query = tokio::spawn(async move { client.batch_execute("select pg_sleep(60)").await });
    let pid = sleeping_backend(&server).await;
    // The socket closes abruptly in the middle of a query.
    connection.abort();
    query.await.unwrap().unwrap_err();
    let direct = connect_directly(&server).await;
    within("the backend is gone", PATIENCE, async {
        let sql = "select 1 from pg_stat_activity where pid = $1";
        while !direct.query(sql, &[&pid]).await.unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    running.eventually("no session", |status| status.clients == 0).await;
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_agent_ends_its_sessions() {
    let server = Server::start();
    let mut config = config();
    config.drain_ms = 500;
    // The worker's own deadline follows from this, and must leave time to cancel the statement.
    config.farewell_ms = 5_000;
    let running = start(config, &[server.address()], Some(1));
    let idle = running.connect(Endpoint::Read).await;
    let busy = running.connect(Endpoint::Write).await;
    let query = tokio::spawn(async move { busy.batch_execute("select pg_sleep(60)").await });
    sleeping_backend(&server).await;
    let begun = Instant::now();
    let port = running.port(Endpoint::Read);
    running.end().await;
    assert!(begun.elapsed() < PATIENCE, "{:?}", begun.elapsed());
    let ended = query.await.unwrap().unwrap_err();
    assert_eq!(code(&ended), Some(&SqlState::ADMIN_SHUTDOWN), "{ended:?}");
    within("idle", PATIENCE, async {
        while !idle.is_closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert!(TcpStream::connect(("127.0.0.1", port)).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_sessions_remain_visible_in_the_status() {
    let server = Server::start();
    let mut config = config();
    config.drain_ms = 10_000;
    let gate = Gate::close(&server).await;
    let running = start(config, &[server.address()], Some(1));
    let clients = (running.connect(Endpoint::Read).await, running.connect(Endpoint::Write).await);
    let run = |client: Client, sql: &'static str| {
        tokio::spawn(async move { client.batch_execute(sql).await })
    };
    let (short, long) = (run(clients.0, Gate::PASS), run(clients.1, "select pg_sleep(600)"));
    tokio::join!(gate.reached(), sleeping_backend(&server));
    let active = |status: &api::Status, endpoint| {
        let of = status.endpoints.iter().find(|clients| clients.endpoint == endpoint);
        of.map_or(0, |clients| clients.active)
    };
    let both = |status: &api::Status| {
        (active(status, Endpoint::Read), active(status, Endpoint::Write)) == (1, 1)
    };
    running.eventually("both are busy", both).await;
    running.stop.cancel();
    running.eventually("the router drains", |status| status.draining).await;
    gate.open().await;
    let one_left = |status: &api::Status| {
        status.draining
            && (active(status, Endpoint::Read), active(status, Endpoint::Write)) == (0, 1)
    };
    running.eventually("one of them has ended", one_left).await;
    running.end().await;
    assert!(short.await.unwrap().is_ok() && long.await.unwrap().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_avoid_a_node_with_excessive_replication_lag() {
    let servers = [Server::start(), Server::start()];
    let addresses = servers.each_ref().map(Server::address);
    let running = start(config(), &addresses, Some(1));
    let client = running.connect(Endpoint::Read).await;
    assert_eq!(server_port(&client).await, servers[0].port);
    let lag = |lags: [u64; 2]| {
        let mut view = view(&[GossipStatus::Ready, GossipStatus::Ready]);
        for (member, lag_ms) in view.members.values_mut().zip(lags) {
            member.facts.as_mut().unwrap().lag_ms = lag_ms;
        }
        running.view.send_replace(Arc::new(view));
    };
    let route = async || {
        let rows = client.simple_query("show synapsedb.last_route").await.unwrap();
        let row = rows.iter().find_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
            _ => None,
        });
        row.unwrap().to_owned()
    };
    lag([10_001, 9_999]);
    within("the session leaves node 1", PATIENCE, async {
        while server_port(&client).await != servers[1].port {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    let told = route().await;
    assert!(told.starts_with("node 2: ") && told.contains("node 1 is 10001 ms behind"), "{told}");
    // The write endpoint is unaffected, and if all nodes lag, all are used for reads.
    assert_eq!(server_port(&running.connect(Endpoint::Write).await).await, servers[0].port);
    lag([20_000, 30_000]);
    within("nobody is named", PATIENCE, async {
        while route().await.contains("behind") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert_eq!(server_port(&client).await, servers[1].port, "it stays where it is");
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_global_read_names_the_unresponsive_node() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    for endpoint in [Endpoint::Read, Endpoint::Write] {
        let client = running.connect(endpoint).await;
        client.batch_execute("set synapsedb.consistency = global").await.unwrap();
        // This router has no replication component that could report its node's position.
        let refused = client.batch_execute("select 1").await.unwrap_err();
        assert_eq!(code(&refused).map(SqlState::code), Some("SY002"), "{refused:?}");
        let message = refused.as_db_error().unwrap().message();
        assert!(message.contains("node 1"), "{message}");
        assert!(running.metrics().contains("synapsedb_router_not_shown_total"));
    }
    running.end().await;
}

/// A proxy that drops the first session at its first query. Returns the port and the connection count.
async fn brittle(to: u16) -> (u16, Arc<AtomicUsize>) {
    let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, came) = (door.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&came);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = door.accept().await {
            let is_first = counted.fetch_add(1, Ordering::SeqCst) == 0;
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                if !is_first {
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                    return;
                }
                let (mut from_client, mut from_server) = ([0; 4096], [0; 4096]);
                loop {
                    tokio::select! {
                        read = client.read(&mut from_client) => match read {
                            Ok(read) if read > 0 && from_client[0] != b'Q' => {
                                server.write_all(&from_client[..read]).await.unwrap();
                            }
                            _ => return,
                        },
                        read = server.read(&mut from_server) => {
                            client.write_all(&from_server[..read.unwrap()]).await.unwrap();
                        }
                    }
                }
            });
        }
    });
    (port, came)
}

#[tokio::test(flavor = "multi_thread")]
async fn login_is_retried_if_the_server_connection_is_lost() {
    let server = Server::start();
    let (port, came) = brittle(server.port).await;
    let by_door = [format!("127.0.0.1:{port}")];
    let config = Config { write_wait_ms: PATIENCE.as_millis() as u64, ..config() };
    let running = start_with(config, &by_door, Some(1), &server.address());
    let client = running.connect(Endpoint::Write).await;
    assert_eq!(came.load(Ordering::SeqCst), 2);
    // The result is an ordinary session, which can use any server connection.
    kill_softly(&server, backend_pid(&client).await).await;
    backend_pid(&client).await;
    running.end().await;
}

/// A proxy that, once enabled, terminates each session right after it starts. Part of the server's error then arrives
/// together with the end of the login.
async fn abrupt(server: &Arc<Server>) -> (u16, Arc<AtomicBool>) {
    let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, is_on) = (door.local_addr().unwrap().port(), Arc::new(AtomicBool::new(false)));
    let (server, switch) = (Arc::clone(server), Arc::clone(&is_on));
    tokio::spawn(async move {
        while let Ok((mut client, _)) = door.accept().await {
            let (server, is_on) = (Arc::clone(&server), switch.load(Ordering::SeqCst));
            tokio::spawn(async move {
                let mut to = TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
                let (mut said, mut passed, mut asked) = (Vec::new(), 0, [0; 4096]);
                // BackendKeyData and ReadyForQuery.
                while is_on && !said.ends_with(b"Z\0\0\0\x05I") {
                    client.write_all(&said[passed..]).await.unwrap();
                    passed = said.len();
                    tokio::select! {
                        read = client.read(&mut asked) => {
                            to.write_all(&asked[..read.unwrap()]).await.unwrap();
                        }
                        read = to.read_buf(&mut said) => assert!(read.unwrap() > 0),
                    }
                }
                if !is_on {
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut to).await;
                    return;
                }
                let pid = said[said.len() - 14..].first_chunk().unwrap();
                kill_softly(&server, i32::from_be_bytes(*pid)).await;
                let split = said.len() + 14;
                to.read_to_end(&mut said).await.unwrap();
                client.write_all(&said[passed..split]).await.unwrap();
                tokio::time::sleep(Duration::from_millis(50)).await;
                client.write_all(&said[split..]).await.unwrap();
            });
        }
    });
    (port, is_on)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_survives_the_immediate_loss_of_a_new_server_connection() {
    let server = Arc::new(Server::start());
    let (port, is_abrupt) = abrupt(&server).await;
    let short = Config { query_wait_timeout_ms: 3_000, ..config() };
    let by_door = [format!("127.0.0.1:{port}")];
    let running = start_with(short, &by_door, Some(1), &server.address());
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(running.connect(Endpoint::Write).await);
    }
    let holder = running.connect(Endpoint::Write).await;
    holder.batch_execute("begin; select 1").await.unwrap();
    is_abrupt.store(true, Ordering::SeqCst);
    // The logins may have left idle connections in the pool. They are occupied until a new one is needed.
    let mut clients = clients.iter();
    let (client, told) = loop {
        let client = clients.next().expect("no client needed a new connection");
        if let Err(error) = client.batch_execute("begin; create temp table interrupted ()").await {
            break (client, error);
        }
    };
    assert!(told.code().is_some(), "the session was lost: {told:?}");
    is_abrupt.store(false, Ordering::SeqCst);
    client.batch_execute("rollback").await.unwrap();
    backend_pid(client).await;
    holder.batch_execute("commit").await.unwrap();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_holds_writes_but_not_commit_prepared() {
    let server = Server::start();
    let running = start(config(), &[server.address()], Some(1));
    let (manager, writer) =
        (running.connect(Endpoint::Write).await, running.connect(Endpoint::Write).await);
    running.handle.hold_writes(1, Duration::from_secs(3600));

    // Only the server can report that the transaction does not exist.
    let error = manager.batch_execute("commit prepared 'x'").await.unwrap_err();
    assert_eq!(error.code().map(|code| code.code()), Some("42704"), "{error:?}");
    for client in [manager, writer] {
        let error = client.batch_execute("create table t ()").await.unwrap_err();
        assert!(format!("{error:?}").contains("switchover"), "{error:?}");
    }
}
