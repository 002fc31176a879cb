//! The faults, and their seeded schedule of episodes in which they overlap.

use std::time::Duration;

use clap::ValueEnum;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Fault {
    /// The WAL senders are suspended, so that commits are waiting for the quorum when another fault occurs
    StallWal,
    /// Idle transactions occupy a router's pool
    FullPool,
    /// A backend is killed, which restarts the server
    KillBackend,
    /// A server is killed
    KillServer,
    /// An agent is killed
    KillAgent,
    /// A server is suspended
    FreezeServer,
    /// An agent is suspended
    FreezeAgent,
    /// An agent and its server are suspended
    FreezeNode,
    /// `synapsedb switchover`
    Switchover,
    /// `synapsedb node reseed`
    Reseed,
    /// A node reaches no other node; needs root
    Partition,
    /// The link between two hosts fails; needs --hosts
    CutLink,
    /// A host loses power; needs --hosts
    PowerLoss,
    /// All hosts lose power; needs --hosts
    PowerLossAll,
    /// A host loses its disk, and its node is removed and replaced; needs --hosts
    Replace,
}

/// One fault of an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) fault: Fault,
    /// The victim is this many slots after the primary at the start of the episode.
    pub(super) offset: usize,
    /// The time from the start of the episode.
    pub(super) delay: Duration,
    pub(super) duration: Duration,
    /// Whether `duration` starts only once clients commit again, which usually takes a failover.
    pub(super) outlasts_failover: bool,
}

impl Fault {
    /// Whether the victim stops counting toward the majority.
    pub(super) fn disables_node(self) -> bool {
        !matches!(self, Self::StallWal | Self::FullPool | Self::Switchover)
    }

    /// Whether the victim's router stops responding to its clients.
    pub(super) fn disables_router(self) -> bool {
        self.is_exclusive()
            || matches!(self, Self::KillAgent | Self::FreezeAgent | Self::FreezeNode)
    }

    /// Whether the fault takes a node's data away. An episode has at most one such fault.
    fn is_exclusive(self) -> bool {
        matches!(self, Self::Reseed | Self::Replace | Self::PowerLoss | Self::PowerLossAll)
    }

    fn can_overlap(self, other: Self) -> bool {
        let is_network = |fault| matches!(fault, Self::Partition | Self::CutLink);
        self != other
            && !(self.is_exclusive() && other.is_exclusive())
            && !(is_network(self) && is_network(other))
    }
}

/// Episodes with `count` faults in all. Each kind starts an episode once before any does so again.
pub(super) fn schedule(count: usize, kinds: &[Fault], rng: &mut StdRng) -> Vec<Vec<Step>> {
    let mut leading: Vec<_> = kinds.iter().copied().filter(|it| *it != Fault::StallWal).collect();
    let can_stall = !leading.is_empty() && kinds.contains(&Fault::StallWal);
    if leading.is_empty() {
        leading.push(Fault::StallWal);
    }
    let (mut episodes, mut deck, mut remaining) = (Vec::new(), Vec::new(), count);
    while remaining > 0 {
        if deck.is_empty() {
            deck.clone_from(&leading);
            deck.shuffle(rng);
        }
        let first = step(deck.remove(0), Duration::from_millis(400), rng);
        let mut steps = vec![first];
        if can_stall && first.offset == 0 && first.fault.disables_node() && rng.random() {
            let delay = Duration::from_millis(rng.random_range(100..350));
            steps.push(Step { fault: Fault::StallWal, delay, ..first });
        }
        for _ in 0..rng.random_range(0..=2) {
            let fault = leading.choose(rng).copied().filter(|it| *it != Fault::Replace);
            let delay = Duration::from_millis(rng.random_range(400..4_000));
            if let Some(fault) =
                fault.filter(|new| steps.iter().all(|it| it.fault.can_overlap(*new)))
            {
                steps.push(step(fault, delay, rng));
            }
        }
        steps.truncate(remaining);
        remaining -= steps.len();
        episodes.push(steps);
    }
    episodes
}

fn step(fault: Fault, delay: Duration, rng: &mut StdRng) -> Step {
    let is_primary = fault != Fault::Reseed && rng.random_ratio(3, 4);
    Step {
        fault,
        offset: if is_primary { 0 } else { rng.random_range(1..=2) },
        delay,
        duration: Duration::from_millis(rng.random_range(300..2_000)),
        outlasts_failover: rng.random_ratio(3, 4),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn a_schedule_is_reproducible_and_overlaps_all_kinds_of_faults() {
        let all = Fault::value_variants();
        let episodes = |seed| schedule(100, all, &mut StdRng::seed_from_u64(seed));
        assert_eq!(episodes(1), episodes(1));
        assert_ne!(episodes(1), episodes(2));
        let steps = episodes(1).concat();
        assert_eq!(steps.len(), 100);
        assert!(all.iter().all(|fault| steps.iter().any(|step| step.fault == *fault)));
        assert!(episodes(1).iter().any(|episode| episode.len() >= 3));
    }
}
