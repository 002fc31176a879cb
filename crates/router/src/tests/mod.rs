//! The router against real PostgreSQL servers, over real sockets.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls};

use super::*;
use crate::config::{Consistency, ReadRoute};
use crate::testing::{GossipStatus, node, state_at, view};
use server::{PASSWORD, Server, USER};

mod advisory_locks;
mod breakers;
mod by_statement;
mod cancel;
mod certificates;
mod console;
mod forwarded;
mod garbage;
mod half_open;
mod limits;
mod listening;
mod logins;
mod pooling;
mod pools;
mod reload;
mod replicating;
mod routing;
mod schema_lock;
mod server;
mod server_tls;
mod split;
mod tls_clients;

/// The time limit for something that must happen. It is well below the `pg_sleep(60)` that tests interrupt.
const PATIENCE: Duration = Duration::from_secs(30);

/// A router on node 1 whose environment the test controls.
struct TestRouter {
    handle: Handle,
    /// The source from which its configuration is reloaded.
    file: Arc<Mutex<Result<Config, &'static str>>>,
    /// The certificate files that are presented to its clients.
    files: tls::clients::Files,
    _directory: tempfile::TempDir,
    state: watch::Sender<Arc<ClusterState>>,
    view: watch::Sender<Arc<gossip::View>>,
    registry: Registry,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<Result<()>>,
}

/// A table lock, on which [`Gate::PASS`] waits for as long as the test needs a running statement.
struct Gate(Client);

/// Short waits for a node, any port, and one worker, so that all clients share the same pools on any machine.
fn config() -> Config {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    Config {
        read_listen: any,
        write_listen: any,
        split_listen: Some(any),
        workers: 1,
        connect_timeout_ms: PATIENCE.as_millis() as u64,
        read_wait_ms: 200,
        write_wait_ms: 1_000,
        failed_login_delay_ms: 50,
        pool_mode: PoolMode::Transaction,
        read_route: ReadRoute::Any,
        consistency: Consistency::Session,
        ..Config::default()
    }
}

/// A router whose own server is the first of `servers`.
fn start(config: Config, servers: &[String], primary: Option<u16>) -> TestRouter {
    start_with(config, servers, primary, &servers[0])
}

/// A router that queries `control` for roles.
fn start_with(
    config: Config,
    servers: &[String],
    primary: Option<u16>,
    control: &str,
) -> TestRouter {
    let (state, watch_state) = watch::channel(Arc::new(state_at(servers, primary)));
    let all_ready = vec![GossipStatus::Ready; servers.len()];
    let (view, watch_view) = watch::channel(Arc::new(view(&all_ready)));
    let (host, port) = control.split_once(':').unwrap();
    let control = synapsedb_pg::Config {
        host: synapsedb_pg::Host::Tcp(host.to_owned()),
        port: port.parse().unwrap(),
        user: USER.to_owned(),
        password: Some(PASSWORD.to_owned()),
        ..synapsedb_pg::Config::default()
    };
    let (directory, files) = tls_files(&config);
    let cluster = certificates::Authority::new("cluster");
    let file = Arc::new(Mutex::new(Ok(config.clone())));
    let read = Arc::clone(&file);
    let environment = Environment {
        development: false,
        tls_required: false,
        own: node(1),
        state: watch_state,
        view: watch_view,
        postgres: None,
        local: Some(LocalServer { control, socket: None, reserved: None, admin: None }),
        peers: None,
        replication: None,
        transactions: None,
        maintenance: None,
        databases: None,
        shards: None,
        raft: None,
        tls: Some(files.clone()),
        authorities: Arc::new(tls::authorities(cluster.file.path()).unwrap().into()),
        read_again: Box::new(move || {
            let read = read.lock().clone().map_err(anyhow::Error::msg)?;
            Ok((read, Vec::new()))
        }),
    };
    let stop = CancellationToken::new();
    let (handle, registry, task) = new(config, environment).unwrap().alone(stop.clone());
    let task = tokio::spawn(task);
    TestRouter { handle, file, files, _directory: directory, state, view, registry, stop, task }
}

/// A certificate for this test alone.
fn tls_files(config: &Config) -> (tempfile::TempDir, tls::clients::Files) {
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    let (certificate, key) = (file("router.crt"), file("router.key"));
    std::fs::write(&certificate, cert.pem()).unwrap();
    std::fs::write(&key, signing_key.serialize_pem()).unwrap();
    let owned = |file: Option<&std::path::Path>| file.map(std::path::Path::to_owned);
    let (authority, revoked) = (config.client_authority(), config.client_revocations());
    let (authority, revoked) = (owned(authority), owned(revoked));
    (directory, tls::clients::Files { certificate, key, authority, revoked })
}

impl TestRouter {
    fn port(&self, endpoint: Endpoint) -> u16 {
        match endpoint {
            Endpoint::Read => self.handle.read_address().port(),
            Endpoint::Write => self.handle.write_address().port(),
            Endpoint::Split => self.handle.split_address().unwrap().port(),
        }
    }

    async fn try_connect(&self, endpoint: Endpoint) -> Result<Client, tokio_postgres::Error> {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.port(endpoint)).user(USER).password(PASSWORD);
        config.dbname("postgres");
        let (client, connection) = config.connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    async fn connect(&self, endpoint: Endpoint) -> Client {
        self.try_connect(endpoint).await.unwrap()
    }

    /// Runs psql in a thread, so that the router is not blocked. Returns whether it succeeded, and its output.
    async fn psql(&self, endpoint: Endpoint, extra: &str, sql: &str) -> (bool, String) {
        let port = self.port(endpoint);
        let (extra, sql) = (format!("dbname=postgres {extra}"), sql.to_owned());
        let output = tokio::task::spawn_blocking(move || server::psql_with(port, &extra, &sql));
        let output = output.await.unwrap();
        let said = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&said).trim().to_owned())
    }

    fn appoint(&self, primary: Option<u16>) {
        self.state.send_modify(|state| {
            let mut next = ClusterState::clone(state);
            next.primary = primary.map(node);
            *state = Arc::new(next);
        });
    }

    /// Sends raw bytes to an endpoint, and returns everything received until it closes.
    async fn say(&self, endpoint: Endpoint, bytes: &[u8]) -> Vec<u8> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port(endpoint))).await.unwrap();
        let _ = stream.write_all(bytes).await;
        let mut answer = Vec::new();
        let patience = Duration::from_secs(10);
        let _ = tokio::time::timeout(patience, stream.read_to_end(&mut answer)).await.unwrap();
        answer
    }

    fn metrics(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text
    }

    /// Updates the clients and pools in the status and the metrics, which the workers publish only once a second.
    async fn refresh(&self) {
        self.handle.overview.workers.look().await;
    }

    async fn eventually(&self, what: &str, holds: impl Fn(&api::Status) -> bool) {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if holds(&self.handle.status()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{what}: {:?}", self.handle.status());
    }

    async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

impl Gate {
    const PASS: &str = "select from gate";

    async fn close(server: &Server) -> Self {
        let client = connect_directly(server).await;
        client.batch_execute("create table gate ()").await.unwrap();
        client.batch_execute("begin; lock table gate").await.unwrap();
        Self(client)
    }

    /// Waits until a statement is blocked.
    async fn reached(&self) {
        let waits =
            "exists (select from pg_locks where relation = 'gate'::regclass and not granted)";
        wait_until(&self.0, waits).await;
    }

    async fn open(self) {
        self.0.batch_execute("commit").await.unwrap();
    }
}

/// A session that bypasses the router.
async fn connect_directly(server: &Server) -> Client {
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(server.port).user(USER).password(PASSWORD).dbname("postgres");
    let (client, connection) = config.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Waits until an SQL condition is true.
async fn wait_until(client: &Client, condition: &str) {
    let sql = format!("select {condition}");
    within(condition, PATIENCE, async {
        while !client.query_one(&sql, &[]).await.unwrap().get::<_, bool>(0) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Waits until a backend of the server runs `pg_sleep`, and returns its process ID.
async fn sleeping_backend(server: &Server) -> i32 {
    let client = connect_directly(server).await;
    let sql = "select pid from pg_stat_activity where wait_event = 'PgSleep'";
    wait_until(&client, &format!("exists ({sql})")).await;
    client.query_one(sql, &[]).await.unwrap().get(0)
}

/// Waits until no backend of the server runs `pg_sleep`.
async fn no_backend_sleeps(server: &Server) {
    let none = "not exists (select from pg_stat_activity where wait_event = 'PgSleep')";
    wait_until(&connect_directly(server).await, none).await;
}

/// The port of the server that a session has reached.
async fn server_port(client: &Client) -> u16 {
    // Use the simple protocol, because dropping a prepared statement sends a Close in the background.
    let rows = client.simple_query("select inet_server_port()").await.unwrap();
    let port = rows.iter().find_map(|message| match message {
        tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    port.unwrap().parse().unwrap()
}

/// Unlike a plain call, the query does not reserve the connection for the client.
async fn backend_pid(client: &Client) -> i32 {
    let sql = "select pid from pg_stat_activity where xact_start = now()";
    client.query_one(sql, &[]).await.unwrap().get(0)
}

fn code(error: &tokio_postgres::Error) -> Option<&SqlState> {
    error.code()
}

async fn within(what: &str, limit: Duration, what_is_awaited: impl Future<Output = ()>) {
    let begun = Instant::now();
    assert!(
        tokio::time::timeout(limit, what_is_awaited).await.is_ok(),
        "{what}: not within {limit:?} but {:?}",
        begun.elapsed()
    );
}
