//! A cluster whose nodes are machines of their own.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::binary::Binary;
use crate::machines::{Machines, address};

/// The machines with a node, which has the same number.
pub(super) const NODES: [u8; 3] = [1, 2, 3];
/// The password of the application's role.
pub(super) const PASSWORD: &str = "not the default";

/// The machines with their nodes, which are ended when this is dropped.
pub(super) struct Site {
    pub(super) machines: Machines,
    binary: Binary,
}

impl Site {
    /// Makes the cluster, and waits until it is well.
    pub(super) fn make(machines: Machines, binary: &Binary) -> Result<Self> {
        let site = Self { machines, binary: binary.clone() };
        site.said(1, &["up", "--detach", "--no-sample", "--host", &address(1)])?;
        for machine in &NODES[1..] {
            let token = site.said(1, &["node", "token", "--host", &address(*machine)])?;
            let mut join = site.command(*machine, &["node", "join", "--token", "-"]);
            let mut joining = join.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
            joining.stdin.take().context("no input")?.write_all(token.as_bytes())?;
            ensure!(joining.wait()?.success(), "machine {machine} has not joined");
        }
        site.wait_well(Duration::from_secs(90))?;
        site.said(1, &["psql", "1", "-qc", include_str!("tables.sql")])?;
        site.wait_well(Duration::from_secs(90))?;
        Ok(site)
    }

    /// Lets commits wait for a majority from now on.
    pub(super) fn promise_quorum(&self) -> Result<()> {
        for machine in NODES {
            let file = self.machines.data(machine).join(format!("node-{machine}/agent.toml"));
            let mut file = std::fs::File::options().append(true).open(file)?;
            file.write_all(b"\n[replication.durability]\nclass = \"quorum\"\n")?;
            self.said(machine, &["update", "run"])?;
        }
        Ok(())
    }

    /// How often the primary has changed.
    pub(super) fn epoch(&self) -> Result<u64> {
        let status: serde_json::Value =
            serde_json::from_slice(&self.run(1, &["status", "-o", "json"])?.stdout)?;
        status["epoch"].as_u64().context("no node tells the epoch")
    }

    /// Lets a machine receive nothing while it goes on sending, or receive again.
    pub(super) fn deafen(&self, machine: u8, is_deaf: bool) -> Result<()> {
        let rules = match is_deaf {
            true => {
                "add table ip deaf; add chain ip deaf incoming { type filter hook input priority 0; }; \
                     add rule ip deaf incoming iifname cable drop"
            }
            false => "delete table ip deaf",
        };
        let done = self.machines.command(machine, "nft".as_ref()).arg(rules).status()?;
        ensure!(done.success(), "nft has refused: {rules}");
        Ok(())
    }

    fn command(&self, machine: u8, arguments: &[&str]) -> std::process::Command {
        let mut command = self.machines.command(machine, self.binary.path());
        command.args(arguments).env("SYNAPSEDB_DATA", self.machines.data(machine));
        command.env("POSTGRES_PASSWORD", PASSWORD);
        command
    }

    fn run(&self, machine: u8, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(machine, arguments).output()?)
    }

    /// What a command says that succeeds.
    pub(super) fn said(&self, machine: u8, arguments: &[&str]) -> Result<String> {
        let output = self.run(machine, arguments)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        ensure!(
            output.status.success(),
            "machine {machine}, {arguments:?}: {} {}",
            text(&output.stdout),
            text(&output.stderr)
        );
        Ok(text(&output.stdout))
    }

    /// Waits until every node finds the cluster healthy; answers the primary.
    pub(super) fn wait_well(&self, limit: Duration) -> Result<u8> {
        let deadline = Instant::now() + limit;
        loop {
            let reason = match self.primary() {
                Ok(primary) => return Ok(primary),
                Err(reason) => reason,
            };
            if Instant::now() > deadline {
                bail!("the cluster does not become healthy: {reason:#}");
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn primary(&self) -> Result<u8> {
        let mut primaries = BTreeSet::new();
        for machine in NODES {
            let output = self.run(machine, &["status", "-o", "json"])?;
            let said = String::from_utf8_lossy(&output.stdout);
            ensure!(output.status.success(), "machine {machine}: {said}");
            let status: serde_json::Value = serde_json::from_str(&said)?;
            primaries.insert(status["primary"].as_u64().context("there is no primary")?);
        }
        ensure!(primaries.len() == 1, "the nodes name several primaries: {primaries:?}");
        Ok(u8::try_from(primaries.pop_first().unwrap_or_default())?)
    }

    /// Sends a signal to the processes whose numbers are in these files of a node.
    pub(super) fn send(&self, machine: u8, files: &[&str], sent: Signal) -> Result<()> {
        let node = self.machines.data(machine).join(format!("node-{machine}"));
        let mut processes = Vec::new();
        for file in files {
            let text = std::fs::read_to_string(node.join(file))?;
            processes.push(text.lines().next().unwrap_or_default().trim().parse()?);
        }
        signal(&processes, sent)
    }

    /// Stops the time of everything that runs on a machine, or lets it go on.
    pub(super) fn freeze(&self, machine: u8, frozen: bool) -> Result<()> {
        let processes = self.machines.processes(machine)?;
        signal(&processes, if frozen { Signal::STOP } else { Signal::CONT })
    }

    /// The same for its PostgreSQL server alone.
    pub(super) fn freeze_server(&self, machine: u8, frozen: bool) -> Result<()> {
        let mut processes = self.machines.processes(machine)?;
        processes.retain(|pid| {
            std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"postgres\n")
        });
        signal(&processes, if frozen { Signal::STOP } else { Signal::CONT })
    }

    /// What the writers have written, as a node shows it.
    pub(super) fn written(&self, machine: u8) -> Result<BTreeSet<i64>> {
        let text =
            self.said(machine, &["psql", &machine.to_string(), "-qAtc", "select id from written"])?;
        Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
    }
}

fn signal(processes: &[i32], signal: Signal) -> Result<()> {
    for process in processes {
        if let Some(pid) = Pid::from_raw(*process) {
            match kill_process(pid, signal) {
                // It has just ended.
                Err(rustix::io::Errno::SRCH) => {}
                done => done?,
            }
        }
    }
    Ok(())
}

impl Drop for Site {
    fn drop(&mut self) {
        for machine in NODES {
            let _ = self.freeze(machine, false);
            let _ = self.run(machine, &["down", "--destroy", "--yes"]);
        }
    }
}
