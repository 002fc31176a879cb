//! Drives foca and its timers: takes received messages and elapsed time, and returns the messages to send.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use bytes::Bytes;
use foca::{AccumulatingRuntime, Foca, NoCustomBroadcast, PeriodicParams, PostcardCodec, Timer};
use foca_rand::rngs::StdRng;
use synapsedb_core::ids::NodeId;
use tokio::time::Instant;

use super::Config;
use super::instance::AgentInstance;
use crate::runtime::tick;

/// The margin by which the probe period must exceed the round trip for timers to be coalesced: two steps of [`tick`].
const COALESCING_MARGIN_MS: u64 = 100;

/// The SWIM protocol of this node.
pub(super) struct Swim {
    foca: Foca<AgentInstance, PostcardCodec, StdRng, NoCustomBroadcast>,
    runtime: AccumulatingRuntime<AgentInstance>,
    timers: BinaryHeap<Reverse<(Instant, Timer<AgentInstance>)>>,
    /// Whether timers share the agent's wake-ups. Indirect probes must still have time after the rounding.
    coalesces: bool,
    /// Extends the time for responses. foca cannot change its probe timing while it runs.
    pub(super) network_delay: Duration,
}

impl Swim {
    pub(super) fn new(config: &Config, instance: AgentInstance) -> Self {
        let rng: StdRng = foca_rand::make_rng();
        Self {
            foca: Foca::new(instance, foca_config(config), rng, PostcardCodec),
            runtime: AccumulatingRuntime::new(),
            timers: BinaryHeap::new(),
            network_delay: Duration::ZERO,
            coalesces: config.probe_period_ms >= config.probe_rtt_ms + COALESCING_MARGIN_MS,
        }
    }

    pub(super) fn instance(&self) -> AgentInstance {
        *self.foca.identity()
    }

    /// The SWIM state of each node.
    pub(super) fn beliefs(&self) -> BTreeMap<NodeId, (AgentInstance, foca::State)> {
        let members = self.foca.iter_membership_state();
        members.map(|member| (member.id().node, (*member.id(), member.state()))).collect()
    }

    pub(super) fn message(&mut self, bytes: &[u8], now: Instant) {
        let result = self.foca.handle_data(bytes, &mut self.runtime);
        self.done("a message", result, now);
    }

    /// Handles a direct message. An unknown instance joins; an instance that was declared down is notified, so that it
    /// rejoins as a new instance.
    pub(super) fn heard(&mut self, instance: AgentInstance, now: Instant) {
        let known =
            self.foca.iter_membership_state().find(|member| member.id().node == instance.node);
        let (newer, down) = match known {
            None => (true, false),
            Some(member) if *member.id() == instance => {
                (false, member.state() == foca::State::Down)
            }
            Some(member) => (foca::Identity::win_addr_conflict(&instance, member.id()), false),
        };
        if newer {
            let joined = std::iter::once(foca::Member::alive(instance));
            let result = self.foca.apply_many(joined, true, &mut self.runtime);
            self.done("a join", result, now);
        }
        if newer || down {
            let result = self.foca.announce(instance, &mut self.runtime);
            self.done("an announcement", result, now);
        }
    }

    /// Handles a goodbye message.
    pub(super) fn gone(&mut self, instance: AgentInstance, now: Instant) {
        let known = self.foca.iter_membership_state().any(|member| *member.id() == instance);
        if known {
            let left = std::iter::once(foca::Member::down(instance));
            let result = self.foca.apply_many(left, true, &mut self.runtime);
            self.done("a goodbye", result, now);
        }
    }

    /// Moves this node's start time past the later one that peers have recorded (the clock was set back).
    pub(super) fn outlive(&mut self, remembered: AgentInstance, now: Instant) {
        let instance =
            AgentInstance { start: remembered.start.saturating_add(1), ..self.instance() };
        let result = self.foca.change_identity(instance, &mut self.runtime);
        self.done("a change of identity", result, now);
    }

    pub(super) fn leave(&mut self, now: Instant) {
        let result = self.foca.leave_cluster(&mut self.runtime);
        self.done("leaving", result, now);
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse((due, _))| *due)
    }

    /// Runs the timers that are due. A suspect node is not declared down while `is_fresh` reports direct heartbeats
    /// from it. If it still does not respond to probes, the next probe marks it as suspect again.
    pub(super) fn run_timers(&mut self, now: Instant, is_fresh: impl Fn(NodeId) -> bool) {
        while self.next_timer().is_some_and(|due| due <= now) {
            let Some(Reverse((_, timer))) = self.timers.pop() else { return };
            let refuted = match &timer {
                Timer::ChangeSuspectToDown { member_id, .. } => is_fresh(member_id.node),
                _ => false,
            };
            if !refuted {
                let result = self.foca.handle_timer(timer, &mut self.runtime);
                self.done("a timer", result, now);
            }
        }
    }

    /// The next message to send.
    pub(super) fn next_to_send(&mut self) -> Option<(NodeId, Bytes)> {
        self.runtime.to_send().map(|(instance, bytes)| (instance.node, bytes))
    }

    fn done(&mut self, what: &str, result: Result<(), foca::Error>, now: Instant) {
        if let Err(error) = result {
            // foca recovers automatically. Late timers on a busy machine also cause this error.
            tracing::debug!("gossip: could not handle {what}: {error}");
        }
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            let delay = match timer {
                // An indirect probe takes two round trips.
                Timer::ProbeRandomMember(_) => delay + 2 * self.network_delay,
                Timer::ChangeSuspectToDown { .. } => delay + self.network_delay,
                _ => delay,
            };
            let due = if self.coalesces { tick::after(now, delay) } else { now + delay };
            self.timers.push(Reverse((due, timer)));
        }
        // The states are read after every step, so the notifications are redundant.
        while self.runtime.to_notify().is_some() {}
    }
}

fn foca_config(config: &Config) -> foca::Config {
    let ms = Duration::from_millis;
    let count = |number| NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN);
    let every = |frequency, number| Some(PeriodicParams { frequency, num_members: count(number) });
    foca::Config {
        probe_period: ms(config.probe_period_ms),
        probe_rtt: ms(config.probe_rtt_ms),
        num_indirect_probes: count(3),
        max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: ms(config.suspect_to_down_ms),
        // There are few nodes, each with one entry, so entries are never removed.
        remove_down_after: None,
        max_packet_size: count(config.datagram_bytes_max),
        notify_down_members: true,
        periodic_announce: every(ms(5_000), 1),
        periodic_announce_to_down_members: every(ms(1_000), 2),
        periodic_gossip: every(ms(config.heartbeat_ms), 3),
    }
}
