//! The state that this node tracks for each member, from which the view is built.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synapsedb_core::disk::SyncTimes;
use synapsedb_core::ids::{Incarnation, NodeId};
use tokio::time::Instant;

use super::instance::AgentInstance;
use super::message::{Heartbeat, Observation};
use super::{Facts, Fault, MemberState, MemberView, View};

/// All members, this node included.
pub(super) struct Roster {
    me: NodeId,
    incarnation: Incarnation,
    heartbeat_ms: u64,
    started: Instant,
    facts: Facts,
    faults: BTreeSet<Fault>,
    others: BTreeMap<NodeId, PeerRecord>,
}

/// The state tracked for a peer.
struct PeerRecord {
    state: MemberState,
    since: Instant,
    heartbeat: Option<(Instant, Heartbeat)>,
    /// The instance that announced its shutdown.
    left: Option<AgentInstance>,
}

impl Roster {
    pub(super) fn new(
        me: NodeId,
        incarnation: Incarnation,
        others: Vec<NodeId>,
        heartbeat_ms: u64,
        now: Instant,
    ) -> Self {
        let others = others.into_iter().map(|node| (node, PeerRecord::unknown(now))).collect();
        Self {
            me,
            incarnation,
            heartbeat_ms,
            started: now,
            facts: Facts::default(),
            faults: BTreeSet::new(),
            others,
        }
    }

    /// Removes former members and starts tracking new members.
    pub(super) fn set_others(&mut self, others: &BTreeSet<NodeId>, now: Instant) {
        self.others.retain(|node, _| others.contains(node));
        for node in others {
            self.others.entry(*node).or_insert_with(|| PeerRecord::unknown(now));
        }
    }

    /// Updates this node's facts. Returns whether the change warrants an immediate heartbeat.
    pub(super) fn publish(&mut self, facts: Facts) -> bool {
        let urgent =
            |facts: &Facts| (facts.postgres_ready, facts.clock_set_back, facts.short_of_space);
        let urgent = urgent(&facts) != urgent(&self.facts);
        self.facts = Facts { disk: self.facts.disk, ..facts };
        urgent
    }

    /// Sets or clears a fault of this node. Returns whether the fault has changed.
    pub(super) fn report(&mut self, fault: Fault, is_there: bool) -> bool {
        if is_there { self.faults.insert(fault) } else { self.faults.remove(&fault) }
    }

    /// Records the disk's sync times, and sets or clears the disk fault. Returns whether the fault has changed.
    pub(super) fn report_disk(&mut self, times: Option<SyncTimes>, has_failed: bool) -> bool {
        self.facts.disk = times;
        self.report(Fault::Disk, has_failed)
    }

    pub(super) fn facts(&self) -> Facts {
        Facts { fault: self.faults.first().copied(), ..self.facts.clone() }
    }

    /// Records a heartbeat, unless it is older than the last one or from an earlier instance.
    pub(super) fn heard(&mut self, now: Instant, heartbeat: Heartbeat) -> bool {
        let Some(other) = self.others.get_mut(&heartbeat.instance.node) else { return false };
        let newer = other.heartbeat.as_ref().is_none_or(|(_, last)| {
            (heartbeat.instance, heartbeat.counter) > (last.instance, last.counter)
        });
        if newer {
            other.heartbeat = Some((now, heartbeat));
        }
        newer
    }

    pub(super) fn said_goodbye(&mut self, instance: AgentInstance) {
        if let Some(other) = self.others.get_mut(&instance.node) {
            other.left = Some(instance);
        }
    }

    /// Whether the last heartbeat of `node` is younger than `age`.
    pub(super) fn is_fresh(&self, node: NodeId, now: Instant, age: Duration) -> bool {
        let heartbeat = self.others.get(&node).and_then(|other| other.heartbeat.as_ref());
        heartbeat.is_some_and(|(at, _)| now.duration_since(*at) < age)
    }

    /// Adopts the member states from SWIM, and returns the changes.
    pub(super) fn believe(
        &mut self,
        believed: &BTreeMap<NodeId, (AgentInstance, foca::State)>,
        now: Instant,
        fresh: Duration,
    ) -> Vec<(NodeId, MemberState)> {
        let mut changes = Vec::new();
        for (&node, other) in &mut self.others {
            let fresh =
                other.heartbeat.as_ref().is_some_and(|(at, _)| now.duration_since(*at) < fresh);
            let state = match believed.get(&node) {
                None => MemberState::Down,
                Some((_, foca::State::Alive)) => MemberState::Alive,
                Some((_, foca::State::Suspect)) if fresh => MemberState::Alive,
                Some((_, foca::State::Suspect)) => MemberState::Suspect,
                Some((instance, foca::State::Down)) if other.left == Some(*instance) => {
                    MemberState::Left
                }
                // After a partition, the isolated node reports that all other nodes are down.
                Some((_, foca::State::Down)) if fresh => MemberState::Alive,
                Some((_, foca::State::Down)) => MemberState::Down,
            };
            if state != other.state {
                (other.state, other.since) = (state, now);
                changes.push((node, state));
            }
        }
        changes
    }

    /// This node's row of the reachability matrix, for its heartbeats. A node whose clock was set back learns from the
    /// row which of its instances is recorded, even if that instance is known only through SWIM.
    pub(super) fn hears(
        &self,
        believed: &BTreeMap<NodeId, (AgentInstance, foca::State)>,
        now: Instant,
    ) -> BTreeMap<NodeId, Observation> {
        let row = self.others.iter().filter_map(|(&node, other)| {
            let heartbeat = other.heartbeat.as_ref();
            let told = believed.get(&node).map(|(instance, _)| *instance);
            let instance = heartbeat.map(|(_, heartbeat)| heartbeat.instance).max(told)?;
            let age_ms = heartbeat.map(|(at, _)| now.duration_since(*at).as_millis());
            let age_ms =
                age_ms.and_then(|age| u32::try_from(age).ok()).unwrap_or(Observation::NEVER);
            Some((
                node,
                Observation { incarnation: instance.incarnation, start: instance.start, age_ms },
            ))
        });
        row.collect()
    }

    pub(super) fn view(&self, now: Instant) -> View {
        let ms = |since: Instant| {
            u64::try_from(now.duration_since(since).as_millis()).unwrap_or(u64::MAX)
        };
        let mut members: BTreeMap<_, _> =
            self.others.iter().map(|(&node, other)| (node, other.view(&ms))).collect();
        let own = MemberView {
            state: MemberState::Alive,
            incarnation: self.incarnation,
            heartbeat_age_ms: Some(0),
            facts: Some(self.facts()),
            hears: self
                .others
                .iter()
                .filter_map(|(&node, other)| Some((node, ms(other.heartbeat.as_ref()?.0))))
                .collect(),
            since_ms: ms(self.started),
        };
        members.insert(self.me, own);
        View { members, heartbeat_ms: self.heartbeat_ms }
    }
}

impl PeerRecord {
    fn unknown(now: Instant) -> Self {
        Self { state: MemberState::Down, since: now, heartbeat: None, left: None }
    }

    fn view(&self, ms: &impl Fn(Instant) -> u64) -> MemberView {
        let heartbeat = self.heartbeat.as_ref();
        let age_ms = heartbeat.map(|(at, _)| ms(*at));
        let hears = heartbeat.map(|(_, heartbeat)| heartbeat.hears.iter()).into_iter().flatten();
        MemberView {
            state: self.state,
            incarnation: heartbeat
                .map_or(Incarnation(0), |(_, heartbeat)| heartbeat.instance.incarnation),
            heartbeat_age_ms: age_ms,
            facts: heartbeat.map(|(_, heartbeat)| heartbeat.facts.clone()),
            hears: hears
                .filter(|(_, heard)| heard.age_ms != Observation::NEVER)
                .map(|(&node, heard)| (node, u64::from(heard.age_ms) + age_ms.unwrap_or(0)))
                .collect(),
            since_ms: ms(self.since),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn age_limits_grow_only_with_a_longer_heartbeat_interval() {
        let (me, now) = (NodeId::new(1).unwrap(), Instant::now());
        let default_ms = crate::gossip::Config::default().heartbeat_ms;
        for (heartbeat_ms, expected) in [
            (20, [500, 2_000]),
            (default_ms, [500, 2_000]),
            (200, [1_000, 2_000]),
            (1_000, [5_000, 5_000]),
        ] {
            let view = Roster::new(me, Incarnation(1), Vec::new(), heartbeat_ms, now).view(now);
            assert_eq!([500, 2_000].map(|fixed_ms| view.age_limit_ms(fixed_ms)), expected);
        }
    }

    #[test]
    fn a_recent_heartbeat_overrides_a_report_that_the_member_is_down() {
        let [me, node] = [1, 2].map(|number| NodeId::new(number).unwrap());
        let (now, fresh) = (Instant::now(), Duration::from_millis(350));
        let instance = AgentInstance { node, incarnation: Incarnation(1), start: 1 };
        let mut roster = Roster::new(me, Incarnation(1), vec![node], 100, now);
        roster.heard(
            now,
            Heartbeat { instance, counter: 1, facts: Facts::default(), hears: BTreeMap::new() },
        );
        let said = [(node, (instance, foca::State::Down))].into();
        assert_eq!(roster.believe(&said, now, fresh), [(node, MemberState::Alive)]);
        assert_eq!(roster.believe(&said, now + fresh, fresh), [(node, MemberState::Down)]);
    }
}
