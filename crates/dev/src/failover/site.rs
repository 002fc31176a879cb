//! A cluster whose nodes are machines of their own.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::ledger;
use crate::machines::{Machines, address};

/// The password of the application's role.
pub(super) const PASSWORD: &str = "not the default";

/// The machines with their nodes, which are ended when this is dropped.
pub(super) struct Site {
    pub(super) machines: Machines,
    /// Machines 1 to `nodes` each run the node of the same number.
    nodes: u8,
    /// In class `local`: the operations of the discarded transactions that were listed and then dismissed.
    discarded: Option<RefCell<BTreeSet<i64>>>,
}

impl Site {
    /// Makes the cluster, and waits until it is well.
    pub(super) fn make(machines: Machines, nodes: u8, program: &Path) -> Result<Self> {
        let site = Self { machines, nodes, discarded: None };
        site.nodes().try_for_each(|machine| site.install(machine, program))?;
        site.said(1, &["up", "--detach", "--no-sample", "--host", &address(1)])?;
        for machine in site.nodes().skip(1) {
            let token = site.said(1, &["node", "token", "--host", &address(machine)])?;
            let mut join = site.command(machine, &["node", "join", "--token", "-"]);
            let mut joining = join.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
            joining.stdin.take().context("no input")?.write_all(token.as_bytes())?;
            ensure!(joining.wait()?.success(), "machine {machine} has not joined");
        }
        site.wait_well(Duration::from_secs(90))?;
        site.said(1, &["psql", "1", "-qc", ledger::TABLES])?;
        site.wait_well(Duration::from_secs(90))?;
        Ok(site)
    }

    /// The machines that run a node.
    pub(super) fn nodes(&self) -> RangeInclusive<u8> {
        1..=self.nodes
    }

    pub(super) fn node_count(&self) -> u8 {
        self.nodes
    }

    /// Installs a `synapsedb` binary on a machine, as a package manager does: running processes keep the former one.
    pub(super) fn install(&self, machine: u8, program: &Path) -> Result<()> {
        crate::update::install(program, &self.program(machine))
    }

    fn program(&self, machine: u8) -> PathBuf {
        self.machines.shared().join(format!("bin-{machine}/synapsedb"))
    }

    /// Sets a key of the section `replication.durability` on all nodes, and restarts the agents.
    pub(super) fn set_durability(&self, key: &str, class: &str) -> Result<()> {
        for machine in self.nodes() {
            let file = self.machines.data(machine).join(format!("node-{machine}/agent.toml"));
            crate::node::configure_file(
                &file,
                &format!("replication.durability.{key}"),
                class.into(),
            )?;
            self.said(machine, &["update", "run", "--node", &machine.to_string()])?;
        }
        Ok(())
    }

    /// From now on, discarded transactions are noted and dismissed, as an operator would do, whenever they keep the
    /// cluster from being healthy.
    pub(super) fn expect_discarded(&mut self) {
        self.discarded = Some(RefCell::default());
    }

    /// The operations of the transactions that the cluster has listed as discarded.
    pub(super) fn discarded(&self) -> BTreeSet<i64> {
        self.discarded.as_ref().map(|noted| noted.borrow().clone()).unwrap_or_default()
    }

    fn dismiss_discarded(&self) -> Result<()> {
        let Some(noted) = &self.discarded else { return Ok(()) };
        // The exit code is not 0 while an acknowledged transaction is listed as discarded.
        let listed = self.run(1, &["orphans", "ls", "--json"])?;
        let listed: serde_json::Value =
            serde_json::from_slice(&listed.stdout).with_context(|| {
                format!("could not list the orphans: {}", String::from_utf8_lossy(&listed.stderr))
            })?;
        let orphans = listed["orphans"].as_array().context("the list of orphans is missing")?;
        for orphan in orphans.iter().filter(|orphan| orphan["outcome"] == "discarded") {
            let id = orphan["id"].as_str().context("an orphan has no ID")?;
            noted.borrow_mut().extend(ledger::tagged(&self.said(1, &["orphans", "export", id])?));
            self.said(1, &["orphans", "dismiss", id])?;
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
        let mut command = self.machines.command(machine, &self.program(machine));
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
            // This fails while a node is down, and is then tried again.
            let failure = self.dismiss_discarded().err().map(|error| format!("\n{error:#}"));
            if Instant::now() > deadline {
                bail!(
                    "the cluster does not become healthy: {reason:#}{}",
                    failure.unwrap_or_default()
                );
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn primary(&self) -> Result<u8> {
        let mut primaries = BTreeSet::new();
        for machine in self.nodes() {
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

    /// The rows of a query on a node's own server, as `psql -At` prints them.
    pub(super) fn query(&self, machine: u8, sql: &str) -> Result<String> {
        self.said(machine, &["psql", &machine.to_string(), "-qAtc", sql])
    }

    /// The operations whose inserted rows a node has.
    pub(super) fn written(&self, machine: u8) -> Result<BTreeSet<i64>> {
        let text = self.query(machine, "select id from written union all select id from ledger")?;
        Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
    }

    /// Copies the logs of all nodes to a new directory that outlives the machines.
    pub(super) fn keep_logs(&self) -> Result<PathBuf> {
        let kept = tempfile::Builder::new().prefix("synapsedb-soak-logs-").tempdir()?.keep();
        for machine in self.nodes() {
            for name in ["agent.log", "postgres.log"] {
                let log = self.machines.data(machine).join(format!("node-{machine}/{name}"));
                std::fs::copy(log, kept.join(format!("node-{machine}-{name}")))?;
            }
        }
        Ok(kept)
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
        for machine in self.nodes() {
            let _ = self.freeze(machine, false);
            let _ = self.run(machine, &["down", "--destroy", "--yes"]);
        }
    }
}
