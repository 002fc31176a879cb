//! Clusters that the tests of one module share, because creating three servers takes seconds.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Mutex as Turn, MutexGuard};

use crate::{Binary, Cluster, turns};

/// A shared cluster that has been idle this long is stopped when another cluster starts: three idle nodes of a debug
/// build use a fifth of a core, and towards the end of a run the tests of most modules are over.
const IDLE: Duration = Duration::from_secs(20);

/// All shared clusters that this process has created.
static MADE: Mutex<Vec<&'static Shared>> = Mutex::new(Vec::new());

/// A cluster that several tests use. It is created on first use, stopped if it is idle when another cluster starts, and
/// re-created if it is needed again. Otherwise the [`Reaper`](crate::reaper::Reaper) stops it when the test process
/// exits.
pub struct Shared {
    cell: Turn<Option<Arc<Lent>>>,
    /// Held by the test that uses the cluster [exclusively](Shared::exclusive).
    user: Turn<()>,
}

/// A cluster, and when it was last released.
struct Lent {
    cluster: Cluster,
    returned: Mutex<Instant>,
    /// A test has failed on the cluster: the next test must get a new cluster, or it would fail as a consequence.
    is_spoilt: AtomicBool,
}

impl Shared {
    /// The cell for a `static` of a test module.
    #[allow(clippy::new_without_default, reason = "const, for a static")]
    pub const fn new() -> Self {
        Self { cell: Turn::const_new(None), user: Turn::const_new(()) }
    }

    /// The cluster of three nodes.
    ///
    /// # Panics
    /// When it does not become ready.
    pub async fn cluster(&'static self, binary: Binary) -> Borrowed {
        self.configured(binary, |_| {}).await
    }

    /// [`Shared::cluster`], with a configuration that is changed before it is started.
    ///
    /// # Panics
    /// When it does not become ready.
    pub async fn configured(
        &'static self,
        binary: Binary,
        configure: impl FnOnce(&Cluster),
    ) -> Borrowed {
        self.sized(binary, 3, configure).await
    }

    /// [`Shared::configured`], for tests that use the cluster one after another, in any order.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    pub async fn exclusive(
        &'static self,
        binary: Binary,
        configure: impl FnOnce(&Cluster),
    ) -> Exclusive {
        self.exclusive_sized(binary, 3, configure).await
    }

    /// [`Shared::exclusive`], with another number of nodes.
    ///
    /// # Panics
    /// If the cluster does not become ready.
    pub async fn exclusive_sized(
        &'static self,
        binary: Binary,
        nodes: u16,
        configure: impl FnOnce(&Cluster),
    ) -> Exclusive {
        let user = self.user.lock().await;
        Exclusive { cluster: self.sized(binary, nodes, configure).await, _user: user }
    }

    /// [`Shared::configured`], with another number of nodes.
    ///
    /// # Panics
    /// When it does not become ready.
    pub async fn sized(
        &'static self,
        binary: Binary,
        nodes: u16,
        configure: impl FnOnce(&Cluster),
    ) -> Borrowed {
        // Take the turn before locking the cell. Otherwise the creator of the cluster could wait for a test that is
        // waiting for the cluster.
        turns::take();
        let mut turn = self.cell.lock().await;
        if let Some(lent) = turn.as_ref().filter(|lent| !lent.is_spoilt.load(Ordering::Relaxed)) {
            return Borrowed(Arc::clone(lent));
        }
        let cluster = binary.lay_out(nodes);
        configure(&cluster);
        cluster.start().await;
        let returned = Mutex::new(Instant::now());
        let lent = Arc::new(Lent { cluster, returned, is_spoilt: AtomicBool::new(false) });
        *turn = Some(Arc::clone(&lent));
        let mut made = MADE.lock();
        if !made.iter().any(|known| std::ptr::eq(*known, self)) {
            made.push(self);
        }
        Borrowed(lent)
    }

    /// Stops the cluster if it has been idle for a while.
    fn end_if_idle(&self) {
        // A cluster that is being created or requested is in use.
        let Ok(mut turn) = self.cell.try_lock() else { return };
        let idle = |lent: &mut Arc<Lent>| {
            // A count of one is the cell's own reference, so no test has borrowed the cluster.
            Arc::strong_count(lent) == 1 && lent.returned.lock().elapsed() >= IDLE
        };
        drop(turn.take_if(idle));
    }
}

/// Stops the shared clusters that have been idle for a while.
pub(crate) fn end_idle() {
    let made = MADE.lock().clone();
    made.into_iter().for_each(Shared::end_if_idle);
}

/// A shared cluster that only one test is using. The test may inject faults, but must leave all nodes running and
/// equal.
pub struct Exclusive {
    // Dropped first, so that the next test does not receive the cluster of a failed test.
    cluster: Borrowed,
    _user: MutexGuard<'static, ()>,
}

impl Deref for Exclusive {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

/// A shared cluster that one test has borrowed. If that test fails, the data is kept.
pub struct Borrowed(Arc<Lent>);

impl Deref for Borrowed {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0.cluster
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        *self.0.returned.lock() = Instant::now();
        if std::thread::panicking() {
            self.0.is_spoilt.store(true, Ordering::Relaxed);
            self.keep();
            eprintln!("the data of the shared cluster is kept in {}", self.data().display());
        }
    }
}
