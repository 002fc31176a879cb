//! The user and system CPU time of the processes on the replication path, as reported by the kernel.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};

use super::system::System;
use crate::client::Server;

/// Clock ticks per second of `/proc/PID/stat`: the same on every Linux of the machines PostgreSQL runs on.
const TICKS_PER_SECOND: f64 = 100.0;

/// The label of the receiver's walsender, which is not on the replication path. Every node publishes its own writes,
/// and therefore also decodes the changes that it has applied. A pglogical subscriber that publishes nothing has no
/// such process.
pub(super) const PUBLISHES_TOO: &str = "5 walsender of the receiver";

/// The CPU seconds of each process on the replication path, by part.
pub(super) struct Usage(BTreeMap<(&'static str, u32), f64>);

impl Usage {
    /// The CPU time used so far.
    pub(super) async fn of(system: &System) -> Result<Self> {
        let mut usage = Self(BTreeMap::new());
        usage.server("1 walsender of the origin", system.origin(), WALSENDER).await?;
        let receivers = system.receivers();
        match system {
            System::Native(cluster) => {
                let agent = |number| cluster.node(number).agent_pid().context("the agent is gone");
                usage.add("2 agent of the origin", agent(1)?)?;
                for number in 2..=1 + u16::try_from(receivers.len())? {
                    usage.add("3 agent of the receiver", agent(number)?)?;
                }
                for receiver in receivers {
                    usage.server("4 apply session", receiver, APPLY_SESSION).await?;
                    usage.server(PUBLISHES_TOO, receiver, WALSENDER).await?;
                }
            }
            System::Pglogical { .. } => {
                for receiver in receivers {
                    usage.server("4 apply session", receiver, APPLY_WORKER).await?;
                }
            }
        }
        Ok(usage)
    }

    /// Adds the processes of a server that a query finds.
    async fn server(&mut self, part: &'static str, server: &Server, pids: &str) -> Result<()> {
        for pid in server.try_rows(pids).await? {
            self.add(part, pid.parse()?)?;
        }
        Ok(())
    }

    fn add(&mut self, part: &'static str, pid: u32) -> Result<()> {
        self.0.insert((part, pid), spent_s(pid)?);
        Ok(())
    }

    /// The CPU time used since `before`, in path order; several receivers are summed. A process that has started since
    /// counts in full (pglogical starts new processes after a pause), and a process that has exited does not count.
    pub(super) fn since(&self, before: &Self) -> Vec<(&'static str, f64)> {
        let mut parts = BTreeMap::new();
        for (process, after) in &self.0 {
            let spent = after - before.0.get(process).copied().unwrap_or(0.0);
            *parts.entry(process.0).or_default() += spent;
        }
        parts.into_iter().collect()
    }
}

const WALSENDER: &str = "select pid from pg_stat_replication";
const APPLY_SESSION: &str =
    "select pid from pg_stat_activity where application_name = 'synapsedb apply 1'";
const APPLY_WORKER: &str =
    "select pid from pg_stat_activity where backend_type like 'pglogical apply%'";

/// User and system time of a process with all its threads.
pub(super) fn spent_s(pid: u32) -> Result<f64> {
    Ok(stat(pid, 11..13)? / TICKS_PER_SECOND)
}

/// User and system time of a process and its descendants, including those that have exited.
pub(super) fn family_spent_s(parent: u32) -> Result<f64> {
    let pids = std::fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let parents: Vec<_> =
        pids.filter_map(|pid| Some((pid, stat(pid, 1..2).ok()? as u32))).collect();
    let (mut ticks, mut pending) = (stat(parent, 11..15)?, vec![parent]);
    while let Some(parent) = pending.pop() {
        for (child, _) in parents.iter().filter(|(_, ppid)| *ppid == parent) {
            ticks += stat(*child, 11..15).unwrap_or(0.0);
            pending.push(*child);
        }
    }
    Ok(ticks / TICKS_PER_SECOND)
}

/// The sum of these fields of `/proc/PID/stat`, counted from the field after the process name.
fn stat(pid: u32, range: std::ops::Range<usize>) -> Result<f64> {
    let path = format!("/proc/{pid}/stat");
    let text = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    // The name, in parentheses, may contain any character.
    let (_, fields) = text.rsplit_once(')').context("a process without a name")?;
    let ticks =
        fields.split_whitespace().skip(range.start).take(range.len()).map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_cpu_time_of_a_process_started_after_the_first_sample_is_counted() {
        let usage = |processes: &[(u32, f64)]| {
            Usage(processes.iter().map(|(pid, spent)| (("a part", *pid), *spent)).collect())
        };
        let (before, after) = (usage(&[(1, 5.0), (2, 9.0)]), usage(&[(1, 5.5), (3, 2.0)]));
        assert_eq!(after.since(&before), [("a part", 2.5)]);
    }

    #[test]
    fn cpu_time_of_the_current_process_is_measured() -> Result<()> {
        let before = spent_s(std::process::id())?;
        let end = std::time::Instant::now() + std::time::Duration::from_millis(100);
        let mut turns = 0u64;
        while std::time::Instant::now() < end {
            turns += 1;
        }
        let spent = spent_s(std::process::id())? - before;
        assert!(turns > 0 && (0.01..10.0).contains(&spent), "{spent} s");
        Ok(())
    }
}
