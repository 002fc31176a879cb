//! Tests half-open connections, as caused by a power failure or a firewall that has lost its state.
//!
//! The tests drop real packets, which requires root and nftables. Without those, they print a note and check nothing.

use synapsedb_dev::firewall::{self, Cut};
use synapsedb_dev::reaper::Reaper;

use super::*;

/// The time limit for the router to drop such a connection, with probes after one second.
const NOTICED: Duration = Duration::from_secs(10);

/// Blocks TCP ports until it is dropped or the process exits.
struct Firewall {
    reaper: Reaper,
    _folder: tempfile::TempDir,
    cuts: Vec<Cut>,
}

impl Firewall {
    /// `None` if packets cannot be dropped.
    fn take() -> Option<Self> {
        if let Err(error) = firewall::available() {
            eprintln!("skipped: {error:#}");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let reaper = Reaper::start(folder.path()).unwrap();
        Some(Self { reaper, _folder: folder, cuts: Vec::new() })
    }

    fn cut(&mut self, port: u16) {
        let table = format!("synapsedb_router_{}_{port}", std::process::id());
        self.reaper.table(&table);
        self.cuts.push(Cut::port(&table, port).unwrap());
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        self.cuts.clear();
        self.reaper.finish();
    }
}

fn impatient() -> Config {
    // An attempt to connect to a blocked port ends only by this timeout.
    let connect_timeout_ms = Config::default().connect_timeout_ms;
    Config { keepalive_ms: 1_000, connect_timeout_ms, ..config() }
}

/// A session, and the port from which it comes.
async fn from_port(running: &TestRouter, endpoint: Endpoint) -> (Client, u16) {
    let stream = TcpStream::connect(("127.0.0.1", running.port(endpoint))).await.unwrap();
    let port = stream.local_addr().unwrap().port();
    let mut config = tokio_postgres::Config::new();
    config.user(USER).password(PASSWORD).dbname("postgres");
    let (client, connection) = config.connect_raw(stream, NoTls).await.unwrap();
    tokio::spawn(connection);
    (client, port)
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_and_connections_of_an_unreachable_client_are_released() {
    let Some(mut firewall) = Firewall::take() else { return };
    let server = Server::start();
    let running = start(impatient(), &[server.address()], Some(1));
    let other = running.connect(Endpoint::Write).await;
    other.batch_execute("create table held (n int)").await.unwrap();
    let (idle, idle_port) = from_port(&running, Endpoint::Write).await;
    idle.batch_execute("begin; lock table held").await.unwrap();
    // A response to this client is in flight: bytes stay unacknowledged, and no probe is sent.
    let (reading, reading_port) = from_port(&running, Endpoint::Write).await;
    let reading = tokio::spawn(async move {
        let rows = "select pg_sleep(0.001), repeat('x', 9999) from generate_series(1, 1000000)";
        reading.simple_query(rows).await
    });
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(running.handle.status().clients, 3);

    firewall.cut(idle_port);
    firewall.cut(reading_port);
    let begun = Instant::now();
    other.batch_execute("begin; lock table held; commit").await.unwrap();
    running.eventually("only the living one is left", |status| status.clients == 1).await;
    assert!(begun.elapsed() < NOTICED, "{:?}", begun.elapsed());
    reading.abort();
    running.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_server_causes_an_error_and_the_session_continues() {
    let Some(mut firewall) = Firewall::take() else { return };
    let servers = [Server::start(), Server::start()];
    let running = start(impatient(), &servers.each_ref().map(Server::address), Some(2));
    let client = running.connect(Endpoint::Write).await;
    assert_eq!(server_port(&client).await, servers[1].port);
    client.batch_execute("begin").await.unwrap();
    let asked = async { client.batch_execute("select pg_sleep(60)").await };
    let cut = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        firewall.cut(servers[1].port);
        Instant::now()
    };
    let (told, begun) = tokio::join!(asked, cut);
    assert!(begun.elapsed() < NOTICED, "{:?}", begun.elapsed());
    let told = told.unwrap_err();
    assert_eq!(code(&told), Some(&SqlState::T_R_SERIALIZATION_FAILURE), "{told:?}");
    assert!(format!("{told:?}").contains("node 2 was lost"), "{told:?}");
    // Other clients are still served.
    assert_eq!(server_port(&running.connect(Endpoint::Read).await).await, servers[0].port);
    drop(firewall);
    client.batch_execute("rollback").await.unwrap();
    assert_eq!(server_port(&client).await, servers[1].port);
    running.end().await;
}
