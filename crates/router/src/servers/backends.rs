//! The registry of this router's server sessions, which is reported to the agents of those servers.

use std::collections::BTreeSet;
use std::time::Instant;

use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

/// A session on a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The session had started by this time. A later session with the same process ID is a different one.
    pub opened: Instant,
    /// The node whose server runs the backend.
    pub node: NodeId,
    /// The backend's process ID.
    pub pid: u32,
}

/// The backends of all workers.
#[derive(Clone, Default)]
pub struct Backends(watch::Sender<BTreeSet<Backend>>);

/// Keeps a backend in the registry until dropped.
pub(super) struct BackendRegistration(Backends, Backend);

impl Backends {
    pub(super) fn list(&self, node: NodeId, pid: u32) -> BackendRegistration {
        let backend = Backend { opened: Instant::now(), node, pid };
        self.0.send_if_modified(|all| all.insert(backend));
        BackendRegistration(self.clone(), backend)
    }

    /// Subscribes to changes of the set.
    pub fn watch(&self) -> watch::Receiver<BTreeSet<Backend>> {
        self.0.subscribe()
    }
}

impl Drop for BackendRegistration {
    fn drop(&mut self) {
        let Self(Backends(all), backend) = self;
        all.send_if_modified(|all| all.remove(backend));
    }
}
