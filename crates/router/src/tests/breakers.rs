//! Tests when a node's circuit breaker opens.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;

use super::server::kill_softly;
use super::*;

/// An open breaker stays open for longer than a test observes it.
const REST_MS: u64 = 3_000;

/// A client that reads from this node by default.
async fn at_home(running: &TestRouter, node: u16) -> Client {
    let client = running.connect(Endpoint::Read).await;
    client.batch_execute(&format!("set synapsedb.route = 'node {node}'")).await.unwrap();
    client.batch_execute("select 1").await.unwrap();
    client.batch_execute("reset synapsedb.route").await.unwrap();
    // The router then inspects the settings, and releases the connection.
    client.batch_execute("select 1").await.unwrap();
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn terminated_backends_do_not_open_the_circuit_breaker() {
    let servers = [Server::start(), Server::start()];
    let config = Config { workers: 1, retry_ms: REST_MS, ..config() };
    let running = start(config, &servers.each_ref().map(Server::address), Some(1));
    let two = &servers[1];
    let (busy, idle) = (at_home(&running, 2).await, at_home(&running, 2).await);
    for _ in 0..3 {
        kill_softly(two, backend_pid(&idle).await).await;
        assert_eq!(server_port(&idle).await, two.port);
        busy.batch_execute("begin").await.unwrap();
        kill_softly(two, backend_pid(&busy).await).await;
        let lost = busy.batch_execute("select 1").await.unwrap_err();
        assert_eq!(code(&lost), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{lost:?}");
        busy.batch_execute("rollback").await.unwrap();
        assert_eq!(server_port(&idle).await, two.port);
    }
    running.end().await;
}

/// A TCP proxy to a server. While it is blocked, it closes existing and new connections immediately.
struct Proxy {
    address: String,
    bar: watch::Sender<bool>,
    /// The number of connections that arrived while it was blocked.
    refused: Arc<AtomicU64>,
}

async fn door(to: u16) -> Proxy {
    let door = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = door.local_addr().unwrap().to_string();
    let (bar, barred) = watch::channel(false);
    let refused = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&refused);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = door.accept().await {
            let mut barred = barred.clone();
            counter.fetch_add(u64::from(*barred.borrow()), Ordering::Relaxed);
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", to)).await.unwrap();
                tokio::select! {
                    _ = barred.wait_for(|barred| *barred) => {}
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => {}
                }
            });
        }
    });
    Proxy { address, bar, refused }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_are_attempted_even_if_all_circuit_breakers_are_open() {
    let servers = [Server::start(), Server::start()];
    let doors = [door(servers[0].port).await, door(servers[1].port).await];
    // On any machine, one read takes less than half of this time.
    let rest = Duration::from_secs(60);
    let config = Config { workers: 1, retry_ms: rest.as_millis() as u64, ..config() };
    let addresses = doors.each_ref().map(|door| door.address.clone());
    let running = start_with(config, &addresses, Some(1), &servers[0].address());
    let clients = [at_home(&running, 1).await, at_home(&running, 2).await];
    let third = at_home(&running, 1).await;

    doors.iter().for_each(|door| _ = door.bar.send_replace(true));
    let trying = clients.map(|client| tokio::spawn(async move { server_port(&client).await }));
    // A client waiting for a connection that is being refused would fail with it.
    let refused = || doors.each_ref().map(|door| door.refused.load(Ordering::Relaxed));
    running
        .eventually("neither server can be reached", |status| {
            let refused = refused();
            !refused.contains(&0) && status.totals.connect_failures == refused.iter().sum::<u64>()
        })
        .await;
    doors.iter().for_each(|door| _ = door.bar.send_replace(false));
    within("a read is answered", rest / 2, async { _ = server_port(&third).await }).await;
    trying.iter().for_each(tokio::task::JoinHandle::abort);
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_return_to_a_server_that_was_unreachable() {
    let servers = [Server::start(), Server::start()];
    let proxy = door(servers[0].port).await;
    proxy.bar.send_replace(true);
    let config = Config { workers: 1, read_wait_ms: 60_000, ..config() };
    let addresses = [proxy.address.clone(), servers[1].address()];
    let running = start_with(config, &addresses, Some(2), &servers[0].address());
    let client = running.connect(Endpoint::Read).await;
    client.batch_execute("set synapsedb.consistency = eventual").await.unwrap();
    assert_eq!(server_port(&client).await, servers[1].port);
    proxy.bar.send_replace(false);
    within("reads return", Duration::from_secs(120), async {
        while server_port(&client).await != servers[0].port {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    running.end().await;
}

/// Set in the process that may run out of file descriptors.
const EXHAUSTED: &str = "SYNAPSEDB_TEST_EXHAUSTED";

/// The file descriptor limit is per process, so this test runs in a new process.
#[test]
fn file_descriptor_exhaustion_is_not_attributed_to_a_server_and_sessions_continue() {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "tests::breakers::without_a_free_descriptor"])
        .env(EXHAUSTED, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by file_descriptor_exhaustion_is_not_attributed_to_a_server_and_sessions_continue"]
async fn without_a_free_descriptor() {
    if std::env::var_os(EXHAUSTED).is_none() {
        // The limit applies to all tests of a process, so this test needs its own.
        return;
    }
    let servers = [Server::start(), Server::start()];
    let config = Config { workers: 1, retry_ms: REST_MS, ..config() };
    let running = start(config, &servers.each_ref().map(Server::address), Some(1));
    let two = servers[1].port;
    let (holds, reads) = (at_home(&running, 2).await, at_home(&running, 2).await);
    // There is one connection to node 2, and it is in use.
    holds.batch_execute("begin").await.unwrap();
    assert_eq!(server_port(&holds).await, two);

    let before = getrlimit(Resource::Nofile);
    let take_all = || {
        setrlimit(Resource::Nofile, Rlimit { current: Some(3), ..before }).unwrap();
        assert!(std::fs::File::open("/dev/null").is_err(), "there is none left");
    };
    take_all();
    // A client that needs another connection waits for the existing one.
    let ending = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        holds.batch_execute("commit").await.unwrap();
    };
    assert_eq!(tokio::join!(server_port(&reads), ending).0, two);
    setrlimit(Resource::Nofile, before).unwrap();
    assert_eq!(server_port(&reads).await, two, "node 2 is read from as before");
    running.connect(Endpoint::Read).await.batch_execute("select 1").await.unwrap();

    // Without a connection to wait for, the client gets an error about the agent's resources.
    let mut elsewhere = tokio_postgres::Config::new();
    elsewhere.host("127.0.0.1").port(running.port(Endpoint::Read)).user(USER).password(PASSWORD);
    let (other, connection) = elsewhere.dbname("template1").connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    other.batch_execute("set synapsedb.route = 'node 2'").await.unwrap();
    take_all();
    let told = other.batch_execute("select 1").await.unwrap_err();
    setrlimit(Resource::Nofile, before).unwrap();
    let message = told.as_db_error().unwrap().message();
    assert!(message.contains("this agent has insufficient resources to connect"), "{message}");
    assert_eq!(server_port(&other).await, two);
    running.end().await;
}
