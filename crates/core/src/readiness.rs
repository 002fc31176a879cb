//! Decides whether replication lag takes a node out of a load balancer.
//!
//! A stale probe row does not show which side is at fault: the receiver may lag, or the origin may have failed. A node
//! is therefore unready only while a majority of the members is up to date without it. Neither one failed peer nor
//! cluster-wide lag can satisfy that condition on every node.

/// A node's view of one other active member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The age of the peer's newest probe row on this node; `None` if no probe row has arrived.
    pub probe_age_ms: Option<u64>,
    /// The replication lag that the peer reports for itself; `None` if its agent or its server is down.
    pub reported_lag_ms: Option<u64>,
}

impl Peer {
    /// Whether the peer's transactions arrive on this node within `lag_max_ms`.
    pub fn is_fresh(&self, lag_max_ms: u64) -> bool {
        self.probe_age_ms.is_some_and(|age_ms| age_ms <= lag_max_ms)
    }
}

/// Whether a node lags so far that clients should use other nodes.
///
/// Reports from peers are not reliable while the node `is_starting`, so the node then waits for fresh probe rows from
/// a majority instead.
pub fn lags_behind_majority(peers: &[Peer], lag_max_ms: u64, is_starting: bool) -> bool {
    let members = peers.len() + 1;
    let is_majority = |count: usize| count > members / 2;
    let fresh = peers.iter().filter(|peer| peer.is_fresh(lag_max_ms)).count();
    if is_starting && !is_majority(fresh + 1) {
        return true;
    }
    let lags =
        peers.iter().any(|peer| peer.reported_lag_ms.is_some() && !peer.is_fresh(lag_max_ms));
    // The margin keeps nodes that cross the limit together from each deferring to the others.
    let is_current = |peer: &&Peer| peer.reported_lag_ms.is_some_and(|lag| lag <= lag_max_ms / 2);
    lags && is_majority(peers.iter().filter(is_current).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAG_MAX_MS: u64 = 4000;
    const CURRENT: Peer = Peer { probe_age_ms: Some(500), reported_lag_ms: Some(500) };
    const DOWN: Peer = Peer { probe_age_ms: Some(60_000), reported_lag_ms: None };
    const AHEAD: Peer = Peer { probe_age_ms: Some(60_000), reported_lag_ms: Some(500) };
    const LAGGING: Peer = Peer { probe_age_ms: Some(500), reported_lag_ms: Some(60_000) };

    #[test]
    fn a_node_that_lags_alone_is_unready() {
        assert!(lags_behind_majority(&[AHEAD, CURRENT], LAG_MAX_MS, false));
        assert!(lags_behind_majority(&[AHEAD, CURRENT, CURRENT, DOWN], LAG_MAX_MS, false));
    }

    #[test]
    fn one_failed_peer_leaves_the_others_ready() {
        let never_seen = Peer { probe_age_ms: None, reported_lag_ms: None };
        for is_starting in [false, true] {
            assert!(!lags_behind_majority(&[CURRENT, DOWN], LAG_MAX_MS, is_starting));
            assert!(!lags_behind_majority(&[CURRENT, never_seen], LAG_MAX_MS, is_starting));
            // The first peer runs but publishes nothing, so the second peer lags too.
            assert!(!lags_behind_majority(&[AHEAD, LAGGING], LAG_MAX_MS, is_starting));
        }
    }

    #[test]
    fn a_lagging_node_stays_ready_when_the_majority_needs_it() {
        assert!(!lags_behind_majority(&[AHEAD, DOWN], LAG_MAX_MS, false));
        assert!(!lags_behind_majority(&[AHEAD], LAG_MAX_MS, false));
        let almost = Peer { reported_lag_ms: Some(LAG_MAX_MS - 100), ..CURRENT };
        assert!(!lags_behind_majority(&[AHEAD, almost], LAG_MAX_MS, false));
    }

    #[test]
    fn a_starting_node_waits_for_a_majority() {
        assert!(lags_behind_majority(&[DOWN, DOWN], LAG_MAX_MS, true));
        assert!(!lags_behind_majority(&[], LAG_MAX_MS, true));
    }
}
