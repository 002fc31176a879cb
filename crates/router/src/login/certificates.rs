//! The certificate that is presented to clients. It is reloaded when its files change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::tls::clients::{Files, LoadedCertificate, Stamp};

use crate::config::Config;

/// The certificate currently presented to clients, and its source.
pub(crate) struct Certificates {
    files: Files,
    now: RwLock<Arc<LoadedCertificate>>,
    /// The state of the files when they were last read.
    read: RwLock<Vec<Stamp>>,
    /// Whether `files` have never been usable.
    uses_fallback: AtomicBool,
    expires: Gauge,
    reloads: Counter,
    failures: Counter,
}

impl Certificates {
    /// Loads the endpoint certificate. The node certificate is used if there is none, and until its files are usable.
    ///
    /// # Errors
    /// The node certificate, the client CA or the revocation list cannot be used.
    pub(crate) fn load(node: Files, config: &Config, registry: &mut Registry) -> Result<Self> {
        let (files, fallback) = match config.endpoint_certificate() {
            Some((certificate, key)) => (Files { certificate, key, ..node.clone() }, Some(node)),
            None => (node, None),
        };
        let read = RwLock::new(files.stamps());
        let loaded = files.load_at_startup();
        let uses_fallback = AtomicBool::new(loaded.is_err());
        let loaded = match (loaded, fallback) {
            (Err(error), Some(fallback)) => fallback.load_at_startup().inspect(|_| {
                tracing::error!(
                    "router: presenting the node certificate instead of the endpoint's: {error:#}"
                );
            }),
            (loaded, _) => loaded,
        };
        let now = RwLock::new(Arc::new(loaded?));
        let (expires, reloads, failures) =
            (Gauge::default(), Counter::default(), Counter::default());
        let name = "synapsedb_router_certificate_expires_timestamp_seconds";
        registry.register(
            name,
            "Expiry time of the certificate that is presented to clients",
            expires.clone(),
        );
        let name = "synapsedb_router_certificate_reloads";
        registry.register(name, "Successful reloads of changed certificate files", reloads.clone());
        let name = "synapsedb_router_certificate_reload_failures";
        let help = "Failed reloads of changed certificate files";
        registry.register(name, help, failures.clone());
        let certificates = Self { files, now, read, uses_fallback, expires, reloads, failures };
        certificates.tell_expiry();
        Ok(certificates)
    }

    /// The certificate currently presented to clients.
    pub(crate) fn now(&self) -> Arc<LoadedCertificate> {
        Arc::clone(&self.now.read())
    }

    fn tell_expiry(&self) {
        let since = self.now().expires_at.duration_since(std::time::UNIX_EPOCH);
        self.expires.set(since.map_or(0, |since| since.as_secs() as i64));
    }

    /// Checks the files periodically until `stop`.
    pub(crate) async fn follow(&self, interval: Duration, stop: &Shutdown) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => self.look(),
            }
        }
    }

    /// Reloads the files if they have changed and are usable; otherwise changes nothing.
    fn look(&self) {
        let stamps = self.files.stamps();
        let is_unchanged = *self.read.read() == stamps;
        // Corrected permissions do not change the stamps.
        if is_unchanged && !self.uses_fallback.load(Ordering::Relaxed) {
            return;
        }
        // Files that change while they are read are reread at the next check.
        *self.read.write() = stamps;
        let file = self.files.certificate.display();
        match self.files.load() {
            Ok(served) => {
                *self.now.write() = Arc::new(served);
                self.uses_fallback.store(false, Ordering::Relaxed);
                self.reloads.inc();
                self.tell_expiry();
                tracing::info!("router: reloaded the certificate from {file} for new connections");
            }
            Err(_) if is_unchanged => {}
            Err(error) => {
                self.failures.inc();
                tracing::error!(
                    "router: could not reload the changed certificate files; the old certificate remains in use: \
                     {error:#}"
                );
            }
        }
    }
}
