//! A standalone PostgreSQL server that a test manages itself, to attach an agent to or to use as a baseline.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use crate::client::Server;
use crate::eventually::try_eventually;
use crate::machines::Location;
use crate::reaper::Reaper;
use crate::{process, turns};

/// The versions that SynapseDB runs on, newest first.
const VERSIONS: [u16; 4] = [18, 17, 16, 15];
/// How long a server may take to start or to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The user that runs the servers if this process is root, because PostgreSQL refuses to run as root.
pub(crate) const OS_USER: &str = "postgres";
/// The `pg_hba.conf` of a server on a simulated host, which only the other hosts can reach.
const HOST_RULES: &str =
    "local all all scram-sha-256\nhost all,replication all all scram-sha-256\n";

/// A running server, which is stopped and removed on drop.
pub struct Postgres {
    server: Server,
    address: String,
    folder: tempfile::TempDir,
    child: Child,
    reaper: Reaper,
}

/// The directory of the PostgreSQL binaries: of the newest installed version, or of `version`.
///
/// # Errors
/// When none is installed where the distributions put it.
pub fn programs(version: Option<u16>) -> Result<PathBuf> {
    if let (None, Some(directory)) = (version, std::env::var_os("SYNAPSEDB_TEST_BIN_DIR")) {
        return Ok(directory.into());
    }
    let wanted = version.map_or(VERSIONS.to_vec(), |version| vec![version]);
    let folders =
        wanted.iter().map(|number| PathBuf::from(format!("/usr/lib/postgresql/{number}/bin")));
    let mut found = folders.filter(|folder| folder.join("initdb").is_file());
    found
        .next()
        .with_context(|| format!("no PostgreSQL server of {wanted:?} in /usr/lib/postgresql"))
}

/// The major version of the server in this directory.
///
/// # Errors
/// The server cannot be run.
pub fn major_version(programs: &Path) -> Result<u16> {
    let output = Command::new(programs.join("postgres")).arg("--version").output()?;
    let version = String::from_utf8(output.stdout)?;
    let major = version.split(|it: char| !it.is_ascii_digit()).find_map(|it| it.parse().ok());
    major.context("could not determine the version of PostgreSQL")
}

impl Postgres {
    /// Creates a server with these lines in its configuration and starts it on a free port. Its superuser is `postgres`
    /// with the password `password`.
    ///
    /// # Errors
    /// When the server cannot be created, or does not accept connections in time.
    pub async fn start(
        name: &str,
        programs: &Path,
        settings: &str,
        password: &str,
    ) -> Result<Self> {
        Self::start_at(Location::Local, name, programs, settings, password).await
    }

    /// Like [`Postgres::start`], at any location.
    pub(crate) async fn start_at(
        location: Location<'_>,
        name: &str,
        programs: &Path,
        settings: &str,
        password: &str,
    ) -> Result<Self> {
        let create = |pgdata: &Path, password_file: &Path| {
            let mut initdb = as_user(&programs.join("initdb"));
            initdb.arg("-D").arg(pgdata).args(["-U", "postgres", "-E", "UTF8", "--locale=C.UTF-8"]);
            run(initdb
                .args(["-A", "scram-sha-256", "--no-sync"])
                .arg("--pwfile")
                .arg(password_file))
        };
        Self::create_and_start(location, name, programs, settings, password, create).await
    }

    /// Starts a streaming standby of this server.
    pub(crate) async fn start_standby(
        &self,
        location: Location<'_>,
        name: &str,
        programs: &Path,
    ) -> Result<Self> {
        let (primary, password) = (self.conninfo(), &self.server.password);
        let create = |pgdata: &Path, _: &Path| {
            let mut copy = location.command(&programs.join("pg_basebackup"));
            run(copy.arg("-D").arg(pgdata).args(["-R", "-c", "fast", "-d", &primary]))
        };
        let settings = format!("primary_conninfo = '{primary}'");
        Self::create_and_start(location, name, programs, &settings, password, create).await
    }

    /// Creates and starts a server. `create` receives the data directory and a file with the password.
    async fn create_and_start(
        location: Location<'_>,
        name: &str,
        programs: &Path,
        settings: &str,
        password: &str,
        create: impl FnOnce(&Path, &Path) -> Result<()>,
    ) -> Result<Self> {
        turns::take();
        let folder =
            tempfile::Builder::new().prefix("synapsedb-server-").tempdir_in(location.disk())?;
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755))?;
        // The reaper looks for servers where a cluster has them.
        let home = folder.path().join("node-1");
        fs::create_dir(&home)?;
        let reaper = Reaper::start(folder.path())?;
        let (pgdata, secret) = (home.join("pgdata"), home.join("password"));
        fs::write(&secret, password)?;
        if rustix::process::getuid().is_root() {
            run(Command::new("chown").arg("-R").arg(OS_USER).arg(&home))?;
        }
        create(&pgdata, &secret)?;
        let (port, address) = (location.free_port()?, location.address());
        let mut listen = "127.0.0.1".to_owned();
        if address != listen {
            listen = format!("{listen},{address}");
            fs::write(pgdata.join("pg_hba.conf"), HOST_RULES)?;
        }
        let configuration = format!(
            "listen_addresses = '{listen}'\nport = {port}\nunix_socket_directories = ''\n{settings}\n"
        );
        let file = pgdata.join("postgresql.auto.conf");
        fs::write(&file, configuration).with_context(|| format!("write {}", file.display()))?;
        let log = fs::File::create(folder.path().join("postgres.log"))?;
        let mut command = location.command(&programs.join("postgres"));
        let child = command
            .arg("-D")
            .arg(&pgdata)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .context("start a server")?;
        reaper.started(child.id());
        let mut server = Server::new(name, port);
        server.user = "postgres".to_owned();
        server.database = "postgres".to_owned();
        server.password = password.to_owned();
        server.network = location.network();
        let started = Self { server, address, folder, child, reaper };
        started.wait_ready().await?;
        Ok(started)
    }

    async fn wait_ready(&self) -> Result<()> {
        let ready = try_eventually(TIMEOUT, async || self.server.shows("select 1", &["1"]).await);
        let Err(reason) = ready.await else { return Ok(()) };
        bail!("{} does not take sessions: {reason}\n{}", self.server.name, self.log())
    }

    /// The server's log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("postgres.log")).unwrap_or_default()
    }

    /// The connection parameters of its superuser.
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// The address at which other servers connect.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The connection string for a replica.
    pub(crate) fn conninfo(&self) -> String {
        let Server { port, password, .. } = &self.server;
        format!(
            "host={} port={port} dbname=postgres user=postgres password={password}",
            self.address
        )
    }

    /// The server's data directory.
    pub fn pgdata(&self) -> PathBuf {
        self.folder.path().join("node-1/pgdata")
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(pid) = process::postmaster(&self.pgdata()) {
            process::send(pid, Signal::INT);
        }
        if process::wait_exit(&mut self.child, TIMEOUT).is_none() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
        self.reaper.ended(self.child.id());
        self.reaper.finish();
    }
}

/// A command that runs as a user whom PostgreSQL accepts.
pub fn as_user(program: &Path) -> Command {
    if !rustix::process::getuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    let user = format!("--reuid={OS_USER}");
    let group = format!("--regid={OS_USER}");
    command.args([&user, &group, "--init-groups", "--"]).arg(program).current_dir("/");
    command
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_server_starts_runs_queries_and_is_removed_on_drop() -> Result<()> {
        let server = Postgres::start("a server", &programs(None)?, "fsync = off", "secret").await?;
        server.server().sql("create table t (a int); insert into t values (1), (null)").await;
        assert_eq!(server.server().rows("select a, 'x' from t order by a").await, ["1|x", "|x"]);
        assert_eq!(server.server().sqlstate("select 1/0").await, "22012");
        let pid = process::postmaster(&server.pgdata()).context("the postmaster")?;
        let folder = server.folder.path().to_owned();
        drop(server);
        assert!(!process::exists(pid) && !folder.exists());
        Ok(())
    }
}
