//! `RELOAD`: rereads the configuration file and applies the router settings that can change while clients are
//! connected.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use arc_swap::{ArcSwap, Cache, Guard};
use serde_json::Value;
use synapsedb_cluster::config_section::keys;

use super::Config;

/// Rereads the agent's configuration file. Returns the router's section and the names of the other sections that have
/// changed since the agent started.
///
/// # Errors
/// The file is unreadable or invalid.
pub type ConfigLoader = Box<dyn Fn() -> Result<(Config, Vec<String>)> + Send + Sync>;

/// One thread's cached copy of the active configuration.
pub(crate) type CachedConfig = Cache<Arc<ArcSwap<Config>>, Arc<Config>>;

/// The keys that are read when the router is created. Changing them requires a restart of the agent.
const FIXED: [&str; 14] = [
    "client_certificates",
    "keepalive_ms",
    "read_listen",
    "server_tls",
    "server_tls_ca_file",
    "split_listen",
    "split_texts_max",
    "tls_cert_file",
    "tls_client_ca_file",
    "tls_client_crl_file",
    "tls_key_file",
    "tls_reload_interval_ms",
    "workers",
    "write_listen",
];

/// Whether changing a key requires a restart of the agent.
pub(crate) fn is_fixed(key: &str) -> bool {
    FIXED.contains(&key)
}

/// The result of reloading the configuration file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReloadOutcome {
    /// The keys of the section whose values have changed.
    pub(crate) changed: Vec<String>,
    /// The keys and sections whose new values require a restart of the agent.
    pub(crate) waiting: Vec<String>,
}

/// `now`, with the changes from `read` that can be applied at run time.
fn merge(now: &Config, read: &Config) -> Result<(Config, ReloadOutcome)> {
    let (before, mut merged) = (keys(now), keys(read));
    let mut reloaded = ReloadOutcome::default();
    let names: BTreeSet<String> = before.keys().chain(merged.keys()).cloned().collect();
    for name in names {
        if before.get(&name) == merged.get(&name) {
            continue;
        }
        if !is_fixed(&name) {
            reloaded.changed.push(name);
            continue;
        }
        match before.get(&name) {
            Some(value) => drop(merged.insert(name.clone(), value.clone())),
            None => drop(merged.remove(&name)),
        }
        reloaded.waiting.push(format!("router.{name}"));
    }
    let config = serde_json::from_value(Value::Object(merged));
    Ok((config.context("could not merge the router configuration")?, reloaded))
}

/// The active configuration, which a reload replaces.
#[derive(Clone)]
pub(crate) struct ActiveConfig(Arc<ArcSwap<Config>>);

impl ActiveConfig {
    pub(crate) fn new(config: Config) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(config)))
    }

    /// The current configuration. Takes no lock.
    pub(crate) fn load(&self) -> Guard<Arc<Config>> {
        self.0.load()
    }

    /// Like `load`, but through a per-thread cache, which is faster if nothing has changed.
    pub(crate) fn follow(&self) -> CachedConfig {
        Cache::new(Arc::clone(&self.0))
    }
}

/// Reloads the configuration.
pub(crate) struct Reloader {
    pub(crate) config: ActiveConfig,
    read_again: Arc<ConfigLoader>,
    /// Held during a reload.
    turn: tokio::sync::Mutex<()>,
}

impl Reloader {
    pub(crate) fn new(config: ActiveConfig, read_again: ConfigLoader) -> Self {
        Self { config, read_again: Arc::new(read_again), turn: tokio::sync::Mutex::default() }
    }

    /// Rereads the file and applies it. Existing sessions keep their pool mode and read consistency.
    ///
    /// # Errors
    /// The file is unreadable or invalid; nothing is changed.
    pub(crate) async fn reload(&self) -> Result<ReloadOutcome> {
        let _turn = self.turn.lock().await;
        let read_again = Arc::clone(&self.read_again);
        let read = tokio::task::spawn_blocking(move || read_again());
        let (read, others) = read.await.context("could not reload the configuration file")??;
        read.validate_hba()?;
        let (config, mut reloaded) = merge(&self.config.load(), &read)?;
        reloaded.waiting.extend(others);
        self.config.0.store(Arc::new(config));
        let (changed, waiting) = (reloaded.changed.join(", "), reloaded.waiting.join(", "));
        tracing::info!(changed, waiting, "router: configuration reloaded");
        Ok(reloaded)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn reload_applies_changeable_keys_and_reports_keys_that_need_a_restart() {
        let now = Config { pool_size: 5, workers: 2, ..Config::default() };
        let split_listen = Some(SocketAddr::from(([127, 0, 0, 1], 5003)));
        let read = Config { pool_size: 7, split_listen, workers: 1, clients_max: 9, ..now.clone() };
        let (config, reloaded) = merge(&now, &read).unwrap();
        assert_eq!(config, Config { pool_size: 7, clients_max: 9, ..now.clone() });
        assert_eq!(reloaded.changed, ["clients_max", "pool_size"]);
        assert_eq!(reloaded.waiting, ["router.split_listen", "router.workers"]);
        let (config, reloaded) = merge(&read, &read).unwrap();
        assert_eq!((config, reloaded), (read, ReloadOutcome::default()));
    }

    #[test]
    fn all_fixed_keys_exist_in_the_router_section() {
        let some = SocketAddr::from(([127, 0, 0, 1], 5003));
        let keys = keys(&Config { split_listen: Some(some), ..Config::default() });
        for name in FIXED {
            assert!(keys.contains_key(name), "{name}");
        }
    }
}
