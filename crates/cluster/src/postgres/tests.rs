//! Tests against a real PostgreSQL server: initialization, crashes, adoption and unmet requirements.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use synapsedb_pg::client::connect;
use tokio::task::JoinHandle;

use super::*;
use crate::os::process::Process;
use crate::peers::tests::ReservedPort;

const PATIENCE: Duration = Duration::from_secs(60);

fn run(config: Config) -> RunningComponent {
    let stop = Shutdown::new();
    let (handle, _, task) = new(config).unwrap().alone(stop.clone());
    RunningComponent { handle, stop, task: tokio::spawn(task) }
}

#[test]
fn the_default_number_of_connections_follows_the_memory() {
    let connections = [1 << 10, 15 << 10, 256 << 10].map(data_dir::connections_for);
    assert_eq!(connections, [400, 1_280, 2_000]);
}

struct Node {
    dir: tempfile::TempDir,
    config: Config,
    _port: ReservedPort,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("synapsedb-pg-").tempdir_in("/tmp").unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o711)).unwrap();
        let file = |name: &str| dir.path().join(name);
        std::fs::write(file("agent.password"), "sesame\n").unwrap();
        std::fs::write(file("role.verifier"), verifier("synapsedb")).unwrap();
        let reserved = ReservedPort::take();
        let config = Config {
            password_file: file("agent.password"),
            role_verifier_file: Some(file("role.verifier")),
            data_dir: file("pgdata"),
            socket_dir: file("run"),
            log_file: file("postgres.log"),
            port: reserved.port,
            shared_buffers_mb: 16,
            max_connections: 20,
            probe_interval_ms: 50,
            ..Config::default()
        };
        Self { dir, config, _port: reserved }
    }

    fn start(&self) -> RunningComponent {
        run(self.config.clone())
    }

    fn postmaster(&self) -> Process {
        let text = std::fs::read_to_string(self.config.data_dir.join("postmaster.pid")).unwrap();
        Process::find(text.lines().next().unwrap().parse().unwrap()).unwrap()
    }

    /// The configuration for attaching to the same server by its address.
    fn attached(&self, user: &str, password: &str) -> Config {
        let file = self.dir.path().join(format!("{user}.password"));
        std::fs::write(&file, password).unwrap();
        Config {
            mode: Mode::Attached,
            url: Some(format!("postgresql://{user}@127.0.0.1:{}/synapsedb", self.config.port)),
            password_file: file,
            ..Config::default()
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = stop_leftover(&self.config.data_dir, Duration::from_secs(10));
    }
}

struct RunningComponent {
    handle: Handle,
    stop: Shutdown,
    task: JoinHandle<Result<()>>,
}

impl RunningComponent {
    async fn until(&self, what: impl FnMut(&Health) -> bool) -> Health {
        let mut health = self.handle.health();
        let seen = tokio::time::timeout(PATIENCE, health.wait_for(what)).await;
        seen.unwrap_or_else(|_| panic!("still {:?}", self.handle.status())).unwrap().clone()
    }

    async fn ready(&self) -> Health {
        self.until(Health::is_ready).await
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

async fn text(target: &synapsedb_pg::Config, sql: &str) -> String {
    connect(target).await.unwrap().query_one(sql, &[]).await.unwrap().get(0)
}

#[tokio::test]
async fn a_managed_server_is_initialized_restarted_after_a_kill_adopted_and_stopped() {
    let node = Node::new();
    // Without probes, only the exit of the child process can reveal the kill below.
    let running = run(Config { probe_interval_ms: 3_600_000, ..node.config.clone() });
    let first = running.ready().await;
    assert!(first.version >= 150_000 && !first.system_identifier.is_empty());
    let local = running.handle.local();
    assert_eq!(text(&local, "SHOW wal_level").await, "logical");
    assert_eq!(text(&local, "SHOW track_commit_timestamp").await, "on");
    assert_eq!(text(&local, "SHOW data_checksums").await, "on");
    let sql = "SELECT rolpassword FROM pg_authid WHERE rolname = 'synapsedb' AND NOT rolsuper AND rolcreatedb";
    let verifier_file = node.config.role_verifier_file.clone().unwrap();
    assert_eq!(text(&local, sql).await, std::fs::read_to_string(verifier_file).unwrap());
    let tcp = synapsedb_pg::Config {
        host: Host::Tcp("127.0.0.1".to_owned()),
        user: "synapsedb".to_owned(),
        password: Some("synapsedb".to_owned()),
        ..local.clone()
    };
    let client = connect(&tcp).await.unwrap();
    client.batch_execute("CREATE TABLE public.kept AS SELECT 7 AS x").await.unwrap();

    // A killed postmaster is started again, while a session of the old one still holds its memory.
    node.postmaster().signal(Signal::KILL);
    running.until(|health| !health.is_ready()).await;
    let second = running.ready().await;
    assert_ne!(second.postmaster_started, first.postmaster_started);
    assert_eq!(second.system_identifier, first.system_identifier);
    assert_eq!(text(&tcp, "SELECT x::text FROM public.kept").await, "7");

    // An agent that is killed leaves the server running, and the next agent adopts it.
    let postmaster = node.postmaster();
    running.task.abort();
    let adopting = node.start();
    let third = adopting.ready().await;
    assert_eq!(third.postmaster_started, second.postmaster_started);
    assert_eq!(node.postmaster(), postmaster);

    // The exit of an adopted server is detected too.
    postmaster.signal(Signal::KILL);
    adopting.until(|health| !health.is_ready()).await;
    adopting.ready().await;
    let postmaster = node.postmaster();
    adopting.stop().await;
    assert!(!postmaster.is_alive());
    let log = std::fs::read_to_string(&node.config.log_file).unwrap();
    assert!(log.contains("received fast shutdown request"), "stopped in order");
}

#[tokio::test]
async fn a_server_that_fails_to_start_is_reported_as_down_with_the_reason() {
    let mut node = Node::new();
    node.config.bin_dir = Some(node.dir.path().join("nowhere"));
    let running = node.start();
    let down = running.until(|health| matches!(health.state, State::Down { .. })).await;
    let State::Down { reason } = down.state else { unreachable!() };
    assert!(reason.contains("PostgreSQL 15 to 18 is not installed"), "{reason}");
    running.stop().await;

    // A setting that the server refuses.
    node.config.bin_dir = None;
    node.config.settings.insert("work_mem".to_owned(), "a lot".to_owned());
    let running = node.start();
    let down = running.until(|health| matches!(health.state, State::Down { .. })).await;
    let State::Down { reason } = down.state else { unreachable!() };
    assert!(reason.contains("configuration file"), "{reason}");
    running.stop().await;
}

#[tokio::test]
async fn one_check_reports_all_problems_of_an_attached_server() {
    let node = Node::new();
    let running = node.start();
    running.ready().await;
    let good = node.attached("synapsedb_agent", "sesame");
    let facts = check_once(&good).await.unwrap();
    assert!(facts.version >= 150_000);

    let wrong = check_once(&node.attached("synapsedb_agent", "wrong")).await.unwrap_err();
    assert_eq!(wrong.len(), 1);
    assert!(wrong[0].contains("rejected the password of role synapsedb_agent"), "{wrong:?}");
    let mut nobody = node.attached("synapsedb_agent", "sesame");
    nobody.url =
        Some(format!("postgresql://synapsedb_agent@127.0.0.1:{}/nowhere", node.config.port));
    let missing = check_once(&nobody).await.unwrap_err();
    assert!(missing[0].contains("has no database nowhere"), "{missing:?}");
    let plain = check_once(&node.attached("synapsedb", "synapsedb")).await.unwrap_err();
    assert!(plain.iter().any(|problem| problem.contains("is not a superuser")), "{plain:?}");

    // The health tracks the server: a restart with invalid settings, then with valid settings.
    let watching = run(Config { probe_interval_ms: 50, ..good.clone() });
    watching.ready().await;
    running.stop().await;
    break_settings(&node.config.data_dir, true);
    let broken = start_as_is(&node);
    let is_told = |health: &Health| {
        matches!(&health.state, State::Down { reason } if reason.contains("wal_level is replica")
            && reason.contains("must be logical") && reason.contains("max_replication_slots is 2")
            && reason.contains("max_wal_senders is 3") && reason.contains("track_commit_timestamp is off"))
    };
    watching.until(is_told).await;
    let problems = check_once(&good).await.unwrap_err();
    assert_eq!(problems.len(), 4, "{problems:?}");
    broken.signal(Signal::INT);
    assert!(broken.wait_gone(PATIENCE));
    break_settings(&node.config.data_dir, false);
    let running = node.start();
    running.ready().await;
    watching.ready().await;
    watching.stop().await;
    assert!(node.postmaster().is_alive(), "an attached server is nobody's to stop");
    running.stop().await;
}

/// `postgresql.auto.conf` is read after everything else.
fn break_settings(data_dir: &Path, broken: bool) {
    let settings = if broken {
        "wal_level = replica\ntrack_commit_timestamp = off\nmax_replication_slots = 2\nmax_wal_senders = 3\n"
    } else {
        ""
    };
    std::fs::write(data_dir.join("postgresql.auto.conf"), settings).unwrap();
}

/// Starts the server externally, without the agent.
fn start_as_is(node: &Node) -> Process {
    let user = OsUser::for_server("postgres").unwrap();
    let binaries = Binaries::find(None, None).unwrap();
    let mut command = data_dir::command(&binaries.program("postgres"), user.as_ref());
    let child = command.arg("-D").arg(&node.config.data_dir).spawn().unwrap();
    let process = Process::find(child.id()).unwrap();
    // Reaped, or it would stay a zombie until the test ends.
    std::thread::spawn(move || {
        let mut child = child;
        child.wait()
    });
    process
}

/// Initializes the node's server, and returns the paths and contents that its lock files had while it ran.
async fn initialize(node: &Node) -> [(PathBuf, String); 2] {
    let running = node.start();
    running.ready().await;
    let socket_lock = node.config.socket_dir.join(format!(".s.PGSQL.{}.lock", node.config.port));
    let files = [node.config.data_dir.join("postmaster.pid"), socket_lock].map(|path| {
        let text = std::fs::read_to_string(&path).unwrap();
        (path, text)
    });
    running.stop().await;
    files
}

#[tokio::test]
async fn lock_files_with_a_reused_pid_do_not_prevent_a_start() {
    let node = Node::new();
    let files = initialize(&node).await;
    let other = Node::new();
    let other_running = other.start();
    other_running.ready().await;
    let user = OsUser::for_server("postgres").unwrap();
    let mut sleeper =
        data_dir::command(Path::new("sleep"), user.as_ref()).arg("600").spawn().unwrap();
    for pid in [sleeper.id(), other.postmaster().pid()] {
        let unrelated = Process::find(pid).unwrap();
        for (path, text) in &files {
            std::fs::write(path, format!("{pid}\n{}", text.split_once('\n').unwrap().1)).unwrap();
            user.iter().for_each(|user| user.own(path).unwrap());
        }
        let running = node.start();
        running.ready().await;
        running.stop().await;
        assert!(unrelated.is_alive());
    }
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    other_running.stop().await;
}

#[tokio::test]
async fn the_socket_of_another_running_server_is_left_alone() {
    let (owner, mut node) = (Node::new(), Node::new());
    let private = Config { listen: String::new(), ..owner.config.clone() };
    let owner_running = run(private);
    let before = owner_running.ready().await;
    (node.config.socket_dir, node.config.port) =
        (owner.config.socket_dir.clone(), owner.config.port);
    node.config.listen.clear();
    let running = node.start();
    let is_refused = |health: &Health| {
        health.not_ready().is_some_and(|reason| reason.contains(".lock\" already exists"))
    };
    running.until(is_refused).await;
    running.stop().await;
    let started =
        text(&owner_running.handle.local(), "SELECT pg_postmaster_start_time()::text").await;
    assert_eq!(Some(started), before.postmaster_started);
    owner_running.stop().await;
}

#[tokio::test]
async fn a_private_server_stops_when_it_is_dropped() {
    let node = Node::new();
    let files = initialize(&node).await;
    let server = copy::PrivateServer::start(node.config.clone()).await.unwrap();
    let postmaster = node.postmaster();
    drop(server);
    assert!(!postmaster.is_alive());
    assert!(files.iter().all(|(path, _)| !path.exists()));

    // This server never becomes ready, so its start is canceled while the server runs.
    let unready = Config { database: "missing".to_owned(), ..node.config.clone() };
    let has_started = async {
        while !files.iter().all(|(path, _)| path.exists()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        node.postmaster()
    };
    let postmaster = tokio::select! {
        started = copy::PrivateServer::start(unready) => panic!("{:?}", started.err()),
        postmaster = has_started => postmaster,
    };
    assert!(!postmaster.is_alive());
}

#[tokio::test]
async fn the_private_server_of_a_killed_operation_is_replaced() {
    let node = Node::new();
    initialize(&node).await;
    let on_data = Config { listen: String::new(), ..node.config.clone() };
    let on_copy = copy::partial(&node.config);
    let mut cp = std::process::Command::new("cp");
    assert!(cp.arg("-a").args([&on_data.data_dir, &on_copy.data_dir]).status().unwrap().success());
    for config in [on_data, on_copy] {
        let leftover = copy::PrivateServer::start(config).await.unwrap();
        let running = node.start();
        running.ready().await;
        assert_eq!(text(&running.handle.local(), "SHOW listen_addresses").await, "127.0.0.1");
        running.stop().await;
        drop(leftover);
    }
}

#[tokio::test]
async fn a_private_server_recovers_more_prepared_transactions_than_it_is_configured_for() {
    let mut node = Node::new();
    let running = node.start();
    running.ready().await;
    let local = running.handle.local();
    let client = connect(&local).await.unwrap();
    for gid in ["first", "second", "third"] {
        client.batch_execute(&format!("BEGIN; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    }
    running.stop().await;
    node.config.settings.insert("max_prepared_transactions".to_owned(), "1".to_owned());
    let server = copy::PrivateServer::start(node.config.clone()).await.unwrap();
    let count = "SELECT count(*)::text FROM pg_prepared_xacts";
    assert_eq!(text(&local, count).await, "3");
    prepared::roll_back_all(&local).await.unwrap();
    assert_eq!(text(&local, count).await, "0");
    server.stop().await;
}

#[tokio::test]
async fn rolling_back_global_transactions_keeps_those_of_users() {
    let node = Node::new();
    let running = node.start();
    running.ready().await;
    let local = running.handle.local();
    let client = connect(&local).await.unwrap();
    let global = format!("synapsedb1:1:1:{:032x}:synapsedb", 1);
    for gid in [global.as_str(), "synapsedb1:mine"] {
        client.batch_execute(&format!("BEGIN; PREPARE TRANSACTION '{gid}'")).await.unwrap();
    }
    prepared::roll_back_global(&local).await.unwrap();
    assert_eq!(text(&local, "SELECT gid FROM pg_prepared_xacts").await, "synapsedb1:mine");
    running.stop().await;
}

#[tokio::test]
async fn limits_that_are_too_low_for_two_phase_commit_are_reported() {
    let mut node = Node::new();
    node.config.max_connections = 30;
    let running = node.start();
    running.ready().await;
    assert_eq!(text(&running.handle.local(), "SHOW max_prepared_transactions").await, "90");
    assert_eq!(capacity::warnings(&node.config).await.unwrap(), [""; 0]);
    running.stop().await;

    for name in ["max_prepared_transactions", "max_replication_slots"] {
        node.config.settings.insert(name.to_owned(), "1".to_owned());
    }
    let running = node.start();
    running.ready().await;
    let slot = "SELECT slot_name::text FROM pg_create_physical_replication_slot('other')";
    text(&running.handle.local(), slot).await;
    assert_eq!(
        capacity::warnings(&node.attached("synapsedb_agent", "sesame")).await.unwrap(),
        [
            "max_prepared_transactions is 1, but two-phase commit needs at least 64: ALTER SYSTEM SET \
             max_prepared_transactions = 90; then restart the server",
            "max_replication_slots is 1, but two-phase commit needs at least 2: ALTER SYSTEM SET \
             max_replication_slots = 4; then restart the server"
        ]
    );
    running.stop().await;
}

#[tokio::test]
async fn an_unreachable_attached_server_is_reported() {
    let node = Node::new();
    let problems = check_once(&node.attached("synapsedb_agent", "sesame")).await.unwrap_err();
    assert!(problems[0].contains("could not connect to"), "{problems:?}");
}

#[test]
fn a_verifier_matches_only_its_password() {
    assert!(password::belongs_to(&verifier("synapsedb"), "synapsedb"));
    assert!(!password::belongs_to(&verifier("Synapsedb"), "synapsedb"));
    assert!(!password::belongs_to("md5abc", "synapsedb"));
    assert!(!password::belongs_to("SCRAM-SHA-256$0:x$y:z", "synapsedb"));
}
