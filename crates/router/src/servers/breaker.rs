//! Circuit breakers: a node whose server is unreachable is skipped for a while, then probed by one attempt. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;

/// The longest backoff, as a multiple of the shortest.
const REST_MAX_FACTOR: u32 = 64;

/// The nodes that were recently unreachable. A node without an entry has a closed breaker, and is used.
#[derive(Debug, Default)]
pub(crate) struct Breakers {
    open: BTreeMap<NodeId, OpenBreaker>,
}

#[derive(Debug)]
struct OpenBreaker {
    failures: u32,
    /// No attempt is made before this time, and one attempt after it.
    until: Instant,
}

/// The state of a circuit breaker, which determines the connection attempts that it allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BreakerState {
    /// All attempts are allowed.
    Closed,
    /// One probe is allowed.
    HalfOpen,
    /// No attempt is allowed, unless there is no other node.
    Open,
}

impl Breakers {
    /// Whether all nodes are used.
    pub(crate) fn are_closed(&self) -> bool {
        self.open.is_empty()
    }

    /// The state of the node's breaker at `now`.
    pub(crate) fn passage(&self, node: NodeId, now: Instant) -> BreakerState {
        match self.open.get(&node) {
            None => BreakerState::Closed,
            Some(open) if open.until <= now => BreakerState::HalfOpen,
            Some(_) => BreakerState::Open,
        }
    }

    /// Records a probe of a half-open node. Other attempts wait for its result.
    pub(crate) fn tried(&mut self, node: NodeId, now: Instant, rest: Duration) {
        if let Some(open) = self.open.get_mut(&node) {
            open.until = now + rest;
        }
    }

    /// Records that the node could not be reached.
    pub(crate) fn failed(&mut self, node: NodeId, now: Instant, rest: Duration) {
        let open = self.open.entry(node).or_insert(OpenBreaker { failures: 0, until: now });
        let factor = 1_u32.checked_shl(open.failures).unwrap_or(REST_MAX_FACTOR);
        open.failures += 1;
        open.until = now + rest * factor.min(REST_MAX_FACTOR);
    }

    /// Records that the node was reached.
    pub(crate) fn reached(&mut self, node: NodeId) {
        self.open.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn breaker_opens_on_failure_backs_off_and_closes_on_success() {
        let (node, rest) = (NodeId::new(1).unwrap(), Duration::from_secs(1));
        let start = Instant::now();
        let mut breakers = Breakers::default();
        assert_eq!(breakers.passage(node, start), BreakerState::Closed);
        breakers.failed(node, start, rest);
        assert_eq!(breakers.passage(node, start), BreakerState::Open);
        assert_eq!(breakers.passage(node, start + rest), BreakerState::HalfOpen);
        breakers.tried(node, start + rest, rest);
        assert_eq!(breakers.passage(node, start + rest), BreakerState::Open);
        // Each failure doubles the backoff, up to a limit.
        breakers.failed(node, start, rest);
        assert_eq!(breakers.passage(node, start + rest), BreakerState::Open);
        assert_eq!(breakers.passage(node, start + rest * 2), BreakerState::HalfOpen);
        for _ in 0..100 {
            breakers.failed(node, start, rest);
        }
        assert_eq!(breakers.passage(node, start + rest * 64), BreakerState::HalfOpen);
        assert!(!breakers.are_closed());
        breakers.reached(node);
        assert!(breakers.are_closed());
        assert_eq!(breakers.passage(node, start), BreakerState::Closed);
    }
}
