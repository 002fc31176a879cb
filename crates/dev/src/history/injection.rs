//! Causes a fault, and removes its cause again.

use std::fs;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use rustix::process::Signal;
use tokio::time::sleep;

use super::load::{Load, fill_pool};
use super::record::Time;
use super::schedule::{Fault, Step};
use super::site::{Endpoint, RECOVERY_TIMEOUT, Site, host};
use crate::machines::HostCluster;
use crate::node::Frozen;
use crate::{process, try_eventually};

/// A fault ends after this time even if no client commits, as when overlapping faults leave no majority.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(8);

/// A fault that has occurred.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incident {
    pub(super) fault: Fault,
    pub(super) slot: usize,
    pub(super) node: u16,
    /// Whether the node was the primary when the episode started.
    pub(super) is_primary: bool,
    pub(super) started_at: Time,
    pub(super) ended_at: Time,
}

pub(super) struct Injector<'a> {
    pub(super) site: &'a Site,
    pub(super) load: &'a Load,
    pub(super) endpoint: Endpoint,
}

/// Whether a fault is possible at a site.
pub(super) fn is_supported(fault: Fault, site: &Site) -> bool {
    match (fault, site) {
        (_, Site::Hosts(_)) => true,
        (Fault::Partition, Site::Local(cluster)) => cluster.node(1).can_be_cut_off().is_ok(),
        (Fault::Partition | Fault::CutLink, _) => false,
        (Fault::PowerLoss | Fault::PowerLossAll | Fault::Replace, _) => false,
        _ => true,
    }
}

impl Injector<'_> {
    /// Runs a step of an episode that starts now. Returns nothing if another fault has already removed its target.
    pub(super) async fn run(&self, step: &Step, primary: usize) -> Result<Option<Incident>> {
        sleep(step.delay).await;
        let slot = (primary + step.offset) % self.site.slots();
        let (fault, node, started_at) = (step.fault, self.site.node(slot), Time::now());
        let mut has_occurred = true;
        match fault {
            Fault::KillBackend | Fault::KillServer | Fault::KillAgent => {
                let target = self.processes(fault, slot).first().copied();
                target.into_iter().for_each(|pid| process::send(pid, Signal::KILL));
                has_occurred = target.is_some();
            }
            Fault::StallWal | Fault::FreezeServer | Fault::FreezeAgent | Fault::FreezeNode => {
                let targets = self.processes(fault, slot);
                has_occurred = !targets.is_empty();
                let _frozen = Frozen::stop(targets);
                self.hold(step).await;
            }
            Fault::FullPool => {
                let durations = [500, 700, 900, 600].map(Duration::from_millis).to_vec();
                fill_pool(&self.site.endpoint(slot, self.endpoint)?, durations).await?;
            }
            // An overlapping fault can make the command fail.
            Fault::Switchover => has_occurred = self.site.run(slot, &["switchover"]).await.is_ok(),
            Fault::Reseed => {
                self.retry(slot, &["node", "reseed", &node.to_string(), "--yes"]).await?;
            }
            Fault::Partition | Fault::CutLink => self.partition(step, slot).await?,
            Fault::PowerLoss => self.cut_power(step, &[slot]).await?,
            Fault::PowerLossAll => self.cut_power(step, &[0, 1, 2]).await?,
            Fault::Replace => self.replace(step, slot).await?,
        }
        let (is_primary, ended_at) = (slot == primary, Time::now());
        Ok(has_occurred.then_some(Incident { fault, slot, node, is_primary, started_at, ended_at }))
    }

    /// The processes that a fault signals. A kill affects only the first.
    fn processes(&self, fault: Fault, slot: usize) -> Vec<u32> {
        let agent = self.site.agent(slot);
        if matches!(fault, Fault::KillAgent | Fault::FreezeAgent) {
            return agent.into_iter().collect();
        }
        let mut server = self.site.server_processes(slot);
        if fault == Fault::StallWal {
            server.retain(|(_, title)| title.contains("walsender"));
        } else if fault == Fault::KillBackend {
            let is_client = |title: &str| title.contains(": synapsedb synapsedb ");
            // A replica has only its agent's backends.
            server.retain(|(_, title)| is_client(title) || title.contains(": synapsedb_agent "));
            server.sort_by_key(|(_, title)| (!is_client(title), title.contains("idle")));
        }
        let agent = agent.filter(|_| fault == Fault::FreezeNode);
        agent.into_iter().chain(server.into_iter().map(|(pid, _)| pid)).collect()
    }

    async fn hold(&self, step: &Step) {
        if step.outlasts_failover {
            let now = Time::now();
            let check =
                async || self.load.has_committed_since(now).then_some(()).ok_or_else(String::new);
            let _ = try_eventually(FAILOVER_TIMEOUT, check).await;
        }
        sleep(step.duration).await;
    }

    async fn partition(&self, step: &Step, slot: usize) -> Result<()> {
        if let Site::Local(cluster) = self.site {
            cluster.nodes()[slot].cut_off();
            self.hold(step).await;
            cluster.nodes()[slot].rejoin();
            return Ok(());
        }
        let others = [1, 2].map(|offset| host((slot + offset) % self.site.slots()));
        let count = if step.fault == Fault::CutLink { 1 } else { others.len() };
        self.hosts()?.partition(&[host(slot)], &others[..count]);
        self.hold(step).await;
        self.hosts()?.heal();
        Ok(())
    }

    async fn cut_power(&self, step: &Step, slots: &[usize]) -> Result<()> {
        let (hosts, numbers) = (self.hosts()?, slots.iter().copied().map(host).collect::<Vec<_>>());
        hosts.power_off(&numbers);
        if slots.len() == 1 {
            self.hold(step).await;
        }
        numbers.iter().for_each(|number| hosts.boot(*number));
        let starts = slots.iter().map(|slot| self.retry(*slot, &["up", "--detach"]));
        futures_util::future::try_join_all(starts).await.map(drop)
    }

    async fn replace(&self, step: &Step, slot: usize) -> Result<()> {
        let (hosts, survivor) = (self.hosts()?, (slot + 1) % self.site.slots());
        let node = self.site.node(slot).to_string();
        hosts.power_off(&[host(slot)]);
        self.hold(step).await;
        self.retry(survivor, &["node", "part", &node]).await?;
        hosts.boot(host(slot));
        fs::remove_dir_all(hosts.data(host(slot)))?;
        let address = crate::machines::address(host(slot));
        let token = self.retry(survivor, &["node", "token", "--host", &address]).await?;
        let file = hosts.shared().join("token");
        fs::write(&file, token)?;
        self.retry(slot, &["node", "join", "--token", &file.to_string_lossy()]).await.map(drop)
    }

    /// Repeats a command until it succeeds, as an operator would after an overlapping fault.
    async fn retry(&self, slot: usize, arguments: &[&str]) -> Result<String> {
        let mut output = String::new();
        let run = async || {
            output = self.site.run(slot, arguments).await?;
            Ok(())
        };
        try_eventually(RECOVERY_TIMEOUT, run).await.map_err(|reason| anyhow!(reason))?;
        Ok(output)
    }

    fn hosts(&self) -> Result<&HostCluster> {
        let Site::Hosts(hosts) = self.site else { bail!("the fault needs separate hosts") };
        Ok(hosts)
    }
}
