//! The primary's lease: until when writes can be routed to the primary, and from when to its successor.
//!
//! The primary periodically requests a renewal from all members. The lease lasts for a fixed time from the last request
//! that a majority granted, and the primary reports the expiry time to each router. A node that grants a renewal or
//! reports an expiry time records it as a *promise*. The next primary closes the earlier epochs on a majority of nodes,
//! collects their promises, and waits until the promises made to unresponsive nodes have expired.
//!
//! Every instant is in milliseconds on the clock of one node. Clocks are never compared: they only have to run at about
//! the same rate.

use std::collections::BTreeMap;

use crate::ids::{Epoch, NodeId};
use crate::state::{ClusterState, Level};

/// Clock rates may differ by one part in this many.
const DRIFT: u64 = 50;

/// The maximum extension of a lease. A restarted agent must assume that it has granted this extension.
pub const EXTENSION_MAX_MS: u64 = 1_200;

/// The lease extension for distant nodes. A router learns of a grant with the next renewal, and relies on the grant
/// until the following renewal arrives, which takes three round trips in all.
pub fn extension_ms(state: &ClusterState, network_delay_ms: u64) -> u64 {
    // After a restart, an older agent would not honor the extension.
    if state.level < Level::CONTAINMENT { 0 } else { (3 * network_delay_ms).min(EXTENSION_MAX_MS) }
}

/// Whether writes stop when the lease ends. In a two-node cluster they do not, because neither node can replace the
/// primary without the other's vote.
pub fn needs_majority(state: &ClusterState, writes_without_majority: bool) -> bool {
    state.active_nodes().count() > 2 && !writes_without_majority
}

/// The promises that a node has made.
#[derive(Clone, Debug, Default)]
pub struct Promises {
    /// No further promises are made for earlier epochs.
    epoch: Epoch,
    /// For each node, until when this node has permitted it to forward writes.
    until_ms: BTreeMap<NodeId, u64>,
}

impl Promises {
    /// Permits a node to forward writes of this epoch until the given time. Returns false if the epoch is closed.
    #[must_use]
    pub fn make(&mut self, epoch: Epoch, node: NodeId, until_ms: u64) -> bool {
        if epoch < self.epoch {
            return false;
        }
        self.epoch = epoch;
        let known = self.until_ms.entry(node).or_default();
        *known = until_ms.max(*known);
        true
    }

    /// Closes the epochs before this one.
    pub fn close_before(&mut self, epoch: Epoch) {
        self.epoch = self.epoch.max(epoch);
    }

    /// The remaining duration of each promise.
    pub fn left_ms(&self, now_ms: u64) -> BTreeMap<NodeId, u64> {
        let open = self.until_ms.iter().filter(|(_, until_ms)| **until_ms > now_ms);
        open.map(|(node, until_ms)| (*node, until_ms - now_ms)).collect()
    }
}

/// A member's consent to a renewal.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    /// When the primary sent the request.
    pub asked_ms: u64,
    /// The member's own clock when it responded.
    pub its_clock_ms: u64,
    /// When the primary received the response.
    pub answered_ms: u64,
}

/// The lease as the primary knows it.
#[derive(Clone, Debug)]
pub struct Lease {
    primary: NodeId,
    voters: Vec<NodeId>,
    length_ms: u64,
    /// Each member's last grant, with its extension.
    grants: BTreeMap<NodeId, (Grant, u64)>,
}

impl Lease {
    /// A lease that no member has granted yet.
    pub fn new(primary: NodeId, voters: Vec<NodeId>, length_ms: u64) -> Self {
        Self { primary, voters, length_ms: length_ms - length_ms / DRIFT, grants: BTreeMap::new() }
    }

    /// Records a grant by another member.
    pub fn granted(&mut self, by: NodeId, grant: Grant) {
        self.granted_with_extension(by, grant, 0);
    }

    /// Another member has granted the lease for `extension_ms` longer than its configured duration.
    pub fn granted_with_extension(&mut self, by: NodeId, grant: Grant, extension_ms: u64) {
        self.grants.insert(by, (grant, extension_ms - extension_ms / DRIFT));
    }

    /// When the lease expires; 0 if no majority has ever granted it.
    pub fn until_ms(&self, now_ms: u64) -> u64 {
        let longest_ms =
            self.grants.values().map(|(_, extension_ms)| *extension_ms).max().unwrap_or(0);
        let asked = |node: &NodeId| {
            if *node == self.primary {
                return Some(now_ms + longest_ms);
            }
            self.grants.get(node).map(|(grant, extension_ms)| grant.asked_ms + extension_ms)
        };
        let mut asked: Vec<_> = self.voters.iter().filter_map(asked).collect();
        asked.sort_unstable_by(|one, other| other.cmp(one));
        asked.get(self.voters.len() / 2).map_or(0, |asked_ms| asked_ms + self.length_ms)
    }

    /// A lower bound of the expiry time on a member's clock. A duration would be unsafe: the message may be read late.
    pub fn until_at_ms(&self, member: NodeId, now_ms: u64) -> u64 {
        self.grants.get(&member).map_or(0, |(grant, _)| {
            let left_ms = self.until_ms(now_ms).saturating_sub(grant.answered_ms);
            grant.its_clock_ms + left_ms - left_ms / DRIFT
        })
    }
}

/// The outstanding promises reported to the next primary by the nodes that have closed the earlier epochs, including
/// the next primary itself.
#[derive(Clone, Debug, Default)]
pub struct TakeoverReports(BTreeMap<NodeId, BTreeMap<NodeId, u64>>);

impl TakeoverReports {
    /// Records that a node no longer forwards writes of earlier epochs, and has these outstanding promises.
    pub fn closed(&mut self, by: NodeId, left_ms: &BTreeMap<NodeId, u64>, now_ms: u64) {
        let until =
            left_ms.iter().map(|(node, left_ms)| (*node, now_ms + left_ms + left_ms / DRIFT));
        self.0.insert(by, until.collect());
    }

    /// The time from which no router forwards writes of earlier epochs; unknown until a majority has closed them.
    pub fn free_at_ms(&self, voters: &[NodeId]) -> Option<u64> {
        let closed = voters.iter().filter(|node| self.0.contains_key(node)).count();
        let to_silent = self.0.values().flatten().filter(|(node, _)| !self.0.contains_key(node));
        (closed > voters.len() / 2)
            .then(|| to_silent.map(|(_, until_ms)| *until_ms).max().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const LENGTH_MS: u64 = 800;

    fn node(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// The clocks of the nodes are far apart.
    fn clock(number: u16, ms: u64) -> u64 {
        ms + u64::from(number - 1) * 1_000_000
    }

    /// Node 1 of five renews three times, reaching the nodes of a bit set each time; then `closing` close its epoch.
    /// Returns until when a router that has not closed it forwards writes, and when the next primary starts.
    fn history(reached: [u16; 3], closing: u16, way_ms: u64) -> (u64, Option<u64>) {
        let of = |set: u16| (1..=5).filter(move |number| set >> (number - 1) & 1 == 1);
        let voters = [1, 2, 3, 4, 5].map(node);
        let (mut promises, mut passes) = (vec![Promises::default(); 6], [0; 6]);
        let (mut lease, mut now_ms) = (Lease::new(node(1), voters.to_vec(), LENGTH_MS), 1);
        for set in reached {
            for number in of(set << 1) {
                let told = lease.until_at_ms(node(number), now_ms);
                assert!(promises[1].make(Epoch(1), node(number), lease.until_ms(now_ms)));
                let its_clock_ms = clock(number, now_ms + way_ms);
                assert!(promises[usize::from(number)].make(
                    Epoch(1),
                    node(1),
                    its_clock_ms + LENGTH_MS
                ));
                passes[usize::from(number)] = told.saturating_sub(clock(number, 0));
                let answered_ms = now_ms + 2 * way_ms;
                lease.granted(node(number), Grant { asked_ms: now_ms, its_clock_ms, answered_ms });
                now_ms = answered_ms;
            }
            passes[1] = lease.until_ms(now_ms);
            now_ms += 100;
        }
        let mut closings = TakeoverReports::default();
        for number in of(closing) {
            let own = &mut promises[usize::from(number)];
            own.close_before(Epoch(2));
            assert!(!own.make(Epoch(1), node(1), u64::MAX));
            closings.closed(node(number), &own.left_ms(clock(number, now_ms)), now_ms);
            passes[usize::from(number)] = 0;
        }
        let left = |ms: u64| ms.saturating_sub(now_ms);
        (left(passes.into_iter().max().unwrap()), closings.free_at_ms(&voters).map(left))
    }

    #[test]
    fn an_extension_counts_only_for_the_members_that_granted_it() {
        let nodes: Vec<_> = (1..=5).filter_map(NodeId::new).collect();
        let grant = Grant { asked_ms: 0, its_clock_ms: 0, answered_ms: 300 };
        let mut lease = Lease::new(nodes[0], nodes.clone(), 800);
        lease.granted_with_extension(nodes[1], grant, 900);
        lease.granted(nodes[2], grant);
        assert_eq!(lease.until_ms(300), 784);
        lease.granted_with_extension(nodes[2], grant, 900);
        assert_eq!(lease.until_ms(300), 1_666);

        let current = ClusterState { level: Level::CONTAINMENT, ..ClusterState::default() };
        assert_eq!(
            [0, 300, 900].map(|delay_ms| extension_ms(&current, delay_ms)),
            [0, 900, EXTENSION_MAX_MS]
        );
        assert_eq!(extension_ms(&ClusterState::default(), 300), 0);
    }

    #[test]
    fn a_new_primary_starts_only_after_all_permits_for_the_old_primary_end() {
        let mut had_to_wait = 0;
        for sets in 0..1 << 12 {
            for (closing, way_ms) in (0..32).flat_map(|closing| [(closing, 1), (closing, 60)]) {
                let (passes, begins) =
                    history([sets & 15, sets >> 4 & 15, sets >> 8], closing, way_ms);
                assert_eq!(begins.is_some(), closing.count_ones() >= 3);
                assert!(
                    begins.is_none_or(|begins| (passes..=LENGTH_MS).contains(&begins)),
                    "{sets:b} {closing:b}"
                );
                had_to_wait += u32::from(begins.is_some() && passes > 0);
            }
        }
        assert!(had_to_wait > 10_000, "{had_to_wait}");
    }

    #[test]
    fn failover_does_not_wait_for_responsive_members_or_members_without_a_permit() {
        assert_eq!(history([15; 3], 0b11111, 1), (0, Some(0)));
        assert_eq!(history([7; 3], 0b01111, 1), (0, Some(0)));
    }
}
