//! The faults of separate hosts, their seeded schedule, and their injection.

use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rustix::process::Signal;

use super::NODES;
use super::load::{Load, Pace};
use crate::machines::HostCluster;

const AGENT: &str = "agent.pid";
const POSTMASTER: &str = "pgdata/postmaster.pid";

/// A fault. Unless it names its victims, it affects the primary in two of three cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// The primary's host loses power.
    PowerPrimary,
    /// Another host loses power.
    PowerReplica,
    /// All hosts lose power.
    PowerAll,
    /// All hosts lose power, and the primary's host returns only after the others have resumed writing.
    PowerAllPrimaryLast,
    /// A host reaches no other host.
    Partition,
    /// The link between two hosts fails.
    CutLink,
    /// A host can send but not receive.
    DropIncoming,
    /// All round trips take 280 ms.
    SlowNetwork,
    /// A host needs 500 ms per sync and 10 ms per read.
    SlowDisk,
    /// No sync completes on any host.
    StallDisks,
    /// An agent is killed.
    KillAgent,
    /// A server is killed.
    KillServer,
    /// An agent and its server are killed.
    KillBoth,
    /// All processes of a host are suspended.
    FreezeHost,
    /// An agent is suspended.
    FreezeAgent,
    /// A server is suspended.
    FreezeServer,
    /// `synapsedb switchover`.
    Switchover,
    /// `synapsedb update run` for one node.
    Update,
}

impl Fault {
    pub(super) fn is_power_loss(self) -> bool {
        matches!(
            self,
            Self::PowerPrimary | Self::PowerReplica | Self::PowerAll | Self::PowerAllPrimaryLast
        )
    }
}

/// A fault and the conditions under which it occurs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) fault: Fault,
    /// The victim is this many hosts after the primary.
    offset: u8,
    round_trip: Duration,
    sync_latency: Duration,
    duration: Duration,
    /// Whether a lost host returns after `duration`, possibly during the failover, or only once the others commit.
    is_brief: bool,
}

/// Repeats `sequence`. If it is empty, every third fault is a power loss, and the kinds are equally frequent.
pub(super) fn schedule(count: usize, sequence: &[Fault], rng: &mut StdRng) -> Vec<Step> {
    let mut decks: [Vec<Fault>; 2] = Default::default();
    let mut steps = Vec::new();
    for index in 0..count {
        let is_power_loss = index.is_multiple_of(3);
        let deck = &mut decks[usize::from(is_power_loss)];
        if deck.is_empty() {
            deck.extend_from_slice(Fault::value_variants());
            deck.retain(|fault| fault.is_power_loss() == is_power_loss);
            deck.shuffle(rng);
        }
        let fault =
            if sequence.is_empty() { deck.remove(0) } else { sequence[index % sequence.len()] };
        let hits_replica = if fault.is_power_loss() {
            fault == Fault::PowerReplica
        } else {
            rng.random_ratio(1, 3)
        };
        steps.push(Step {
            fault,
            offset: if hits_replica { rng.random_range(1..=2) } else { 0 },
            round_trip: Duration::from_millis([0, 2, 20][rng.random_range(0..3_usize)]),
            sync_latency: Duration::from_millis([0, 1, 10][rng.random_range(0..3_usize)]),
            duration: Duration::from_millis(rng.random_range(500..4_000)),
            is_brief: rng.random_ratio(1, 3),
        });
    }
    steps
}

impl Step {
    pub(super) fn victim(&self, primary: u8) -> u8 {
        NODES[usize::from(primary - 1 + self.offset) % NODES.len()]
    }

    /// Causes the fault under full load, and then removes its cause.
    pub(super) async fn run(&self, hosts: &HostCluster, load: &Load, victim: u8) -> Result<()> {
        let others: Vec<u8> = NODES.into_iter().filter(|host| *host != victim).collect();
        hosts.set_round_trip(self.round_trip);
        set_sync_latencies(hosts, self.sync_latency);
        load.set_pace(Pace::Full);
        load.await_commits(&NODES).await?;
        self.inject(hosts, victim, &others)?;
        load.set_pace(Pace::Light);
        if self.fault.is_power_loss() {
            // Crash recovery syncs each of several thousand files, which would dominate the run.
            set_sync_latencies(hosts, Duration::ZERO);
        }
        match self.fault {
            Fault::PowerPrimary | Fault::PowerReplica => {
                self.await_outage(load, &others).await?;
                hosts.power_on(&[victim]).await;
            }
            Fault::PowerAll => hosts.power_on(&NODES).await,
            Fault::PowerAllPrimaryLast => {
                hosts.power_on(&others).await;
                load.await_commits(&others).await?;
                load.check(hosts, &others).await?;
                hosts.power_on(&[victim]).await;
            }
            Fault::Partition
            | Fault::DropIncoming
            | Fault::FreezeHost
            | Fault::FreezeAgent
            | Fault::FreezeServer => {
                self.await_outage(load, &others).await?;
            }
            Fault::SlowNetwork => load.await_commits(&NODES).await?,
            Fault::CutLink | Fault::SlowDisk | Fault::StallDisks => {
                tokio::time::sleep(2 * self.duration).await
            }
            Fault::KillAgent | Fault::KillServer | Fault::KillBoth => {}
            Fault::Switchover => drop(hosts.run(victim, &["switchover"]).await),
            Fault::Update => {
                drop(hosts.run(victim, &["update", "run", "--node", &victim.to_string()]).await)
            }
        }
        self.reset(hosts)
    }

    fn inject(&self, hosts: &HostCluster, victim: u8, others: &[u8]) -> Result<()> {
        match self.fault {
            Fault::PowerPrimary | Fault::PowerReplica => hosts.power_off(&[victim]),
            Fault::PowerAll | Fault::PowerAllPrimaryLast => hosts.power_off(&NODES),
            Fault::Partition => hosts.partition(&[victim], others),
            Fault::CutLink => hosts.partition(&[victim], &others[..1]),
            Fault::DropIncoming => hosts.drop_incoming(victim, true),
            Fault::SlowNetwork => hosts.set_round_trip(Duration::from_millis(280)),
            Fault::SlowDisk => {
                hosts.set_sync_latency(victim, Duration::from_millis(500));
                hosts.set_read_latency(victim, Duration::from_millis(10));
            }
            Fault::StallDisks => set_sync_latencies(hosts, Duration::MAX),
            Fault::KillAgent => hosts.signal(victim, &[AGENT], Signal::KILL)?,
            Fault::KillServer => hosts.signal(victim, &[POSTMASTER], Signal::KILL)?,
            Fault::KillBoth => hosts.signal(victim, &[AGENT, POSTMASTER], Signal::KILL)?,
            Fault::FreezeHost => hosts.freeze(victim, None, true)?,
            Fault::FreezeAgent => hosts.signal(victim, &[AGENT], Signal::STOP)?,
            Fault::FreezeServer => hosts.freeze(victim, Some("postgres"), true)?,
            Fault::Switchover | Fault::Update => {}
        }
        Ok(())
    }

    async fn await_outage(&self, load: &Load, survivors: &[u8]) -> Result<()> {
        let minimum = tokio::time::sleep(self.duration);
        if !self.is_brief {
            load.await_commits(survivors).await?;
        }
        minimum.await;
        Ok(())
    }

    fn reset(&self, hosts: &HostCluster) -> Result<()> {
        hosts.heal();
        hosts.set_round_trip(self.round_trip);
        for host in NODES {
            hosts.set_sync_latency(host, Duration::ZERO);
            hosts.set_read_latency(host, Duration::ZERO);
            hosts.freeze(host, None, false)?;
        }
        Ok(())
    }
}

fn set_sync_latencies(hosts: &HostCluster, latency: Duration) {
    NODES.into_iter().for_each(|host| hosts.set_sync_latency(host, latency));
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn a_schedule_is_reproducible_and_covers_every_fault() {
        let steps = |seed| schedule(100, &[], &mut StdRng::seed_from_u64(seed));
        assert_eq!(steps(1), steps(1));
        assert_ne!(steps(1), steps(2));
        assert_eq!(steps(1).iter().filter(|step| step.fault.is_power_loss()).count(), 34);
        for fault in Fault::value_variants() {
            assert!(steps(1).iter().any(|step| step.fault == *fault), "{fault:?}");
        }
    }
}
