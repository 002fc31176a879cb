//! Passes the configuration on to a node that joins, and to a cluster that is restored from a backup.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_backup as backup;
use synapsedb_cluster::os::files::{rewrite_atomic, write_atomic};
use synapsedb_cluster::postgres::{self, Mode, parameters};
use synapsedb_core::configuration::key::{self, Scope};
use synapsedb_core::configuration::{Configuration, Settings};

use super::sources::Sources;
use super::{AgentConfig, culprits, flat, validate_for_restart};
use crate::layout::Cluster;
use crate::layout::config_cache::{Cache, Copies};

/// The configuration that a new node receives from an existing one. It contains secrets.
#[derive(Clone, Serialize, Deserialize)]
pub struct Inheritance {
    /// The keys of the source's file and environment that do not describe that node.
    local: Settings,
    configuration: Configuration,
    /// The contents of the files with keys and certificates, by configuration key.
    files: BTreeMap<String, Vec<u8>>,
}

impl Inheritance {
    /// The service through which an agent provides this configuration.
    pub const SERVICE: &str = "config.inheritance";

    /// Collects the configuration from the node whose `agent.toml` is `file`.
    ///
    /// # Errors
    /// The node's configuration is invalid.
    pub fn of(file: &Path) -> Result<Self> {
        let (sources, mut config) = (Sources::read(file)?, AgentConfig::load(file)?);
        let mut local = sources.in_file();
        local.extend(
            flat::flatten(&config)
                .into_iter()
                .filter(|(key, _)| sources.variable_of(key).is_some()),
        );
        local.retain(|key, _| matches!(key::scope(key), Scope::Cluster | Scope::File(_)));
        local.retain(|key, _| !key::is_individual(key));
        // Relative paths of certificates refer to the data directory, which is copied too.
        local.extend(sources.in_file().remove_entry("postgres.settings.ssl"));
        local.extend(attached_login(&config.postgres)?);
        let configuration = Cache::read(&config.node.data_dir)?.configuration;
        let files = config.shared_files().into_iter();
        let files = files
            .filter_map(|(key, path)| Some((key.to_owned(), std::fs::read(path).ok()?)))
            .collect();
        Ok(Self { local, configuration, files })
    }

    /// Removes the parameters of PostgreSQL's WAL archiving, and returns whether there were any. A copy has the system
    /// identifier and the WAL file names of its source, so it would corrupt the source's archive.
    pub(crate) fn remove_archiving(&mut self) -> bool {
        let count = self.local.len();
        self.local.retain(|key, _| {
            !matches!(
                key::parameter(key),
                Some("archive_mode" | "archive_command" | "archive_library")
            )
        });
        self.local.len() < count
    }

    /// Installs the configuration on the node whose `agent.toml` is `file`. That node's agent must not be running. A
    /// repeated call preserves the operator's corrections to the file.
    ///
    /// # Errors
    /// The settings do not work on this host, or a file cannot be written.
    pub fn install(&self, file: &Path) -> Result<()> {
        let sources = Sources::read(file)?;
        let (node, dir) =
            sources.node().with_context(|| format!("{} is invalid", file.display()))?;
        let mut local = self.local.clone();
        if Cache::exists(&dir) {
            let present = sources.in_file();
            local.retain(|key, _| !present.contains_key(key));
        }
        let mut document = sources.text.parse()?;
        flat::insert(&mut document, &[], &local)?;
        rewrite_atomic(file, document.to_string().as_bytes())?;
        let cache = Cache::initial(self.configuration.clone(), node);
        let mut config =
            AgentConfig::combine(&Sources::read(file)?, &cache.usable(node), &Copies::new())?;
        Cache { copies: self.copy_files(&mut config, &dir)?, ..cache }.write(&dir)
    }

    /// The settings that a backup records: those of the file, overridden by those of the cluster.
    pub(crate) fn into_settings(self) -> Settings {
        let mut settings = flat::without_aliases(self.local);
        settings.extend(self.configuration.settings);
        settings
    }

    fn copy_files(&self, config: &mut AgentConfig, dir: &Path) -> Result<Copies> {
        let mut copies = Copies::new();
        for (key, path) in config.shared_files() {
            let Some(contents) = self.files.get(key) else { continue };
            if let Ok(present) = std::fs::read(&path) {
                ensure!(
                    key != "backup.key_file" || present.trim_ascii() == contents.trim_ascii(),
                    "{} is not the cluster's backup key; replace or move the file",
                    path.display()
                );
            } else {
                let copy = dir.join("secrets").join(key.trim_end_matches("_file"));
                write_atomic(&copy, contents, 0o600)?;
                copies.insert(path.clone(), copy);
            }
        }
        Ok(copies)
    }
}

/// Gives the nodes of a new cluster directory the `settings` that a backup recorded, and the backup store and key that
/// were `used` to read it. Returns a note for each setting that is not restored. Blocks.
///
/// # Errors
/// A node's configuration cannot be read or written.
pub fn inherit_from_backup(
    cluster: &Cluster,
    settings: &Settings,
    used: &backup::Config,
) -> Result<Vec<String>> {
    let files = cluster.nodes.iter().map(|node| cluster.node_dir(node.id).join("agent.toml"));
    let files: Vec<PathBuf> = files.filter(|file| file.exists()).collect();
    let sources = Sources::read(files.first().context("the cluster has no node on this host")?)?;
    let mut accepted = AgentConfig::load(&files[0])?.cluster_settings;
    accepted.extend(store_settings(used)?);
    let mut wanted = settings.clone();
    wanted.retain(|key, _| !key::locates_backups(key));
    let mut notes = Vec::new();
    let check =
        |settings: &Settings| check_restored(&sources, settings, cluster.here().len() as u64);
    let mut all = accepted.clone();
    all.extend(wanted.clone());
    for (key, reason) in culprits(&accepted, &all, check)? {
        wanted.remove(&key);
        notes.push(format!("Setting {} was not restored: {reason}", flat::short_key(&key)));
    }
    accepted.extend(wanted);
    let (settings, local) =
        accepted.into_iter().partition(|(key, _)| key::scope(key) == Scope::Cluster);
    let configuration = Configuration { version: 1, settings, ..Configuration::default() };
    let inheritance = Inheritance { local, configuration, files: BTreeMap::new() };
    files.iter().try_for_each(|file| inheritance.install(file))?;
    Ok(notes)
}

/// The keys with which a managed copy uses the role and the database in the URL of an attached server.
fn attached_login(server: &postgres::Config) -> Result<Settings> {
    let mut settings = Settings::new();
    if server.mode == Mode::Attached {
        let login = postgres::target(server)?;
        for (key, actual, configured) in [
            ("postgres.agent_role", login.user, &server.agent_role),
            ("postgres.database", login.database, &server.database),
        ] {
            if actual != *configured {
                settings.insert(key.to_owned(), toml::Value::String(actual).to_string());
            }
        }
    }
    Ok(settings)
}

/// The keys that locate the backup store, with absolute paths.
fn store_settings(used: &backup::Config) -> Result<Settings> {
    let mut config = AgentConfig { backup: used.clone(), ..AgentConfig::default() };
    for path in config.shared_files().into_values() {
        *path = std::path::absolute(&path)?;
    }
    if !used.store.contains("://") {
        config.backup.store = std::path::absolute(&used.store)?.display().to_string();
    }
    let (mut settings, defaults) = (flat::flatten(&config), flat::flatten(&AgentConfig::default()));
    settings.retain(|key, value| key::locates_backups(key) && defaults.get(key) != Some(value));
    Ok(settings)
}

fn check_restored(sources: &Sources, settings: &Settings, servers: u64) -> Result<()> {
    for key in settings.keys() {
        // An archive_command would write into the archive of the original cluster.
        let is_portable = match key::scope(key) {
            Scope::Cluster => true,
            Scope::File(_) => {
                key::parameter(key).is_none_or(|name| name.ends_with("_preload_libraries"))
            }
            Scope::Node | Scope::Reserved(_) => false,
        };
        ensure!(
            is_portable,
            "it refers to the original host; set it in agent.toml if it is still needed"
        );
    }
    let mut config = AgentConfig::combine(sources, settings, &Copies::new())?;
    for path in config.shared_files().into_values() {
        ensure!(path.is_file(), "{} does not exist on this host", path.display());
    }
    if config.postgres.mode == Mode::Managed
        && config.postgres.settings.contains_key("shared_buffers")
    {
        parameters::check_memory(&config.postgres, servers)?;
    }
    validate_for_restart(&config)
}
