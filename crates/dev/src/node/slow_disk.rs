//! A slow disk for an agent: a preloaded library delays each of its flushes.

use std::time::Duration;

use super::Node;
use crate::disk::latency::Latency;

/// The disk of one agent.
#[derive(Debug)]
pub(crate) struct SlowDisk {
    latency: Latency,
    flush: Duration,
}

impl Node {
    /// Adds this delay to every disk flush of the agent, from its next start on. A server that is already running is
    /// not affected.
    ///
    /// # Panics
    /// When there is no C compiler.
    pub fn slow_disk(&self, flush: Duration) {
        match Latency::create(&self.folder, self.number) {
            Ok(latency) => {
                latency.set_sync(flush);
                *self.disk.lock() = Some(SlowDisk { latency, flush });
            }
            Err(error) => panic!("node {} gets no slow disk: {error:#}", self.number),
        }
    }

    /// Blocks or unblocks all flushes to its [slow disk](Node::slow_disk).
    ///
    /// # Panics
    /// When the node has no slow disk.
    pub fn hang_disk(&self, hangs: bool) {
        let disk = self.disk.lock();
        let disk = disk.as_ref().expect("slow_disk was called first");
        disk.latency.set_sync(if hangs { Duration::MAX } else { disk.flush });
    }

    /// The environment that gives the agent its own clock or its own disk, but not both.
    pub(super) fn own_environment(&self) -> Vec<(&'static str, String)> {
        let clock = self.clock.lock();
        let disk = self.disk.lock();
        let of_clock = clock.iter().flat_map(|clock| clock.environment());
        of_clock.chain(disk.iter().flat_map(|disk| disk.latency.environment())).collect()
    }
}
