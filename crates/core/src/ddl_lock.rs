//! The global DDL lock: which node may run DDL.
//!
//! Raft records each grant with an epoch. The holder renews a [lease](crate::lease) as the primary does, so the lock
//! can be taken from a node that is lost. Its agent passes the result to the server as a [`Gate`].

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId};

/// How long a renewal lasts.
pub const LEASE_MS: u64 = 3000;

/// How long gossip must report that no majority is reachable. The delay is needed because an agent that was suspended
/// briefly considers all peers unreachable.
const MINORITY_AFTER_MS: u64 = 500;
/// How long a step that needs a majority may fail, whatever gossip reports.
const STALLED_AFTER_MS: u64 = 15_000;
/// The server stores this many bits of an epoch.
const EPOCH_BITS: u32 = 18;

/// The latest grant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DdlLock {
    /// The node that keeps the lock until another node requests it.
    pub holder: Option<NodeId>,
    /// Grows by one with every grant.
    pub epoch: Epoch,
}

impl DdlLock {
    /// Whether the lock was never granted.
    pub fn is_unused(&self) -> bool {
        self.holder.is_none()
    }

    /// Grants the lock unless another grant has followed `expected`, and returns whether it did.
    pub fn grant(&mut self, node: NodeId, expected: Epoch) -> bool {
        let is_current = self.epoch == expected;
        if is_current {
            *self = Self { holder: Some(node), epoch: Epoch(expected.0 + 1) };
        }
        is_current
    }
}

/// A node's progress in acquiring the lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Progress {
    /// The node does not want the lock, or waits for the holder's transactions.
    #[default]
    Waiting,
    /// The node waits for the responses of a majority.
    NeedsMajority {
        /// When the wait started.
        since_ms: u64,
    },
    /// The node has the grant, and applies earlier DDL.
    CatchingUp,
    /// The node has caught up and has a lease.
    Held {
        /// The grant.
        epoch: Epoch,
        /// The end of the lease.
        until_ms: u64,
    },
}

/// How a node handles DDL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// DDL waits.
    Closed,
    /// DDL runs, and may commit under the same grant.
    Open {
        /// The grant.
        epoch: Epoch,
        /// When the server closes the gate automatically.
        until_ms: u64,
    },
    /// DDL waits for the local apply workers, so it must not block them.
    CatchingUp,
    /// DDL runs without the lock, or is refused.
    Unavailable,
}

impl Gate {
    /// The low 20 bits of the value that `synapsedb.read_ddl_gate()` reads.
    pub fn code(self) -> i64 {
        match self {
            Self::Closed => 0,
            Self::Open { epoch, .. } => ((epoch.0 % (1 << EPOCH_BITS)) << 2 | 1).cast_signed(),
            Self::CatchingUp => 2,
            Self::Unavailable => 3,
        }
    }
}

/// The inputs that determine a node's gate.
#[derive(Clone, Copy, Debug)]
pub struct GateFacts {
    /// The node.
    pub node: NodeId,
    /// The latest grant known to the node.
    pub lock: DdlLock,
    /// The latest grant that the node has released.
    pub released: Epoch,
    /// The node's progress in acquiring the lock.
    pub progress: Progress,
    /// Whether all agents support the lock.
    pub is_supported: bool,
    /// Since when no majority has been reachable.
    pub minority_since_ms: Option<u64>,
}

impl GateFacts {
    /// Determines the gate. A lease that has merely expired closes the gate: a false suspicion must only add latency.
    pub fn gate(&self, now_ms: u64) -> Gate {
        let has_lasted = |since_ms: u64, limit_ms: u64| now_ms >= since_ms + limit_ms;
        let is_minority =
            self.minority_since_ms.is_some_and(|since_ms| has_lasted(since_ms, MINORITY_AFTER_MS));
        match self.progress {
            Progress::Held { epoch, until_ms }
                if self.lock == (DdlLock { holder: Some(self.node), epoch })
                    && epoch > self.released
                    && until_ms > now_ms =>
            {
                Gate::Open { epoch, until_ms }
            }
            _ if is_minority || !self.is_supported => Gate::Unavailable,
            Progress::NeedsMajority { since_ms } if has_lasted(since_ms, STALLED_AFTER_MS) => {
                Gate::Unavailable
            }
            Progress::CatchingUp => Gate::CatchingUp,
            Progress::Waiting | Progress::NeedsMajority { .. } | Progress::Held { .. } => {
                Gate::Closed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn holding() -> GateFacts {
        GateFacts {
            node: node(1),
            lock: DdlLock { holder: Some(node(1)), epoch: Epoch(4) },
            released: Epoch(2),
            progress: Progress::Held { epoch: Epoch(4), until_ms: 1000 },
            is_supported: true,
            minority_since_ms: None,
        }
    }

    #[test]
    fn one_of_two_requests_is_granted() {
        let mut lock = DdlLock::default();
        assert!(lock.grant(node(1), Epoch(0)));
        assert!(!lock.grant(node(2), Epoch(0)));
        assert_eq!(lock, DdlLock { holder: Some(node(1)), epoch: Epoch(1) });
    }

    #[test]
    fn gate_is_open_only_under_the_current_grant_and_lease() {
        assert_eq!(holding().gate(999), Gate::Open { epoch: Epoch(4), until_ms: 1000 });
        assert_eq!(holding().gate(1000), Gate::Closed);
        assert_eq!(GateFacts { released: Epoch(4), ..holding() }.gate(0), Gate::Closed);
        for holder in [1, 2] {
            let lock = DdlLock { holder: Some(node(holder)), epoch: Epoch(5) };
            assert_eq!(GateFacts { lock, ..holding() }.gate(0), Gate::Closed);
        }
    }

    #[test]
    fn lock_is_unavailable_only_after_a_lasting_loss_of_the_majority() {
        let alone = GateFacts { minority_since_ms: Some(2000), ..holding() };
        assert_eq!(alone.gate(2000), Gate::Closed);
        assert_eq!(alone.gate(2000 + MINORITY_AFTER_MS), Gate::Unavailable);
        let stalled = GateFacts { progress: Progress::NeedsMajority { since_ms: 0 }, ..holding() };
        assert_eq!(stalled.gate(STALLED_AFTER_MS - 1), Gate::Closed);
        assert_eq!(stalled.gate(STALLED_AFTER_MS), Gate::Unavailable);
        let waiting = GateFacts { progress: Progress::Waiting, ..holding() };
        assert_eq!(waiting.gate(u64::from(u32::MAX)), Gate::Closed);
    }
}
