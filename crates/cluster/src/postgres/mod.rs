//! The local PostgreSQL server. The agent either initializes, starts, supervises and stops it (*managed*), or only
//! monitors an externally managed server (*attached*).
//!
//! **Runs on:** every node. **Invariant:** at most one server runs on a data directory, and it survives the agent: a
//! new agent adopts the server of an agent that was killed.

pub mod admin;
pub mod as_owner;
mod attached;
mod binaries;
mod bootstrap;
pub mod capacity;
pub mod config_files;
pub mod copy;
mod data_dir;
mod encryption;
mod lock_file;
mod os_user;
pub mod parameters;
mod password;
pub mod prepared;
mod probe;
pub mod progress;
pub mod schema_changes;
mod server;
pub mod settings;
mod task;
mod trusted_login;
pub mod upgrade;
pub mod xid_age;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use synapsedb_pg::Host;
use synapsedb_pg::tls::SslMode;
use tokio::sync::watch;

pub use attached::{check_once, target as attached_target};
pub use binaries::Binaries;
pub use data_dir::major_of;
pub use os_user::OsUser;
pub use password::{generate_secret, has_default_password, verifier};
pub use probe::ServerInfo;
pub use server::{is_running, stop_leftover, stop_reporting};
pub use task::Task;

use crate::component::Component;
use crate::runtime::tasks::Shutdown;
use crate::tls;

/// SQL that is installed in a database: its description for errors, and its text.
pub type Script = (&'static str, &'static str);

/// A query that makes the server flush its WAL.
pub const FLUSH_WAL: &str = include_str!("flush_wal.sql");

/// The well-known password for clusters that are reachable only from this host.
pub const DEFAULT_PASSWORD: &str = "synapsedb";

/// Whether the agent manages the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The agent manages the server.
    #[default]
    Managed,
    /// The server is managed externally: by systemd, a container runtime or an operator.
    Attached,
}

/// The limits and addresses of this component.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Whether the agent manages the server.
    pub mode: Mode,
    /// Attached: `postgresql://superuser@host:port/database`; the password comes from `password_file`.
    pub url: Option<String>,
    /// The file with the password of the agent's superuser role.
    pub password_file: PathBuf,
    /// The agent's superuser role (managed).
    pub agent_role: String,
    /// The role that owns the replicated database.
    pub role: String,
    /// The file with the role's SCRAM verifier, the same on all nodes; without it the role must exist (managed).
    pub role_verifier_file: Option<PathBuf>,
    /// The replicated database (managed).
    pub database: String,
    /// The directory of `initdb` and `postgres`; detected automatically if not set (managed).
    pub bin_dir: Option<PathBuf>,
    /// A Unix-domain socket on which the server requests no password (attached).
    pub trusted_socket: Option<PathBuf>,
    /// The server's data directory (managed).
    pub data_dir: PathBuf,
    /// The directory of the server's Unix-domain socket (managed).
    pub socket_dir: PathBuf,
    /// The server's `listen_addresses` (managed).
    pub listen: String,
    /// The server's port (managed).
    pub port: u16,
    /// The file that receives the server's stderr (managed).
    pub log_file: PathBuf,
    /// The user that runs the server when the agent is root (managed).
    pub os_user: String,
    /// Shown in the server's process titles (managed).
    pub cluster_name: String,
    /// The server's `max_connections`; 0 derives it from the memory (managed).
    pub max_connections: u32,
    /// The server's `shared_buffers`, in MiB (managed).
    pub shared_buffers_mb: u64,
    /// Additional settings by name (managed). The settings that replication requires cannot be changed.
    #[serde(deserialize_with = "parameters::deserialize")]
    pub settings: std::collections::BTreeMap<String, String>,
    /// Additional `pg_hba.conf` lines, which precede the agent's lines (managed).
    pub hba: Vec<String>,
    /// How many replication slots an attached server must have.
    pub replication_slots_min: u32,
    /// How many WAL senders an attached server must have.
    pub wal_senders_min: u32,
    /// The `max_prepared_transactions` below which the node reports a warning.
    pub prepared_transactions_min: u32,
    /// Time between two health probes, in milliseconds.
    pub probe_interval_ms: u64,
    /// The timeout of a probe, in milliseconds.
    pub probe_timeout_ms: u64,
    /// How many probes in a row may fail before the server counts as down.
    pub probe_failures_max: u32,
    /// How long a server may take to start before it is reported as down, and how long the recovery of a copy may
    /// stall, in milliseconds.
    pub start_timeout_ms: u64,
    /// How long a fast shutdown may stall before an immediate one, in milliseconds (managed).
    pub stop_timeout_ms: u64,
    /// The initial delay before a restart, in milliseconds; it doubles with each attempt.
    pub retry_min_ms: u64,
    /// The maximum delay before a restart, in milliseconds.
    pub retry_max_ms: u64,
    /// A copy of the section `[tls]`.
    #[serde(skip)]
    pub tls: tls::Config,
    /// The number of `[[member]]` tables.
    #[serde(skip)]
    pub members: u32,
    /// The settings of a private server that `ALTER SYSTEM` must not override. They are passed on the command line.
    #[serde(skip)]
    pub overrides: &'static [&'static str],
}

impl Default for Config {
    fn default() -> Self {
        Self {
            mode: Mode::Managed,
            url: None,
            password_file: PathBuf::new(),
            agent_role: "synapsedb_agent".to_owned(),
            role: "synapsedb".to_owned(),
            role_verifier_file: None,
            database: "synapsedb".to_owned(),
            bin_dir: None,
            trusted_socket: None,
            data_dir: PathBuf::new(),
            socket_dir: PathBuf::new(),
            listen: "127.0.0.1".to_owned(),
            port: 5432,
            log_file: PathBuf::new(),
            os_user: "postgres".to_owned(),
            cluster_name: "synapsedb".to_owned(),
            max_connections: 0,
            shared_buffers_mb: 128,
            settings: std::collections::BTreeMap::new(),
            hba: Vec::new(),
            replication_slots_min: 16,
            wal_senders_min: 16,
            prepared_transactions_min: 64,
            probe_interval_ms: 500,
            probe_timeout_ms: 2_000,
            probe_failures_max: 2,
            start_timeout_ms: 120_000,
            stop_timeout_ms: 20_000,
            retry_min_ms: 100,
            retry_max_ms: 10_000,
            tls: tls::Config::default(),
            members: 1,
            overrides: &[],
        }
    }
}

/// Whether the server accepts connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "state")]
pub enum State {
    /// The server is being initialized, started or checked for the first time.
    Starting,
    /// The server accepts connections, and the roles and the database exist.
    Ready,
    /// The server does not accept connections.
    Down {
        /// The reason, as a sentence.
        reason: String,
    },
}

/// The observed state of the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Health {
    /// Whether the server accepts connections.
    #[serde(flatten)]
    pub state: State,
    /// The postmaster's start time, as the server prints it. A different value indicates a restart.
    pub postmaster_started: Option<String>,
    /// `server_version_num`, for example 150018; 0 while unknown.
    pub version: u32,
    /// `system_identifier` of its control file; empty while unknown.
    pub system_identifier: String,
}

impl Health {
    /// Whether the server accepts connections.
    pub fn is_ready(&self) -> bool {
        self.state == State::Ready
    }

    /// The reason why the server does not accept connections, if any.
    pub fn not_ready(&self) -> Option<String> {
        match &self.state {
            State::Ready => None,
            State::Starting => Some("the server is starting".to_owned()),
            State::Down { reason } => Some(reason.clone()),
        }
    }
}

/// The server's section of `/status`.
#[derive(Clone, Debug, Serialize)]
pub struct Status {
    /// Whether the agent manages the server.
    pub mode: Mode,
    /// The server's health.
    #[serde(flatten)]
    pub health: Health,
    /// `host:port` or the socket by which the agent reaches it.
    pub address: String,
}

#[derive(Clone, Default)]
struct Metrics {
    ready: Gauge,
    starts: Counter,
    exits: Counter,
    probe_failures: Counter,
}

impl Metrics {
    fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let mut add = |name: &str, help: &str, counter: &Counter| {
            registry.register(name, help, counter.clone())
        };
        add("synapsedb_postgres_starts", "Starts of the managed server", &metrics.starts);
        add("synapsedb_postgres_exits", "Unexpected exits of the managed server", &metrics.exits);
        add(
            "synapsedb_postgres_probe_failures",
            "Health probes without a response",
            &metrics.probe_failures,
        );
        registry.register(
            "synapsedb_postgres_ready",
            "1 while the server takes sessions",
            metrics.ready.clone(),
        );
        metrics
    }
}

/// Provides the server's health and connection parameters.
#[derive(Clone)]
pub struct Handle {
    mode: Mode,
    role: Arc<str>,
    health: watch::Receiver<Health>,
    local: Arc<synapsedb_pg::Config>,
    operation_login_timeout_ms: u64,
    outlives: Arc<AtomicBool>,
    startup: Arc<parameters::Startup>,
    admin_verifier: Option<Arc<str>>,
    schema_changes: schema_changes::SchemaChanges,
}

impl Handle {
    /// The DDL that commits on the server.
    pub fn schema_changes(&self) -> &schema_changes::SchemaChanges {
        &self.schema_changes
    }

    /// The handle with the administrator's verifier; the password file is generated if it is missing. A node whose
    /// password file is unusable runs without creating the role.
    pub fn with_admin(&self, node_dir: &Path, cluster_key_file: &Path) -> Self {
        let verifier = admin::verifier(node_dir, cluster_key_file).inspect_err(|error| {
            tracing::warn!("this node does not create role {}: {error:#}", admin::ROLE);
        });
        Self { admin_verifier: verifier.ok().map(Arc::from), ..self.clone() }
    }

    /// The handle for the components of an additional database.
    #[must_use]
    pub fn of_database(&self, name: &str) -> Self {
        Self { local: Arc::new(self.local.in_database(name)), admin_verifier: None, ..self.clone() }
    }

    /// The handle for operations that fail if a login fails, such as a backup. Logins have the timeout of [`target`].
    #[must_use]
    pub fn for_operations(&self) -> Self {
        let connect_timeout_ms = self.operation_login_timeout_ms;
        let local = synapsedb_pg::Config { connect_timeout_ms, ..self.local() };
        Self { local: Arc::new(local), ..self.clone() }
    }

    /// The binaries of the server's major version. Blocks.
    ///
    /// # Errors
    /// The binaries are not installed on this host.
    pub fn binaries(&self) -> Result<Binaries> {
        let (dir, version) =
            (self.startup.config.lock().bin_dir.clone(), self.health.borrow().version);
        Binaries::find(dir.as_deref(), Some(version / 10_000))
    }

    /// The SCRAM verifier of the administrator's password.
    pub fn admin_verifier(&self) -> Option<&str> {
        self.admin_verifier.as_deref()
    }

    /// Leaves the server running when this agent stops, so that the next agent adopts it.
    pub fn leave_running(&self) {
        self.outlives.store(true, Ordering::Release);
    }

    /// Subscribes to the server's health.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.health.clone()
    }

    /// Whether the agent manages the server.
    pub fn mode(&self) -> Mode {
        self.mode
    }

    /// The role that owns the replicated database.
    pub fn role(&self) -> &str {
        &self.role
    }

    /// The connection parameters of the agent's superuser for the replicated database.
    pub fn local(&self) -> synapsedb_pg::Config {
        (*self.local).clone()
    }

    /// Waits until the server accepts connections or `stop` is cancelled.
    pub async fn wait_ready(&self, stop: &Shutdown) {
        let mut health = self.health.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            // An error means that the task is gone, which stops the agent anyway.
            _ = health.wait_for(Health::is_ready) => {}
        }
    }

    /// The health as `/status` shows it.
    pub fn status(&self) -> Status {
        Status {
            mode: self.mode,
            health: self.health.borrow().clone(),
            address: self.local.address(),
        }
    }
}

/// Creates the component. Nothing is started before [`Task::run`].
///
/// # Errors
/// The password file cannot be read, or the URL is invalid.
pub fn new(config: Config) -> Result<Component<Handle>> {
    let local = Arc::new(probe_target(&config)?);
    let health = Health {
        state: State::Starting,
        postmaster_started: None,
        version: 0,
        system_identifier: String::new(),
    };
    let (sender, health) = watch::channel(health);
    let mut registry = Registry::default();
    let metrics = Metrics::register(&mut registry);
    let ages = xid_age::Metrics::register(&mut registry);
    let role = Arc::from(config.role.as_str());
    let handle = Handle {
        mode: config.mode,
        role,
        health,
        local: Arc::clone(&local),
        operation_login_timeout_ms: operation_login_timeout_ms(&config),
        outlives: Arc::default(),
        startup: Arc::new(parameters::Startup::new(config.clone())),
        admin_verifier: None,
        schema_changes: schema_changes::SchemaChanges::default(),
    };
    let task = Task::new(config.clone(), local, sender, metrics, &handle);
    let (told, needed) = (handle.clone(), handle.health());
    let (monitored, (warn, warnings)) = (handle.clone(), watch::channel(Vec::new()));
    let (warn_tls, tls_warnings) = watch::channel(Vec::new());
    Ok(Component::new(handle.clone())
        .with_task("postgres TLS", {
            let config = config.clone();
            |stop| encryption::monitor(config, handle, warn_tls, stop)
        })
        .with_task("postgres", |stop| task.run(stop))
        .with_task("postgres capacity", |stop| {
            capacity::monitor(config, monitored, warn, ages, stop)
        })
        .with_warnings("postgres", move || {
            [warnings.borrow().clone(), tls_warnings.borrow().clone()].concat()
        })
        .with_metrics(registry)
        .with_status("postgres", move || told.status())
        .with_readiness_check("postgres", move || needed.borrow().not_ready()))
}

/// How an operation reaches the replicated database as the agent's superuser. A login may take as long as a start of
/// the server, because it is not repeated.
///
/// # Errors
/// The password file cannot be read, or the URL is invalid.
pub fn target(config: &Config) -> Result<synapsedb_pg::Config> {
    Ok(settings::pinned(&login(config)?))
}

/// Like [`target`], for probes and loops, which must notice an unresponsive server and then try again.
fn probe_target(config: &Config) -> Result<synapsedb_pg::Config> {
    Ok(synapsedb_pg::Config { connect_timeout_ms: config.probe_timeout_ms, ..target(config)? })
}

fn operation_login_timeout_ms(config: &Config) -> u64 {
    config.start_timeout_ms.max(config.probe_timeout_ms)
}

fn login(config: &Config) -> Result<synapsedb_pg::Config> {
    let password = || -> Result<Option<String>> {
        if config.password_file.as_os_str().is_empty() {
            return Ok(None);
        }
        let text = std::fs::read_to_string(&config.password_file).with_context(|| {
            format!("could not read postgres.password_file {}", config.password_file.display())
        })?;
        Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
    };
    match (&config.url, config.mode) {
        (Some(url), Mode::Attached) => {
            let mut target =
                attached::target(url).map_err(|why| anyhow::anyhow!("postgres.url {why}"))?;
            target.connect_timeout_ms = operation_login_timeout_ms(config);
            target.exact_text = Some(Default::default());
            target.tls.root_file.get_or_insert_with(|| config.tls.ca.clone());
            if config.tls.required {
                target.tls.mode = target.tls.mode.max(SslMode::Require);
            }
            if let Some(password) = password()? {
                target.password = Some(password);
            }
            Ok(target)
        }
        _ => Ok(synapsedb_pg::Config {
            host: Host::Unix(config.socket_dir.clone()),
            port: config.port,
            user: config.agent_role.clone(),
            password: password()?,
            database: config.database.clone(),
            connect_timeout_ms: operation_login_timeout_ms(config),
            exact_text: Some(Default::default()),
            ..synapsedb_pg::Config::default()
        }),
    }
}

#[cfg(test)]
mod tests;
