//! The parameters of the managed server: how they are read from the configuration, checked by PostgreSQL, and replaced
//! while the server runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};
use serde_json::{Map, Value};
use synapsedb_core::configuration::key;
use tokio::sync::watch;

use super::{Binaries, Config, Handle, OsUser, data_dir};
use crate::os::files::{make_dir, remove};

/// `shared_buffers` counts blocks of 8 kB.
const BLOCKS_PER_MB: u64 = 128;

/// The state that the handle shares with the task that starts the server.
pub(super) struct Startup {
    /// The configuration of the next start. It is locked while the server's files are written.
    pub(super) config: Mutex<Config>,
    /// Receives the error whenever several consecutive starts have failed.
    pub(super) failures: watch::Sender<String>,
    /// Held while the access rules admit a role without its password.
    pub(super) trusted_login: tokio::sync::Mutex<()>,
}

impl Startup {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config: Mutex::new(config),
            failures: watch::Sender::default(),
            trusted_login: tokio::sync::Mutex::default(),
        }
    }
}

impl Handle {
    /// Gives the managed server the parameters of `new` for its next reload or start. Blocks.
    ///
    /// # Errors
    /// The server's configuration file cannot be written.
    pub fn write_parameters(&self, new: &Config) -> Result<()> {
        let mut config = self.startup.config.lock();
        if config.settings == new.settings {
            return Ok(());
        }
        let next = Config { settings: new.settings.clone(), ..config.clone() };
        if next.data_dir.exists() {
            let (user, major) =
                (OsUser::for_server(&next.os_user)?, data_dir::major_of(&next.data_dir)?);
            data_dir::write_settings(&next, user.as_ref(), &next.data_dir, major)?;
        }
        *config = next;
        Ok(())
    }

    /// Receives the error whenever several consecutive starts of the managed server have failed.
    pub fn start_failures(&self) -> watch::Receiver<String> {
        self.startup.failures.subscribe()
    }
}

/// Has PostgreSQL check the parameters of a managed server, which may be running. Blocks, and changes nothing.
///
/// # Errors
/// PostgreSQL would not start with the parameters, or it could not be run.
pub fn check(config: &Config) -> Result<()> {
    // To compute shared_memory_size, the server also compares parameters with each other and loads its libraries and
    // certificates. That needs a control file.
    let exists = data_dir::major_of(&config.data_dir).is_ok();
    evaluate(config, if exists { "shared_memory_size" } else { "port" }).map(drop)
}

/// Checks that `shared_buffers` of this many managed servers fit into half of this host's memory. Blocks.
///
/// # Errors
/// The shared buffers do not fit, or PostgreSQL rejects the parameters.
pub fn check_memory(config: &Config, servers: u64) -> Result<()> {
    let needed_mb =
        evaluate(config, "shared_buffers")?.trim().parse::<u64>()? / BLOCKS_PER_MB * servers;
    let total_mb = crate::os::memory::host_mb();
    ensure!(needed_mb <= total_mb / 2, "it would take {needed_mb} MB of this host's {total_mb} MB");
    Ok(())
}

/// Returns the value that the server would give a parameter.
fn evaluate(config: &Config, parameter: &str) -> Result<String> {
    let name = format!("synapsedb-check-{}", uuid::Uuid::new_v4().simple());
    let major = data_dir::major_of(&config.data_dir).ok();
    let scratch = match major {
        Some(_) => config.data_dir.with_file_name(name),
        None => Path::new("/tmp").join(name),
    };
    make_dir(&scratch, 0o700)?;
    let value = evaluate_in(config, parameter, major, &scratch);
    remove(&scratch).and(value)
}

/// Reads a table of parameters. Numbers and booleans need no quotes, and neither do names with a dot.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let mut parameters = BTreeMap::new();
    flatten("", Map::deserialize(from)?, &mut parameters).map_err(D::Error::custom)?;
    Ok(parameters)
}

fn flatten(
    prefix: &str,
    table: Map<String, Value>,
    into: &mut BTreeMap<String, String>,
) -> Result<()> {
    for (name, value) in table {
        let name = format!("{prefix}{}", name.to_ascii_lowercase());
        ensure!(key::is_well_formed(&name), "invalid parameter name \"{name}\"");
        ensure!(
            !value.is_array(),
            "{name} is an array; expected a string with comma-separated values"
        );
        match value {
            Value::Object(table) => flatten(&format!("{name}."), table, into)?,
            Value::String(text) => drop(into.insert(name, text)),
            other => drop(into.insert(name, other.to_string())),
        }
    }
    Ok(())
}

fn evaluate_in(
    config: &Config,
    parameter: &str,
    major: Option<u32>,
    scratch: &Path,
) -> Result<String> {
    let user = OsUser::for_server(&config.os_user)?;
    let binaries = Binaries::find(config.bin_dir.as_deref(), major)?;
    let own = |path: &Path| user.as_ref().map_or(Ok(()), |user| user.own(path));
    if major.is_some() {
        mirror(&config.data_dir, scratch)
            .context("could not copy the server's configuration files")?;
        own(&scratch.join("global"))?;
        own(&scratch.join("global/pg_control"))?;
    } else {
        fs::write(scratch.join("postgresql.conf"), "")?;
    }
    // PostgreSQL loads the certificate, which lies in the socket directory.
    let config = &Config { socket_dir: scratch.to_owned(), ..config.clone() };
    super::encryption::install_certificate(config, user.as_ref())?;
    data_dir::write_settings(config, user.as_ref(), scratch, binaries.major)?;
    own(scratch)?;
    let output = data_dir::command(&binaries.program("postgres"), user.as_ref())
        .args(["-C", parameter, "-c", "log_line_prefix=", "-c", "lc_messages=C", "-D"])
        .arg(scratch)
        .output()
        .context("could not run postgres")?;
    let log = String::from_utf8_lossy(&output.stderr);
    let log = log.replace(&*scratch.to_string_lossy(), &config.data_dir.to_string_lossy());
    ensure!(output.status.success(), "PostgreSQL rejects the settings: {}", messages(&log));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Gives `scratch` a copy of the control file, and links to the files that parameters can refer to.
fn mirror(data_dir: &Path, scratch: &Path) -> std::io::Result<()> {
    fs::create_dir(scratch.join("global"))?;
    fs::copy(data_dir.join("global/pg_control"), scratch.join("global/pg_control"))?;
    for entry in fs::read_dir(data_dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_data = entry.path().is_dir()
            && (name.starts_with("pg_") || name == "base" || name == "global");
        if !is_data && !name.starts_with("postmaster.") {
            std::os::unix::fs::symlink(entry.path(), scratch.join(name))?;
        }
    }
    Ok(())
}

/// The server's messages, without their severity and without references to the generated file.
fn messages(log: &str) -> String {
    let lines = log.lines().filter(|line| !line.ends_with("/synapsedb.conf\" contains errors"));
    let texts = lines.map(|line| {
        let text = line.split_once(":  ").map_or(line, |(_, text)| text);
        let located =
            text.split_once(" in file \"").filter(|(_, file)| file.contains("/synapsedb.conf\""));
        located.map_or(text, |(message, _)| message).trim_end_matches('.')
    });
    texts.collect::<Vec<_>>().join("; ")
}
