//! A cluster whose nodes run on separate machines.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::ledger;
use crate::machines::{Machines, PASSWORD, address};

/// The machines with their nodes, which are stopped on drop.
pub(super) struct Site {
    pub(super) machines: Machines,
    /// Machines 1 to `nodes` each run the node of the same number.
    nodes: u8,
    /// In class `local`: the operations of the discarded transactions that were listed and then dismissed.
    discarded: Option<RefCell<BTreeSet<i64>>>,
}

impl Site {
    /// Creates the cluster, and waits until it is healthy.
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

    fn command(&self, machine: u8, arguments: &[&str]) -> std::process::Command {
        let mut command = self.machines.command(machine, &self.program(machine));
        command.args(arguments).env("SYNAPSEDB_DATA", self.machines.data(machine));
        command.env("POSTGRES_PASSWORD", PASSWORD);
        command
    }

    fn run(&self, machine: u8, arguments: &[&str]) -> Result<Output> {
        Ok(self.command(machine, arguments).output()?)
    }

    /// Returns the output of a command that must succeed.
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

    /// Waits until every node reports a healthy cluster, and returns the primary.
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

    /// The rows of a query on a node's own server, as `psql -At` prints them.
    pub(super) fn query(&self, machine: u8, sql: &str) -> Result<String> {
        self.said(machine, &["psql", &machine.to_string(), "-qAtc", sql])
    }

    /// The operations whose inserted rows a node has.
    pub(super) fn written(&self, machine: u8) -> Result<BTreeSet<i64>> {
        let text = self.query(machine, "select id from written union all select id from ledger")?;
        Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?)
    }
}
