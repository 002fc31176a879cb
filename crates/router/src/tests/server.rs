//! Real PostgreSQL servers, each in a directory of its own.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::certificates::Pair;

pub(super) const USER: &str = "app";
pub(super) const PASSWORD: &str = "correct horse";

thread_local! {
    /// The number of servers that this thread's test has created.
    static SERVERS: std::cell::Cell<usize> = const { std::cell::Cell::new(1) };
}

/// A running server on 127.0.0.1, which stops when dropped.
pub(super) struct Server {
    pub(super) port: u16,
    process: Child,
    _directory: tempfile::TempDir,
}

impl Server {
    /// A new server with a superuser `app`.
    pub(super) fn start() -> Self {
        Self::start_as(None)
    }

    /// A new server that offers TLS with this certificate.
    pub(super) fn start_encrypted(pair: &Pair) -> Self {
        Self::start_as(Some(pair))
    }

    fn start_as(pair: Option<&Pair>) -> Self {
        let directory = tempfile::Builder::new().prefix("router-pg-").tempdir().unwrap();
        let mut password = tempfile::NamedTempFile::new().unwrap();
        password.write_all(PASSWORD.as_bytes()).unwrap();
        if is_root() {
            for path in [directory.path(), password.path()] {
                let given = Command::new("chown").arg("postgres").arg(path).status().unwrap();
                assert!(given.success());
            }
        }
        // Each server of a test has a number, and with it a system identifier of its own.
        let number = SERVERS.replace(SERVERS.get() + 1);
        let data = directory.path().join(format!("server-{number}/data"));
        let made = synapsedb_dev::template::initdb()
            .unwrap()
            .args(["--username", USER, "--auth", "scram-sha-256", "--pwfile"])
            .arg(password.path())
            // As on a managed server, regardless of the machine's locale.
            .args(["--encoding", "UTF8", "--locale", "C.UTF-8", "--pgdata"])
            .arg(&data)
            .stdout(Stdio::null())
            .status()
            .unwrap();
        assert!(made.success());
        if let Some(pair) = pair {
            write_pair(&data, pair);
        }
        let (process, port) = launch(&data, directory.path(), pair.is_some());
        let server = Self { port, process, _directory: directory };
        // The same on all servers, because a login on one must be valid on the others.
        let verifier = synapsedb_pg::scram::verifier(PASSWORD, [7; 16], 4096);
        let sql = format!("alter role {USER} password '{verifier}'");
        let extra = format!("dbname=postgres password='{PASSWORD}'");
        assert!(psql_with(port, &extra, &sql).status.success());
        server
    }

    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Ends the server as `pg_ctl stop -m immediate` does.
    pub(super) fn stop_at_once(&mut self) {
        let pid = Pid::from_child(&self.process);
        let _ = kill_process(pid, Signal::QUIT);
        let _ = self.process.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop_at_once();
    }
}

/// Kills one process immediately.
pub(super) fn kill(pid: i32) {
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
}

/// psql against a port, as `app`, in a database, with `extra` in the connection string.
pub(super) fn psql_with(port: u16, extra: &str, sql: &str) -> std::process::Output {
    Command::new("psql")
        .arg(format!("host=127.0.0.1 port={port} user={USER} {extra}"))
        .args(["--no-psqlrc", "--tuples-only", "--no-align", "--set", "ON_ERROR_STOP=1"])
        .args(["--set", "VERBOSITY=verbose", "--command", sql])
        .env_remove("PGPASSFILE")
        .output()
        .unwrap()
}

/// Takes a base backup, and returns the system identifier of its source server.
pub(super) fn base_backup(conninfo: &str, directory: &Path) -> String {
    let taken = Command::new(bin_dir().join("pg_basebackup"))
        .args(["--checkpoint=fast", "--no-sync", "--dbname", conninfo, "--pgdata"])
        .arg(directory)
        .output()
        .unwrap();
    assert!(taken.status.success(), "{}", String::from_utf8_lossy(&taken.stderr));
    let told = Command::new(bin_dir().join("pg_controldata"))
        .arg(directory)
        .env("LC_ALL", "C")
        .output()
        .unwrap();
    let told = String::from_utf8(told.stdout).unwrap();
    let named = told.lines().find_map(|line| line.strip_prefix("Database system identifier:"));
    named.unwrap().trim().to_owned()
}

/// Writes the files as the server requires: only their owner can read the key.
fn write_pair(data: &Path, pair: &Pair) {
    for (name, text) in [("server.crt", &pair.certificate), ("server.key", &pair.key)] {
        let file = data.join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        if is_root() {
            assert!(Command::new("chown").arg("postgres").arg(&file).status().unwrap().success());
        }
    }
}

/// Starts a server and waits until it is ready. Another test can take a free port first, so several are tried.
fn launch(data: &Path, sockets: &Path, encrypted: bool) -> (Child, u16) {
    for _ in 0..5 {
        let port = free_port();
        let (mut process, begun) = (run(data, sockets, port, encrypted), Instant::now());
        while process.try_wait().unwrap().is_none() {
            let status = std::fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
            if status.lines().nth(7).is_some_and(|line| line.starts_with("ready")) {
                return (process, port);
            }
            if begun.elapsed() > Duration::from_secs(120) {
                let _ = process.kill();
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    panic!("the server in {} does not become ready", data.display());
}

fn run(data: &Path, sockets: &Path, port: u16, encrypted: bool) -> Child {
    as_postgres("postgres")
        .arg("-D")
        .arg(data)
        .args(["-h", "127.0.0.1", "-p", &port.to_string(), "-F", "-k"])
        .arg(sockets)
        .args(["-c", "shared_buffers=16MB", "-c", "max_connections=40"])
        .args(["-c", if encrypted { "ssl=on" } else { "ssl=off" }])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// A binary of the newest installed PostgreSQL, run as a user that may run it.
fn as_postgres(program: &str) -> Command {
    let program = bin_dir().join(program);
    if !is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]).arg(program);
    command.current_dir("/");
    command
}

fn bin_dir() -> PathBuf {
    if let Some(directory) = std::env::var_os("PGBIN") {
        return directory.into();
    }
    let newest = (15..=18).rev().map(|major| format!("/usr/lib/postgresql/{major}/bin"));
    newest.map(PathBuf::from).find(|path| path.exists()).expect("PostgreSQL 15 to 18 is installed")
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn free_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Ends one session as an administrator does.
pub(super) async fn kill_softly(server: &Server, pid: i32) {
    let sql = format!("select pg_terminate_backend({pid}, 30000)");
    let port = server.port;
    let done = tokio::task::spawn_blocking(move || {
        psql_with(port, &format!("dbname=postgres password='{PASSWORD}'"), &sql)
    });
    assert!(done.await.unwrap().status.success());
}
