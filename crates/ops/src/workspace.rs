//! The directory in which an operation prepares a copy of a server, while the node's own server may be running.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::os::files::{make_dir, remove, write_atomic};
use synapsedb_cluster::postgres::{self, Mode, OsUser};

use crate::config::AgentConfig;

/// The longest path of a socket's directory that leaves room for the socket's name.
const SOCKET_DIR_BYTES_MAX: usize = 88;
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The settings that isolate a private server. A copy must not take the memory of the running server, nor act in its
/// place through subscriptions, background workers or the operator's archive. No agent confirms its commits.
pub(crate) const ISOLATION: [&str; 7] = [
    "shared_buffers=128MB",
    "huge_pages=off",
    "max_logical_replication_workers=0",
    "max_worker_processes=0",
    "archive_mode=off",
    "ssl=off",
    "synchronous_standby_names=",
];

/// A scratch directory on the file system of the node's data.
pub struct Workspace {
    dir: PathBuf,
    /// Where new spools are prepared.
    pub(crate) spools: PathBuf,
}

impl Workspace {
    /// The workspace of the node's current task.
    pub fn of(config: &AgentConfig) -> Self {
        Self::named(config, "staging")
    }

    /// A workspace that is independent of the node's tasks.
    pub fn named(config: &AgentConfig, name: &str) -> Self {
        let dir = match (config.postgres.mode, &config.operations.data_dir) {
            (Mode::Managed, _) => config.postgres.data_dir.with_extension(name),
            // The data directory can be a mount point. Base backups omit names with this prefix.
            (Mode::Attached, Some(data_dir)) => data_dir.join(format!("pgsql_tmp.{name}")),
            (Mode::Attached, None) => config.node.data_dir.join(name),
        };
        Self { dir, spools: config.replication.spool_dir.with_extension(name) }
    }

    /// A workspace in a data directory that does not belong to a node.
    pub(crate) fn inside(data_dir: &Path) -> Self {
        let dir = data_dir.join("pgsql_tmp.recovery");
        Self { spools: dir.join("spool"), dir }
    }

    /// Empties the workspace, and returns the configuration of a private server in it.
    pub fn create(&self, config: &AgentConfig) -> Result<postgres::Config> {
        // Removal fails while the child of a killed process writes here, but makes that child exit.
        self.remove().or_else(|_| {
            std::thread::sleep(STOP_TIMEOUT);
            self.remove()
        })?;
        make_dir(&self.dir, 0o700)?;
        if let Some(user) = OsUser::for_server(&config.postgres.os_user)? {
            user.own(&self.dir)?;
        }
        let (login, password_file) = (postgres::target(&config.postgres)?, self.path("password"));
        write_atomic(&password_file, login.password.unwrap_or_default().as_bytes(), 0o600)?;
        let mut server = postgres::Config {
            mode: Mode::Managed,
            url: None,
            agent_role: login.user,
            database: login.database,
            password_file,
            data_dir: self.data_dir(),
            socket_dir: self.socket_dir(),
            log_file: config.node.data_dir.join("task.log"),
            listen: String::new(),
            overrides: &ISOLATION,
            ..config.postgres.clone()
        };
        if config.postgres.mode == Mode::Attached {
            // The operator's postgresql.conf can name the real data directory.
            server
                .settings
                .insert("data_directory".to_owned(), server.data_dir.display().to_string());
        }
        Ok(server)
    }

    /// Like [`Self::create`], for a private server on the data directory of the stopped, managed server.
    pub(crate) fn for_own_data(&self, config: &AgentConfig) -> Result<postgres::Config> {
        Ok(postgres::Config { data_dir: config.postgres.data_dir.clone(), ..self.create(config)? })
    }

    /// Stops the private servers that a killed process has left.
    pub fn stop_servers(&self) -> Result<()> {
        for entry in std::fs::read_dir(&self.dir).into_iter().flatten() {
            postgres::stop_leftover(&entry?.path(), STOP_TIMEOUT)?;
        }
        Ok(())
    }

    /// Removes the workspace with its contents.
    pub fn remove(&self) -> Result<()> {
        self.stop_servers()?;
        [&self.socket_dir(), &self.spools, &self.dir].into_iter().try_for_each(|path| remove(path))
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path("pgdata")
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn socket_dir(&self) -> PathBuf {
        let inside = self.path("run");
        if inside.as_os_str().len() <= SOCKET_DIR_BYTES_MAX {
            return inside;
        }
        let mut hasher = DefaultHasher::new();
        self.dir.hash(&mut hasher);
        format!("/tmp/synapsedb-{:x}", hasher.finish()).into()
    }
}
