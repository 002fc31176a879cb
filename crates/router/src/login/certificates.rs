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
    /// Whether the last attempt to load `files` has failed.
    has_failed: AtomicBool,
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
        let has_failed = AtomicBool::new(loaded.is_err());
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
            "Earliest expiry time in the certificate chain that is presented to clients",
            expires.clone(),
        );
        let name = "synapsedb_router_certificate_reloads";
        registry.register(name, "Successful reloads of changed certificate files", reloads.clone());
        let name = "synapsedb_router_certificate_reload_failures";
        let help = "Failed reloads of changed certificate files";
        registry.register(name, help, failures.clone());
        let certificates = Self { files, now, read, has_failed, expires, reloads, failures };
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
        // Retry after a failure: its cause, such as permissions or a future validity period, can end without a new
        // stamp.
        if is_unchanged && !self.has_failed.load(Ordering::Relaxed) {
            return;
        }
        let loaded = self.files.load();
        // Files that change while they are read are reread at the next check.
        if self.files.stamps() != stamps {
            return;
        }
        *self.read.write() = stamps;
        self.has_failed.store(loaded.is_err(), Ordering::Relaxed);
        let file = self.files.certificate.display();
        match loaded {
            Ok(served) => {
                *self.now.write() = Arc::new(served);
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_failed_reload_is_counted_once_and_repeated_until_it_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("db.crt"), dir.path().join("db.key"));
        let pair = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
        let pem = pair.cert.pem();
        std::fs::write(&certificate, &pem).unwrap();
        std::fs::write(&key, pair.signing_key.serialize_pem()).unwrap();
        let files = Files { certificate, key, authority: None, revoked: None };
        let certificates =
            Certificates::load(files.clone(), &Config::default(), &mut Registry::default())
                .unwrap();
        // Both contents have the same stamp, as a file has before and after `chown`.
        for (contents, reloads) in [(" ".repeat(pem.len()), 0), (pem, 1)] {
            std::fs::write(&files.certificate, contents).unwrap();
            let file = std::fs::File::open(&files.certificate).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            certificates.look();
            certificates.look();
            assert_eq!((certificates.failures.get(), certificates.reloads.get()), (1, reloads));
        }
    }
}
