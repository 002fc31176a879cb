//! Limits the CPU time of a node's agent and server together, with a control group of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::Node;

const PERIOD_US: u32 = 10_000;

/// A control group, which is removed when this is dropped after its processes have ended.
pub(super) struct CpuLimit(PathBuf);

impl CpuLimit {
    /// Limits a running node to a percentage of one core. It needs root.
    pub(super) fn of(node: &Node, percent: u32) -> Result<Self> {
        let (agent, quota_us) =
            (node.agent_pid().context("the agent is not running")?, PERIOD_US * percent / 100);
        let is_version_1 = Path::new("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists();
        let limit = Self(
            format!(
                "/sys/fs/cgroup/{}synapsedb-bench-{agent}",
                if is_version_1 { "cpu/" } else { "" }
            )
            .into(),
        );
        fs::create_dir(&limit.0).context("could not create a control group")?;
        if is_version_1 {
            fs::write(limit.0.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(limit.0.join("cpu.cfs_quota_us"), quota_us.to_string())?;
        } else {
            fs::write(limit.0.join("cpu.max"), format!("{quota_us} {PERIOD_US}"))?;
        }
        let lock = fs::read_to_string(node.pgdata().join("postmaster.pid"))?;
        let (server, members) = (
            lock.lines().next().context("the server is not running")?,
            limit.0.join("cgroup.procs"),
        );
        fs::write(&members, agent.to_string())?;
        fs::write(&members, server)?;
        for child in
            fs::read_to_string(format!("/proc/{server}/task/{server}/children"))?.split_whitespace()
        {
            // A backend may have exited meanwhile.
            drop(fs::write(&members, child));
        }
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.0));
    }
}
