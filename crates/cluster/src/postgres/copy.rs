//! Takes a physical copy of another server, and runs a private server on it that only this process can reach.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_core::lsn::Lsn;

use super::data_dir::PARTIAL_COPY;
use super::probe::{Probe, probe};
use super::progress::{ServerMonitor, run_program};
use super::server::{Server, log_progress, stop_leftover};
use super::{Binaries, Config, OsUser, config_files, data_dir, target};
use crate::runtime::wait::Wait;

/// The polling interval while a server starts.
const POLL: Duration = Duration::from_millis(100);
/// How long `pg_basebackup` may be idle. It first waits for a checkpoint, whose progress only the source can observe.
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(1800);

/// The server from which a copy is taken.
#[derive(Clone, Debug)]
pub struct SourceServer {
    /// The server's port on this machine.
    pub port: u16,
    /// The agent's superuser role there.
    pub role: String,
    /// The password of that role.
    pub password: String,
    /// The server's major version.
    pub major: u32,
}

/// The configuration for an unfinished copy. Each attempt uses a new directory, so that late writes of a killed attempt
/// cannot affect the next attempt.
pub fn partial(config: &Config) -> Config {
    let name = format!("{PARTIAL_COPY}{}", uuid::Uuid::new_v4().simple());
    Config {
        data_dir: config.data_dir.with_file_name(name),
        listen: String::new(),
        ..config.clone()
    }
}

/// Removes the directories of killed attempts, unless a process is still writing to them.
pub fn clear(config: &Config) {
    let timeout = Duration::from_millis(config.stop_timeout_ms);
    let parent = config.data_dir.parent().map(std::fs::read_dir);
    for entry in parent.into_iter().flatten().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(PARTIAL_COPY) {
            let left = stop_leftover(&entry.path(), timeout)
                .and_then(|_| Ok(std::fs::remove_dir_all(entry.path())?));
            if let Err(error) = left {
                tracing::warn!("could not remove {}: {error:#}", entry.path().display());
            }
        }
    }
}

/// Copies a running server with `pg_basebackup` into `config.data_dir`, which is created. Blocks while it advances.
/// Tablespaces become in-place tablespaces, because their locations may be in use on this host.
///
/// # Errors
/// The binaries of that version are missing, the server rejects the backup, or a write fails.
pub fn base_backup(config: &Config, source: &SourceServer, report: impl FnMut(&str)) -> Result<()> {
    let user = OsUser::for_server(&config.os_user)?;
    let binaries = Binaries::find(config.bin_dir.as_deref(), Some(source.major))?;
    let dir = &config.data_dir;
    std::fs::create_dir(dir).with_context(|| format!("could not create {}", dir.display()))?;
    let mode = <std::fs::Permissions as std::os::unix::fs::PermissionsExt>::from_mode(0o700);
    std::fs::set_permissions(dir, mode)?;
    if let Some(user) = &user {
        user.own(dir)?;
    }
    let client =
        |program: &str| source_client(&binaries.program(program), user.as_ref(), config, source);
    let tablespaces = list_tablespaces(client("psql"))?;
    let staging = |oid: &str| dir.join(format!("tablespace-{oid}"));
    let mut command = client("pg_basebackup");
    command.arg("--pgdata").arg(dir).args(["--wal-method=stream", "--checkpoint=fast"]);
    for (oid, location) in &tablespaces {
        let paths = [location.clone(), staging(oid).display().to_string()];
        command
            .arg("--tablespace-mapping")
            .arg(paths.map(|path| path.replace('=', "\\=")).join("="));
    }
    let output = run_program(&mut command, COPY_STALL_TIMEOUT, report);
    succeeded("pg_basebackup", &output.context("could not run pg_basebackup")?)?;
    // WAL replay would create a new tablespace in the location that the source server uses.
    ensure!(
        list_tablespaces(client("psql"))? == tablespaces,
        "a tablespace was created or dropped during the copy; run the command again"
    );
    for (oid, _) in &tablespaces {
        let link = dir.join("pg_tblspc").join(oid);
        std::fs::remove_file(&link)
            .and_then(|()| std::fs::rename(staging(oid), &link))
            .with_context(|| format!("could not move a tablespace to {}", link.display()))?;
    }
    config_files::isolate(dir)
}

/// Gives a copy that lacks configuration files the settings of its source. Blocks.
///
/// # Errors
/// The source cannot be queried, or the file cannot be written.
pub fn inherit_settings(
    config: &Config,
    source: &SourceServer,
    warn: impl FnOnce(&str),
) -> Result<()> {
    config_files::complete(&config.data_dir, || {
        let user = OsUser::for_server(&config.os_user)?;
        let binaries = Binaries::find(config.bin_dir.as_deref(), Some(source.major))?;
        let mut psql = source_client(&binaries.program("psql"), user.as_ref(), config, source);
        // The database's owner controls the default search path.
        psql.env("PGOPTIONS", "-c search_path=pg_catalog,pg_temp -c role=none");
        psql.args(["-XAt", "--command", include_str!("file_settings.sql")]);
        let output = psql.output().context("could not run psql")?;
        succeeded("reading the settings of the source server", &output)?;
        let is_readable = |file: &str| {
            let mut test = data_dir::command(Path::new("test"), user.as_ref());
            test.arg("-r").arg(config.data_dir.join(file)).status().is_ok_and(|it| it.success())
        };
        let obstacle =
            config_files::tls_obstacle(&String::from_utf8_lossy(&output.stdout), is_readable);
        let Some(obstacle) = obstacle else { return Ok(output.stdout) };
        warn(&format!(
            "the node does not inherit the TLS settings of its source, because {obstacle}. If clients need TLS, set \
             tls.required, or correct the node's postgresql.conf"
        ));
        Ok(config_files::disable(&output.stdout, &["ssl"]))
    })
}

fn source_client(
    program: &Path,
    user: Option<&OsUser>,
    config: &Config,
    source: &SourceServer,
) -> Command {
    let mut command = data_dir::command(program, user);
    command
        .env("PGPASSWORD", &source.password)
        .env("PGDATABASE", &config.database)
        .args(["--host=127.0.0.1", "--no-password"])
        .arg(format!("--port={}", source.port))
        .arg(format!("--username={}", source.role));
    command
}

/// The OID and location of each tablespace outside the data directory.
fn list_tablespaces(mut psql: Command) -> Result<Vec<(String, String)>> {
    psql.args(["-XAt", "--record-separator-zero", "--command", include_str!("tablespaces.sql")]);
    let output = psql.output().context("could not run psql")?;
    succeeded("listing the tablespaces of the source server", &output)?;
    let text = String::from_utf8_lossy(&output.stdout);
    let rows = text.split('\0').filter_map(|row| row.split_once(' '));
    Ok(rows.map(|(oid, location)| (oid.to_owned(), location.to_owned())).collect())
}

pub(super) fn succeeded(program: &str, output: &Output) -> Result<()> {
    let said = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    ensure!(output.status.success(), "{program} failed: {said}");
    Ok(())
}

/// Combines a full backup and its incremental backups into the empty directory `dir`. `layers` are their directories,
/// the full backup first. Blocks without a timeout.
///
/// # Errors
/// The binaries of that version are missing or fail.
pub fn combine(bin_dir: Option<&Path>, layers: &[PathBuf], dir: &Path) -> Result<()> {
    let last = layers.last().context("there are no backups to combine")?;
    let binaries = Binaries::find(bin_dir, Some(data_dir::major_of(last)?))?;
    let output = data_dir::command(&binaries.program("pg_combinebackup"), None)
        .args(layers)
        .arg("-o")
        .arg(dir)
        .output()
        .context("could not run pg_combinebackup")?;
    succeeded("pg_combinebackup", &output)
}

/// Resets a stopped server's WAL so that it continues after `lsn`.
///
/// # Errors
/// `pg_resetwal` fails.
pub fn begin_wal_after(config: &Config, lsn: Lsn, timeline: u32) -> Result<()> {
    let user = OsUser::for_server(&config.os_user)?;
    let binaries =
        Binaries::find(config.bin_dir.as_deref(), Some(data_dir::major_of(&config.data_dir)?))?;
    let segment_bytes = control_value(config, user.as_ref(), "Bytes per WAL segment:")
        .map(u64::from)
        .context("could not read the WAL segment size with pg_controldata")?;
    let name = segment_name(timeline, lsn.0 / segment_bytes + 2, segment_bytes);
    let output = data_dir::command(&binaries.program("pg_resetwal"), user.as_ref())
        .arg("-l")
        .arg(&name)
        .arg("-D")
        .arg(&config.data_dir)
        .output()
        .context("could not run pg_resetwal")?;
    succeeded("pg_resetwal", &output)
}

/// The name of a WAL segment file.
pub fn segment_name(timeline: u32, number: u64, segment_bytes: u64) -> String {
    let per_log = (1_u64 << 32) / segment_bytes;
    format!("{timeline:08X}{:08X}{:08X}", number / per_log, number % per_log)
}

/// The number that `pg_controldata` prints after `label`.
pub(super) fn control_value(config: &Config, user: Option<&OsUser>, label: &str) -> Option<u32> {
    let major = data_dir::major_of(&config.data_dir).ok()?;
    let binaries = Binaries::find(config.bin_dir.as_deref(), Some(major)).ok()?;
    let mut command = data_dir::command(&binaries.program("pg_controldata"), user);
    let output = command.arg("-D").arg(&config.data_dir).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    value.trim().parse().ok()
}

/// A server that runs on a copy and that only this process can reach.
///
/// Dropping the value stops the server and blocks until it has exited, so that neither an error nor a canceled future
/// leaves it running.
pub struct PrivateServer {
    server: Server,
    config: Config,
    target: synapsedb_pg::Config,
}

/// A private server has started, but the agent cannot log in.
#[derive(Debug, thiserror::Error)]
#[error("could not log in to the server on the copy: {0}")]
pub struct LoginRejected(String);

impl PrivateServer {
    /// Starts the server and waits until it has finished recovery and accepts connections.
    ///
    /// # Errors
    /// The server exits, or makes no progress for `postgres.start_timeout_ms`.
    pub async fn start(config: Config) -> Result<Self> {
        Self::begin(config, false, log_progress).await
    }

    /// Starts the server with trust authentication, for a copy whose passwords are unknown. Reports recovery progress.
    ///
    /// # Errors
    /// As [`PrivateServer::start`].
    pub async fn start_trusting(config: Config, report: impl FnMut(&str)) -> Result<Self> {
        Self::begin(config, true, report).await
    }

    async fn begin(
        mut config: Config,
        trusting: bool,
        mut report: impl FnMut(&str),
    ) -> Result<Self> {
        let user = OsUser::for_server(&config.os_user)?;
        // Recovery fails unless it has room for all transactions that the source server had prepared.
        let needed =
            control_value(&config, user.as_ref(), "max_prepared_xacts setting:").unwrap_or(0);
        if needed > data_dir::prepared_transactions(&config) {
            config.settings.insert("max_prepared_transactions".to_owned(), needed.to_string());
        }
        // Without this, recovery from a base backup panics at a directory in pg_tblspc.
        config.settings.insert("allow_in_place_tablespaces".to_owned(), "on".to_owned());
        let target = target(&config)?;
        config_files::create_missing(&config.data_dir, user.as_ref())?;
        let binaries = data_dir::prepare(&config, user.as_ref(), None)?;
        if trusting {
            data_dir::trust_socket(&config, user.as_ref())?;
        }
        let server = Server::adopt_or_start(&config, user.as_ref(), &binaries).await?;
        let mut private = Self { server, config, target };
        let mut monitor = ServerMonitor::new(&private.config.data_dir);
        let mut wait = Wait::unless_stalled(Duration::from_millis(private.config.start_timeout_ms));
        loop {
            let why = tokio::select! {
                reason = private.server.exited(&private.config.log_file) => {
                    bail!("the server on the copy exited: {reason}");
                }
                answer = probe(&private.target, private.target.connect_timeout_ms) => match answer {
                    Probe::Alive(_) => return Ok(private),
                    Probe::Busy => "no free connection slots".to_owned(),
                    Probe::Starting(why) | Probe::Failed(why) => why,
                    Probe::Rejected(why) => return Err(LoginRejected(why).into()),
                }
            };
            if let Err(expired) = wait.check(&monitor.observe(), &mut report) {
                let log = private.config.log_file.display().to_string();
                private.stop().await;
                return Err(anyhow::Error::new(expired).context(format!(
"the server on the copy did not become ready ({why}); see {log} and postgres.start_timeout_ms")));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The server's connection parameters.
    pub fn target(&self) -> &synapsedb_pg::Config {
        &self.target
    }

    /// Shuts the server down cleanly.
    pub async fn stop(mut self) {
        self.server.stop(Duration::from_millis(self.config.stop_timeout_ms)).await;
    }
}

impl Drop for PrivateServer {
    fn drop(&mut self) {
        self.server.stop_blocking(Duration::from_millis(self.config.stop_timeout_ms));
    }
}
