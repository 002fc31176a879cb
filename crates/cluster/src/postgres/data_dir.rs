//! The data directory of the managed server. It is initialized once, and receives the agent's settings at every start.

use std::fmt::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

use super::capacity::PREPARED_PER_CONNECTION;
use super::{Binaries, Config, OsUser, encryption};
use crate::os::files::write_atomic;

/// The file with the agent's settings, included at the end of `postgresql.conf`.
pub(super) const CONF_FILE: &str = "synapsedb.conf";
/// The file with the agent's access rules.
const HBA_FILE: &str = "synapsedb_hba.conf";
/// The limit of replication slots, and of replication origins.
const SLOTS: u64 = 512;
/// The largest `max_prepared_transactions` that PostgreSQL accepts.
const PREPARED_MAX: u32 = 262_143;
/// The prefix of the names of unfinished copies, which are siblings of the data directory.
pub(super) const PARTIAL_COPY: &str = "pgdata.copy-";

/// Creates the data directory if it is missing, and writes the agent's settings. Blocks while `initdb` runs.
///
/// # Errors
/// The binaries of the required version are missing, `initdb` fails, or the directory belongs to someone else.
pub(super) fn prepare(
    config: &Config,
    user: Option<&OsUser>,
    password: Option<&str>,
) -> Result<Binaries> {
    let dir = &config.data_dir;
    let exists = dir.exists();
    let major = if exists { Some(major_of(dir)?) } else { None };
    let binaries = Binaries::find(config.bin_dir.as_deref(), major)?;
    if exists {
        write_settings(config, user, dir, binaries.major)?;
    } else {
        make(config, user, password, &binaries)?;
    }
    make_socket_dir(&config.socket_dir, user)?;
    encryption::install_certificate(config, user)?;
    Ok(binaries)
}

/// The major version that created a data directory.
pub fn major_of(dir: &Path) -> Result<u32> {
    let file = dir.join("PG_VERSION");
    let text = std::fs::read_to_string(&file).with_context(|| {
        format!("{} is not a PostgreSQL data directory: could not read PG_VERSION", dir.display())
    })?;
    text.trim()
        .parse()
        .with_context(|| format!("invalid version in {}: {:?}", file.display(), text.trim()))
}

/// A command that runs as the server's user, with an environment that is independent of the caller.
pub(super) fn command(program: &Path, user: Option<&OsUser>) -> Command {
    let mut command = Command::new(program);
    command.current_dir("/").env_clear().stdin(Stdio::null());
    // With the last two variables, backends drop the OOM protection that a service manager grants the postmaster.
    for name in ["PATH", "TZ", "TMPDIR", "PG_OOM_ADJUST_FILE", "PG_OOM_ADJUST_VALUE"] {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    command.env("LC_ALL", "C.UTF-8");
    if let Some(user) = user {
        user.apply(&mut command);
    }
    command
}

/// Runs `initdb` in a temporary directory, and renames the directory when it is complete.
fn make(
    config: &Config,
    user: Option<&OsUser>,
    password: Option<&str>,
    binaries: &Binaries,
) -> Result<()> {
    let password = password.context("cannot initialize a server without postgres.password_file")?;
    let partial = sibling(&config.data_dir, "partial");
    let password_file = sibling(&config.data_dir, "password");
    write_atomic(&password_file, password.as_bytes(), 0o600)?;
    if let Some(user) = user {
        user.own(&password_file)?;
    }
    let made = initdb(config, user, binaries, &partial, &password_file);
    let removed = std::fs::remove_file(&password_file);
    made?;
    removed.with_context(|| format!("could not remove {}", password_file.display()))?;
    write_settings(config, user, &partial, binaries.major)?;
    std::fs::rename(&partial, &config.data_dir).with_context(|| {
        format!("could not rename {} to {}", partial.display(), config.data_dir.display())
    })
}

fn initdb(
    config: &Config,
    user: Option<&OsUser>,
    binaries: &Binaries,
    dir: &Path,
    password_file: &Path,
) -> Result<()> {
    let mut refused = String::new();
    // A system without the locale C.UTF-8 has C; both sort by code point.
    for locale in ["C.UTF-8", "C"] {
        if dir.exists() {
            std::fs::remove_dir_all(dir).with_context(|| {
                format!("could not remove incomplete directory {}", dir.display())
            })?;
        }
        std::fs::create_dir(dir).with_context(|| format!("could not create {}", dir.display()))?;
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
        if let Some(user) = user {
            user.own(dir)?;
        }
        let output = command(&binaries.program("initdb"), user)
            .arg("--pgdata")
            .arg(dir)
            .arg("--username")
            .arg(&config.agent_role)
            .arg("--pwfile")
            .arg(password_file)
            .args([
                "--auth=scram-sha-256",
                "--encoding=UTF8",
                "--data-checksums",
                "--no-instructions",
            ])
            .arg(format!("--locale={locale}"))
            .output()
            .context("could not run initdb")?;
        if output.status.success() {
            return Ok(());
        }
        refused = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        if !refused.contains("locale") {
            break;
        }
    }
    bail!("initdb of {} failed: {refused}", config.data_dir.display())
}

/// Writes the settings and the access rules, and has `postgresql.conf` include them.
pub(super) fn write_settings(
    config: &Config,
    user: Option<&OsUser>,
    dir: &Path,
    major: u32,
) -> Result<()> {
    for (name, text) in [(CONF_FILE, conf(config, major)), (HBA_FILE, hba(config))] {
        let file = dir.join(name);
        write_atomic(&file, text.as_bytes(), 0o600)?;
        if let Some(user) = user {
            user.own(&file)?;
        }
    }
    let main = dir.join("postgresql.conf");
    // The file of a copied server can have any encoding.
    let text =
        std::fs::read(&main).with_context(|| format!("could not read {}", main.display()))?;
    let include = format!("include '{CONF_FILE}'");
    if !String::from_utf8_lossy(&text).lines().any(|line| line.trim() == include) {
        let text = [text.trim_ascii_end(), format!("\n\n{include}\n").as_bytes()].concat();
        write_atomic(&main, &text, 0o600)?;
        if let Some(user) = user {
            user.own(&main)?;
        }
    }
    Ok(())
}

/// The lowest `max_connections` that is derived from the memory.
const CONNECTIONS_MIN: u32 = 400;

/// The `max_prepared_transactions` that the configuration gives the server.
pub(super) fn prepared_transactions(config: &Config) -> u32 {
    given_number(config, "max_prepared_transactions").unwrap_or_else(|| {
        // Each prepared transaction enlarges the lock tables as much as a connection does.
        let connections = given_connections(config).unwrap_or(CONNECTIONS_MIN);
        let default = connections.saturating_mul(PREPARED_PER_CONNECTION);
        default.max(config.prepared_transactions_min).min(PREPARED_MAX)
    })
}

fn connections(config: &Config) -> u32 {
    given_connections(config).unwrap_or_else(|| connections_for(crate::os::memory::usable_mb()))
}

fn given_connections(config: &Config) -> Option<u32> {
    given_number(config, "max_connections").or(Some(config.max_connections).filter(|it| *it > 0))
}

/// The default `max_connections`. An idle backend takes less than 2 MiB, and the rest of its share is for queries.
pub(super) fn connections_for(memory_mb: u64) -> u32 {
    (memory_mb / 12).clamp(CONNECTIONS_MIN.into(), 2_000) as u32
}

fn given_number(config: &Config, name: &str) -> Option<u32> {
    config.settings.get(name)?.parse().ok()
}

/// The settings: defaults first, then the user's settings, then the settings that replication requires.
fn conf(config: &Config, major: u32) -> String {
    let number = |value: u64| value.to_string();
    let defaults = [
        ("max_connections", number(u64::from(connections(config)))),
        ("shared_buffers", format!("{}MB", config.shared_buffers_mb)),
        ("max_replication_slots", number(SLOTS)),
        ("max_wal_senders", number(u64::from(connections(config) / 6).clamp(32, SLOTS))),
        // Clients must not take the connections that the agent needs for a takeover or after a restart.
        ("superuser_reserved_connections", number(u64::from(connections(config) / 16).max(3))),
        ("max_prepared_transactions", number(u64::from(prepared_transactions(config)))),
        ("wal_sender_timeout", "60s".to_owned()),
        // Otherwise the sessions of a lost host would remain for two hours.
        ("tcp_keepalives_idle", number(10)),
        ("tcp_keepalives_interval", number(10)),
        ("log_line_prefix", "%m [%p] %q%u@%d %a ".to_owned()),
        ("log_checkpoints", "off".to_owned()),
    ];
    // Before PostgreSQL 18, max_replication_slots also limits the replication origins.
    let origins = (major >= 18).then(|| ("max_active_replication_origins", number(SLOTS)));
    let fixed = [
        ("wal_level", "logical".to_owned()),
        ("track_commit_timestamp", "on".to_owned()),
        ("password_encryption", "scram-sha-256".to_owned()),
        ("listen_addresses", config.listen.clone()),
        ("port", config.port.to_string()),
        ("unix_socket_directories", config.socket_dir.display().to_string()),
        ("unix_socket_permissions", "0700".to_owned()),
        ("hba_file", config.data_dir.join(HBA_FILE).display().to_string()),
        ("cluster_name", config.cluster_name.clone()),
        ("log_destination", "stderr".to_owned()),
        ("logging_collector", "off".to_owned()),
    ];
    let mut text =
        "# Written by the SynapseDB agent at every start: use `synapsedb config set` instead.\n"
            .to_owned();
    let given = config.settings.iter().map(|(name, value)| (name.as_str(), value.clone()));
    for (name, value) in defaults
        .into_iter()
        .chain(origins)
        .chain(encryption::settings(config))
        .chain(given)
        .chain(fixed)
    {
        let value = value.replace('\\', "\\\\").replace('\'', "''").replace('\n', "\\n");
        let _ = writeln!(text, "{name} = '{value}'");
    }
    text
}

/// The access rules: the agent's superuser connects only from this host, and all other roles use SCRAM.
fn hba(config: &Config) -> String {
    let mut text =
        "# Written by the SynapseDB agent at every start: set postgres.hba in agent.toml.\n"
            .to_owned();
    text.push_str(encryption::hba_rule(config));
    let agent = format!("\"{}\"", config.agent_role);
    let mut rule = |line: String| {
        text.push_str(&line);
        text.push('\n');
    };
    for databases in ["all", "replication"] {
        rule(format!("local {databases} {agent} scram-sha-256"));
        rule(format!("host {databases} {agent} 127.0.0.1/32 scram-sha-256"));
        rule(format!("host {databases} {agent} ::1/128 scram-sha-256"));
    }
    rule(format!("host all {agent} all reject"));
    rule(format!("host replication {agent} all reject"));
    for line in &config.hba {
        rule(line.replace('\n', " "));
    }
    rule("local all all scram-sha-256".to_owned());
    rule("host all all all scram-sha-256".to_owned());
    text
}

/// Writes only the access rules.
pub(super) fn write_hba(config: &Config, user: Option<&OsUser>) -> Result<()> {
    let file = config.data_dir.join(HBA_FILE);
    write_atomic(&file, hba(config).as_bytes(), 0o600)?;
    user.map_or(Ok(()), |user| user.own(&file))
}

/// Enables trust authentication on the Unix-domain socket until the settings are written again.
pub(super) fn trust_socket(config: &Config, user: Option<&OsUser>) -> Result<()> {
    let file = config.data_dir.join(HBA_FILE);
    write_atomic(&file, b"local all all trust\nlocal replication all trust\n", 0o600)?;
    user.map_or(Ok(()), |user| user.own(&file))
}

/// Creates the directory of the Unix-domain socket, which only the server's user and root can access.
fn make_socket_dir(dir: &Path, user: Option<&OsUser>) -> Result<()> {
    match std::fs::create_dir(dir) {
        Ok(()) => {
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
            if let Some(user) = user {
                user.own(dir)?;
            }
            return Ok(());
        }
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
        Err(error) => {
            return Err(error).with_context(|| format!("could not create {}", dir.display()));
        }
    }
    // Under /tmp, another user might have created the directory first to eavesdrop on the agent.
    let metadata =
        dir.symlink_metadata().with_context(|| format!("could not read {}", dir.display()))?;
    let own = user.map_or_else(|| rustix::process::geteuid().as_raw(), |user| user.uid);
    if !metadata.is_dir() || metadata.uid() != own || metadata.mode() & 0o077 != 0 {
        bail!(
            "{} must be a directory that only the server's user can access; remove it, or set postgres.socket_dir",
            dir.display()
        );
    }
    Ok(())
}

pub(super) fn sibling(dir: &Path, extension: &str) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(".");
    name.push(extension);
    dir.with_file_name(name)
}
