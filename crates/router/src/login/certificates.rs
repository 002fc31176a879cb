//! The certificate that is presented to clients. It is reloaded when its files change.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::tls::clients::{Files, LoadedCertificate, Stamp};

/// What clients are shown now, and where it comes from.
pub(crate) struct Certificates {
    files: Files,
    now: RwLock<Arc<LoadedCertificate>>,
    /// The files, as they were when they were read last.
    read: RwLock<Vec<Stamp>>,
    expires: Gauge,
    reloads: Counter,
    failures: Counter,
}

impl Certificates {
    /// Loads the files.
    ///
    /// # Errors
    /// One of them cannot be used; names it.
    pub(crate) fn load(files: Files, registry: &mut Registry) -> Result<Self> {
        let read = RwLock::new(files.stamps());
        let now = RwLock::new(Arc::new(files.load_at_startup()?));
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
        let certificates = Self { files, now, read, expires, reloads, failures };
        certificates.tell_expiry();
        Ok(certificates)
    }

    /// What clients are shown now.
    pub(crate) fn now(&self) -> Arc<LoadedCertificate> {
        Arc::clone(&self.now.read())
    }

    fn tell_expiry(&self) {
        let since = self.now().expires_at.duration_since(std::time::UNIX_EPOCH);
        self.expires.set(since.map_or(0, |since| since.as_secs() as i64));
    }

    /// Looks at the files every so often, until `stop`.
    pub(crate) async fn follow(&self, interval: Duration, stop: &Shutdown) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => self.look(),
            }
        }
    }

    /// Takes what the files hold, if they have changed and can be used; else everything stays as it was.
    fn look(&self) {
        let stamps = self.files.stamps();
        if *self.read.read() == stamps {
            return;
        }
        // Those that change while they are read are read again at the next look.
        *self.read.write() = stamps;
        let file = self.files.certificate.display();
        match self.files.load() {
            Ok(served) => {
                *self.now.write() = Arc::new(served);
                self.reloads.inc();
                self.tell_expiry();
                tracing::info!("router: reloaded the certificate from {file} for new connections");
            }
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
