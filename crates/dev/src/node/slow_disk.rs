//! A slow disk for an agent: a library, loaded into it, lets each of its flushes take longer.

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
    /// Lets every flush of the agent to its disk take so much longer, from its next start on. Its server's disk stays
    /// as it is if the server runs already.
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

    /// Lets no flush to its [slow disk](Node::slow_disk) end, or all again.
    ///
    /// # Panics
    /// When the node has no slow disk.
    pub fn hang_disk(&self, hangs: bool) {
        let disk = self.disk.lock();
        let disk = disk.as_ref().expect("slow_disk was called first");
        disk.latency.set_sync(if hangs { Duration::MAX } else { disk.flush });
    }

    /// What makes its agent's clock or disk another than this machine's. One of the two at a time.
    pub(super) fn own_environment(&self) -> Vec<(&'static str, String)> {
        let clock = self.clock.lock();
        let disk = self.disk.lock();
        let of_clock = clock.iter().flat_map(|clock| clock.environment());
        of_clock.chain(disk.iter().flat_map(|disk| disk.latency.environment())).collect()
    }
}
