//! Limits the CPU time of a node's agent and server together, with a control group of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::cpu;
use crate::Node;

const PERIOD_US: u32 = 10_000;

/// A control group, which is removed when this is dropped after its processes have ended.
pub(super) struct CpuLimit(PathBuf);

impl CpuLimit {
    /// Limits a running node to a percentage of one core. It needs root.
    pub(super) fn of(node: &Node, percent: u32) -> Result<Self> {
        let limit = Self::unlimited(node)?;
        limit.set(Some(percent))?;
        Ok(limit)
    }

    /// Moves a running node into a control group, without a limit so far.
    pub(super) fn unlimited(node: &Node) -> Result<Self> {
        let (agent, server) = processes(node)?;
        let is_version_1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let limit = Self(
            format!(
                "/sys/fs/cgroup/{}synapsedb-bench-{agent}",
                if is_version_1 { "cpu/" } else { "" }
            )
            .into(),
        );
        fs::create_dir(&limit.0).context("could not create a control group")?;
        let members = limit.0.join("cgroup.procs");
        fs::write(&members, agent.to_string())?;
        fs::write(&members, server.to_string())?;
        for child in
            fs::read_to_string(format!("/proc/{server}/task/{server}/children"))?.split_whitespace()
        {
            // A backend may have exited meanwhile.
            drop(fs::write(&members, child));
        }
        Ok(limit)
    }

    /// Changes or removes the limit.
    pub(super) fn set(&self, percent: Option<u32>) -> Result<()> {
        let quota_us = |unlimited: &str| {
            percent.map_or(unlimited.to_owned(), |it| (PERIOD_US * it / 100).to_string())
        };
        if self.0.join("cpu.cfs_quota_us").exists() {
            fs::write(self.0.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(self.0.join("cpu.cfs_quota_us"), quota_us("-1"))?;
        } else {
            fs::write(self.0.join("cpu.max"), format!("{} {PERIOD_US}", quota_us("max")))?;
        }
        Ok(())
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.0));
    }
}

/// The CPU time of the processes that a limit covers.
pub(super) fn spent_s(node: &Node) -> Result<f64> {
    let (agent, server) = processes(node)?;
    Ok(cpu::spent_s(agent)? + cpu::family_spent_s(server)?)
}

/// The process IDs of the agent and the postmaster.
fn processes(node: &Node) -> Result<(u32, u32)> {
    let lock = fs::read_to_string(node.pgdata().join("postmaster.pid"))?;
    let server = lock.lines().next().context("the server is not running")?.parse()?;
    Ok((node.agent_pid().context("the agent is not running")?, server))
}
