//! The threads for work that grows with the data: replication, backups and copies of a node.
//!
//! Heartbeats, leases, Raft and HTTP run on the agent's main runtime. Copying a large value or sorting the conflict
//! history therefore cannot delay them, and load is not mistaken for a failure.

use anyhow::{Context as _, Result};
use tokio::runtime::{Builder, Handle, Runtime};

/// The runtime, which stops when this is dropped.
pub struct DataRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl DataRuntime {
    /// Starts one thread per processor, and at least two.
    ///
    /// # Errors
    /// The system cannot start them.
    pub fn start() -> Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).max(2);
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("data")
            .enable_all()
            .build()
            .context("could not start the threads for replication")?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Runs `start` so that the tasks, sockets and peer services that it creates belong to this runtime.
    pub fn within<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.handle.enter();
        start()
    }
}

impl Drop for DataRuntime {
    fn drop(&mut self) {
        // A plain drop blocks, which is not allowed on the main runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
