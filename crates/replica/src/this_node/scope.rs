//! The database that an instance of replication serves, and what the instances of one server share.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use synapsedb_cluster::runtime::tick::lease_clock_ms;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::database::commits::{CommitLedger, Positions};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use tokio::sync::Notify;

use super::extra_sessions::ExtraSessions;

/// A session that several tasks use, once it has been opened.
pub type SharedSession = tokio::sync::Mutex<Option<Arc<Client>>>;

/// The subdirectory of the spool directory with one directory for each additional database.
pub(crate) const DATABASES_DIR: &str = "databases";

/// The subdirectory of a database's spool directory with the transactions that a restore has left to apply.
pub const RESTORED: &str = "restored";

/// The state that all databases of the server share.
#[derive(Default)]
pub struct SharedServer {
    /// The commits of additional databases that have not been released.
    pub ledger: Mutex<CommitLedger>,
    /// Notifies the main database's publisher when the ledger's limit or `awaited` has changed.
    pub changed: Notify,
    /// Requests a survey of the databases, because an unknown one holds back the acknowledgment of commits.
    pub found_database: Notify,
    /// The end of the latest commit in an additional database whose session is expected to wait.
    pub(crate) awaited: AtomicU64,
    /// Whether an additional database has orphans or has lost its slot, so that the node must not serve clients.
    pub is_unfit: AtomicBool,
    /// The budget of sessions for prefetching and parallel apply.
    pub extra_sessions: ExtraSessions,
    /// The session in which all additional databases check the visibility of their commits.
    pub(super) snapshot_session: SharedSession,
    /// The [`RESTORED`] directories of all databases. Each is removed once its transactions are applied.
    restored: Mutex<Vec<PathBuf>>,
}

/// Why a node must not serve, compare or back up its data yet.
#[derive(Debug, thiserror::Error)]
#[error("the restore has not reached the recovery target yet")]
pub struct Recovering;

impl SharedServer {
    /// Fails while a restore has left transactions to apply in any database.
    pub fn check_recovered(&self) -> Result<(), Recovering> {
        let mut restored = self.restored.lock();
        restored.retain(|dir| dir.exists());
        if restored.is_empty() { Ok(()) } else { Err(Recovering) }
    }
}

/// Waits until the roles that a transaction of an origin may name exist here.
pub type RoleBarrier = Box<dyn Fn(NodeId, Lsn) -> BoxFuture<'static, ()> + Send + Sync>;

/// See the [module](self).
#[derive(Default)]
pub struct Scope {
    /// The replicated database.
    pub database: DatabaseId,
    /// The OID of an additional database.
    pub oid: u32,
    /// The state that it shares with the server's other databases.
    pub server: Arc<SharedServer>,
    /// In an additional database, how the agent connects to the main database.
    pub main_config: Option<synapsedb_pg::Config>,
    /// The session that the monitoring tasks of an additional database share.
    pub monitor_session: SharedSession,
    /// Waits for the roles that a transaction may name, because only the main database's stream carries roles.
    pub roles: Option<RoleBarrier>,
    /// Whether probes are paused, so that the streams can become idle before a suspension.
    pub is_quiet: AtomicBool,
    /// Whether the database has distributed tables; absent until the router knows that.
    pub is_sharded: Mutex<Option<bool>>,
    /// How many probes have been written or are being written.
    pub probes: AtomicU64,
    /// The lease clock time by which the previous instance for this database had stopped.
    pub previous_stop_ms: u64,
}

impl Scope {
    /// The scope of the main database.
    pub fn main(spool_dir: &Path) -> Self {
        let scope = Self { previous_stop_ms: lease_clock_ms(), ..Self::default() };
        // Sessions in additional databases may have been waiting since before the agent started.
        scope.server.ledger.lock().scanned =
            spool_dir.join(DATABASES_DIR).exists().then_some(Lsn::ZERO);
        let additional = spool_dir.join(DATABASES_DIR).read_dir().into_iter().flatten().flatten();
        let dirs = additional.map(|entry| entry.path()).chain([spool_dir.to_owned()]);
        *scope.server.restored.lock() = dirs.map(|dir| dir.join(RESTORED)).collect();
        scope
    }

    /// Counts a probe, unless none may be written.
    pub fn begin_probe(&self) -> bool {
        let may_write = !self.is_quiet.load(Ordering::Relaxed);
        self.probes.fetch_add(u64::from(may_write), Ordering::SeqCst);
        may_write
    }

    /// Waits for the roles that a transaction of `origin` may name.
    pub async fn await_roles(&self, origin: NodeId, lsn: Lsn) {
        if let Some(roles) = &self.roles {
            roles(origin, lsn).await;
        }
    }

    /// Releases the commits of an additional database.
    pub fn release(&self, positions: Positions) {
        if self.server.ledger.lock().release(self.oid, positions) {
            self.server.changed.notify_one();
        }
    }

    /// A session is expected to wait for the commit that ends at `end`.
    pub fn expect_waiting(&self, end: Lsn) {
        if !self.database.is_main() {
            self.server.awaited.fetch_max(end.0, Ordering::Relaxed);
            self.server.changed.notify_one();
        }
    }

    /// Whether a session in an additional database waits for the main database's spool to pass `lsn`.
    pub fn is_awaited_beyond(&self, lsn: Lsn) -> bool {
        self.database.is_main() && self.server.awaited.load(Ordering::Relaxed) > lsn.0
    }
}

/// The spool directory of a database.
pub fn spool_dir(main: &Path, database: DatabaseId) -> PathBuf {
    match database {
        DatabaseId::MAIN => main.to_owned(),
        id => main.join(DATABASES_DIR).join(id.to_string()),
    }
}
