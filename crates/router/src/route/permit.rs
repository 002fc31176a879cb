//! The router's share of the primary's lease: the node to which it may forward writes, and until when.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use synapsedb_core::ids::NodeId;
use tokio::sync::watch;

/// The low bits hold the node, so that it is read together with the instant and without a lock.
const NODE_BITS: u32 = 16;
/// The highest of those bits: the permit also covers the shard owners.
const OWNERS: u16 = 1 << 15;
/// Any node, without expiry.
const UNLIMITED: u64 = u64::MAX;

/// The write permit that an agent's workers share. It expires by the clock, even while the agent is stalled.
#[derive(Clone, Debug, Default)]
pub struct Permit {
    packed: Arc<AtomicU64>,
    generation: Arc<AtomicU64>,
    begun: watch::Sender<()>,
}

impl Permit {
    /// A time that is never reached.
    pub const NEVER_MS: u64 = u64::MAX >> NODE_BITS;

    /// The clock for leases. It is monotonic, and keeps running while the host is suspended.
    pub fn now_ms() -> u64 {
        synapsedb_cluster::runtime::tick::lease_clock_ms()
    }

    /// Whether writes may be forwarded to a node now.
    pub fn allows(&self, node: NodeId) -> bool {
        let packed = self.packed.load(Ordering::Acquire);
        packed == UNLIMITED
            || packed as u16 & !OWNERS == node.get() && Self::now_ms() < packed >> NODE_BITS
    }

    /// Whether writes may be forwarded to the shard owners now.
    pub(crate) fn covers_owners(&self) -> bool {
        let packed = self.packed.load(Ordering::Acquire);
        packed as u16 & OWNERS != 0 && Self::now_ms() < packed >> NODE_BITS
    }

    /// Starts a new generation. Called before granting a permit if another node may have been the primary since the
    /// previous permit.
    pub fn begin_generation(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// The current generation. A transaction of an earlier generation may have been discarded, even if its node is the
    /// primary again.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Permits writes to this node until the given time.
    pub fn give(&self, node: NodeId, until_ms: u64) {
        self.store(node.get(), until_ms, self.allows(node));
    }

    /// Like [`Self::give`], and also to the shard owners.
    pub fn give_with_owners(&self, primary: NodeId, until_ms: u64) {
        self.store(primary.get() | OWNERS, until_ms, self.allows(primary) && self.covers_owners());
    }

    fn store(&self, nodes: u16, until_ms: u64, had: bool) {
        self.packed.store(until_ms << NODE_BITS | u64::from(nodes), Ordering::Release);
        if !had {
            self.begun.send_replace(());
        }
    }

    /// Permits writes to whichever node is the primary, for clusters without leases.
    pub fn give_unlimited(&self) {
        self.packed.store(UNLIMITED, Ordering::Release);
    }

    /// Revokes the permit.
    pub fn revoke(&self) {
        self.packed.store(0, Ordering::Release);
    }

    /// Returns a receiver that is notified when waiting writes may be able to continue.
    pub fn watch(&self) -> watch::Receiver<()> {
        self.begun.subscribe()
    }
}
