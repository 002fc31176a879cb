//! Decides on automatic switchovers: away from a primary with a slow disk, and back to a preferred node.
//!
//! Unlike a [failover](crate::failover), neither is necessary for availability. Both therefore require a successor
//! without any known problem, and share a [`Cooldown`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::failover::{self, Facts};
use crate::ids::{Epoch, NodeId};
use crate::state::Level;
use crate::time::Timestamp;

/// How long a primary must remain slow. When all disks change speed, their medians follow at slightly different times.
const CONFIRMATION_MS: u64 = 3_000;
/// How often the cooldown can double.
const DOUBLINGS_MAX: u32 = 6;
/// After this time without an automatic switchover, the next cooldown has its initial length.
const RESET_MS: u64 = 24 * 3_600_000;

/// When to switch over.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The rules that rank the successors.
    pub failover: failover::Config,
    /// The length of the first cooldown.
    pub cooldown_ms: u64,
    /// How long a node with a higher priority must be healthy before it takes over. `None` disables failback.
    pub failback_delay_ms: Option<u64>,
}

/// The record of automatic switchovers in the cluster state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cooldown {
    /// The time of the last automatic switchover, on its proposer's clock.
    started_at: Timestamp,
    doublings: u32,
}

/// Why the primary should change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The primary's disk is slow.
    SlowDisk,
    /// The successor has a higher priority.
    Failback,
}

/// A switchover that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The primary.
    pub from: NodeId,
    /// The primary's successor.
    pub to: NodeId,
    /// The reason.
    pub reason: Reason,
}

/// Tracks for how long the conditions of a switchover have held under the current primary.
#[derive(Debug, Default)]
pub struct Planner {
    epoch: Epoch,
    slow_since_ms: Option<u64>,
    healthy_since_ms: BTreeMap<NodeId, u64>,
}

impl Cooldown {
    /// The remaining time, if the first cooldown lasts `first_ms`.
    pub fn remaining_ms(self, now: Timestamp, first_ms: u64) -> u64 {
        first_ms.saturating_mul(1 << self.doublings).saturating_sub(self.elapsed_ms(now))
    }

    /// The cooldown after a switchover at `now`.
    pub(crate) fn following(previous: Option<Self>, now: Timestamp) -> Self {
        let recent = previous.filter(|previous| previous.elapsed_ms(now) < RESET_MS);
        let doublings = recent.map_or(0, |recent| DOUBLINGS_MAX.min(recent.doublings + 1));
        Self { started_at: now, doublings }
    }

    /// The time since the cooldown started, as an absolute difference, so that a clock that was far ahead does not
    /// block switchovers indefinitely.
    fn elapsed_ms(self, now: Timestamp) -> u64 {
        now.us_since(self.started_at).unsigned_abs() / 1_000
    }
}

impl Planner {
    /// Takes the current facts and the wall-clock time, and returns the switchover that is due.
    pub fn step(&mut self, facts: &Facts<'_>, now: Timestamp, config: &Config) -> Option<Plan> {
        let Facts { state, nodes, now_ms, .. } = *facts;
        let from = state.primary?;
        self.observe(facts, from, &config.failover);
        let primary = nodes.get(&from).filter(|primary| failover::can_serve(primary))?;
        let is_cooling = |cooldown: Cooldown| cooldown.remaining_ms(now, config.cooldown_ms) > 0;
        if state.paused
            || state.level < Level::CONTAINMENT
            || state.switchover_cooldown.is_some_and(is_cooling)
        {
            return None;
        }
        let is_slow =
            self.slow_since_ms.is_some_and(|since_ms| now_ms - since_ms >= CONFIRMATION_MS);
        let is_successor = |node: &NodeId| {
            if is_slow {
                return primary.disk.zip(nodes[node].disk).is_some_and(|(slow, fast)| {
                    slow.is_slower_than(fast, config.failover.slow_disk_ms)
                        && fast.is_responsive(slow.median_ms)
                });
            }
            let healthy_ms = now_ms - self.healthy_since_ms[node];
            state.priority(*node) > state.priority(from)
                && config.failback_delay_ms.is_some_and(|delay_ms| healthy_ms >= delay_ms)
        };
        let successors = self.healthy_since_ms.keys().copied().filter(is_successor);
        let to = successors.min_by_key(|node| failover::rank(facts, &config.failover, *node))?;
        Some(Plan { from, to, reason: if is_slow { Reason::SlowDisk } else { Reason::Failback } })
    }

    fn observe(&mut self, facts: &Facts<'_>, primary: NodeId, config: &failover::Config) {
        if self.epoch != facts.state.epoch {
            *self = Self { epoch: facts.state.epoch, ..Self::default() };
        }
        let since_ms = self.slow_since_ms.unwrap_or(facts.now_ms);
        self.slow_since_ms = failover::has_slow_disk(facts, config, primary).then_some(since_ms);
        self.healthy_since_ms = facts
            .state
            .active_nodes()
            .filter(|node| failover::is_healthy(facts, config, *node))
            .map(|node| (node, self.healthy_since_ms.get(&node).copied().unwrap_or(facts.now_ms)))
            .collect();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::failover::NodeFacts;
    use crate::failover::tests::{all_well, cluster, node, set_disks, set_priority};
    use crate::state::{ClusterState, Command, Maintenance};

    struct World {
        state: ClusterState,
        nodes: BTreeMap<NodeId, NodeFacts>,
        config: Config,
        planner: Planner,
        seconds: u32,
    }

    impl World {
        fn new() -> Self {
            let state = ClusterState { level: Level::OWN, ..cluster(Some(1)) };
            let failover = failover::Config::default();
            let config = Config { failover, cooldown_ms: 600_000, failback_delay_ms: None };
            Self { state, nodes: all_well(), config, planner: Planner::default(), seconds: 0 }
        }

        /// Runs until the first switchover, and returns the seconds until then and the new primary.
        fn run(&mut self, sync_ms: [u64; 3], seconds: u32) -> Option<(u32, u16)> {
            set_disks(&mut self.nodes, sync_ms);
            (1..=seconds).find_map(|elapsed| {
                self.seconds += 1;
                let now_ms = u64::from(self.seconds) * 1_000;
                let at = Timestamp(i64::from(self.seconds) * 1_000_000);
                let facts =
                    Facts { state: &self.state, nodes: &self.nodes, changed_ms: None, now_ms };
                let node = self.planner.step(&facts, at, &self.config)?.to;
                self.state.apply(&Command::SwitchPrimary { node, expected: self.state.epoch, at });
                Some((elapsed, node.get()))
            })
        }
    }

    #[test]
    fn the_cooldown_doubles_if_slowness_follows_the_primary() {
        let mut world = World::new();
        assert_eq!(world.run([1_000, 1, 1], 9_000), Some((4, 2)));
        // Another leader knows the cooldown too.
        world.planner = Planner::default();
        assert_eq!(world.run([1, 1_000, 1], 9_000), Some((600, 1)));
        assert_eq!(world.run([1_000, 1, 1], 9_000), Some((1_200, 2)));
        world.seconds += 86_400;
        assert_eq!(world.run([1, 1_000, 1], 9_000), Some((4, 1)));
        assert_eq!(world.run([1_000, 1, 1], 9_000), Some((600, 2)));
    }

    #[test]
    fn a_slow_primary_needs_a_fast_majority_and_a_healthy_successor() {
        let mut world = World::new();
        for sync_ms in [[200, 1, 1], [900, 900, 900], [900, 900, 1], [1, 900, 1]] {
            assert_eq!(world.run(sync_ms, 60), None, "{sync_ms:?}");
        }
        world.state.paused = true;
        assert_eq!(world.run([900, 1, 1], 60), None);
        world.state.paused = false;
        world.state.maintenance.insert(node(2), Maintenance::Drained);
        world.nodes.get_mut(&node(3)).unwrap().lag_ms = 2_000;
        assert_eq!(world.run([900, 1, 1], 60), None);
        world.nodes.get_mut(&node(3)).unwrap().lag_ms = 0;
        assert_eq!(world.run([900, 1, 1], 60), Some((1, 3)));
    }

    #[test]
    fn failback_is_optional_and_requires_uninterrupted_health() {
        let mut world = World::new();
        set_priority(&mut world.state, 3, 200);
        assert_eq!(world.run([1, 1, 1], 900), None);
        world.config.failback_delay_ms = Some(300_000);
        assert_eq!(world.run([1, 1, 900], 1), None);
        assert_eq!(world.run([1, 1, 1], 900), Some((301, 3)));
        assert_eq!(world.run([1, 1, 900], 900), Some((600, 1)));
        assert_eq!(world.run([1, 1, 1], 9_000), Some((1_200, 3)));
        assert_eq!(world.run([1, 1, 1], 9_000), None);
    }
}
