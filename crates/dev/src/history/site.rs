//! The cluster under test, wherever it runs: its processes, commands, endpoints and final lists.
//!
//! A *slot* is the index of a node's place in the cluster. A replacement has its predecessor's slot, but another ID.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum;
use serde_json::Value;

use super::record::{Element, FinalLists, Time};
use super::session::{array_elements, node_id};
use crate::client::Server;
use crate::machines::HostCluster;
use crate::{Binary, Cluster, process, try_eventually};

/// After this time, a cluster is considered to need an operator.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const NODES: u8 = 3;
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Endpoint {
    Write,
    Read,
}

pub(super) enum Site {
    /// The test fixture, with a separate write endpoint for each router.
    Local(Cluster),
    Hosts(HostCluster),
    /// A cluster of `synapsedb up` on this host.
    Running {
        binary: Binary,
        data: PathBuf,
        directories: Vec<PathBuf>,
    },
}

impl Site {
    pub(super) async fn local(binary: &Binary, bin_dir: Option<&Path>) -> Self {
        let binary = binary.clone().with_default_durability().with_default_routing();
        let cluster = binary.lay_out(NODES.into());
        // One router pools by transaction, so that a history covers both modes.
        cluster.node(NODES.into()).configure("router.pool_mode", "transaction");
        cluster.separate_write_endpoints();
        if let Some(bin_dir) = bin_dir {
            let configure =
                |it: &crate::Node| it.configure("postgres.bin_dir", &*bin_dir.to_string_lossy());
            cluster.nodes().iter().for_each(configure);
        }
        cluster.start().await;
        Self::Local(cluster)
    }

    pub(super) async fn hosts(binary: &Binary, bin_dir: Option<&Path>) -> Result<Self> {
        let hosts = HostCluster::new(binary, NODES)?.context(HostCluster::REQUIREMENTS)?;
        if let Some(bin_dir) = bin_dir.map(Path::to_string_lossy) {
            (1..=NODES)
                .for_each(|host| hosts.set_env(host, "SYNAPSEDB_POSTGRES__BIN_DIR", &bin_dir));
        }
        hosts.set_round_trip(Duration::from_millis(1));
        hosts.create(NODES).await;
        Ok(Self::Hosts(hosts))
    }

    pub(super) fn running(binary: Binary, data: &Path) -> Result<Self> {
        let entries =
            fs::read_dir(data).with_context(|| format!("could not read {}", data.display()))?;
        let mut directories: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        directories.retain(|directory| directory.join("agent.toml").is_file());
        directories.sort();
        ensure!(directories.len() >= NODES.into(), "{} has fewer than three nodes", data.display());
        Ok(Self::Running { binary, data: data.to_owned(), directories })
    }

    pub(super) fn slots(&self) -> usize {
        match self {
            Self::Local(_) | Self::Hosts(_) => NODES.into(),
            Self::Running { directories, .. } => directories.len(),
        }
    }

    pub(super) fn directory(&self, slot: usize) -> PathBuf {
        match self {
            Self::Local(cluster) => cluster.nodes()[slot].folder().to_owned(),
            Self::Hosts(hosts) => hosts.node_directory(host(slot)),
            Self::Running { directories, .. } => directories[slot].clone(),
        }
    }

    pub(super) fn node(&self, slot: usize) -> u16 {
        node_id(&self.directory(slot).to_string_lossy()).unwrap_or(0)
    }

    pub(super) fn endpoint(&self, slot: usize, endpoint: Endpoint) -> Result<Server> {
        match (self, endpoint) {
            (Self::Hosts(hosts), Endpoint::Write) => Ok(hosts.write_endpoint(host(slot))),
            (Self::Hosts(hosts), Endpoint::Read) => Ok(hosts.read_endpoint(host(slot))),
            (_, Endpoint::Write) => self.configured(slot, "router", "write_listen"),
            (_, Endpoint::Read) => self.configured(slot, "router", "read_listen"),
        }
    }

    /// The process ID of a node's agent, if it is running.
    pub(super) fn agent(&self, slot: usize) -> Option<u32> {
        let text = fs::read_to_string(self.directory(slot).join("agent.pid")).ok()?;
        let pid = text.trim().parse().ok()?;
        // The file can be stale, and the ID reused.
        title(pid)
            .contains(&*self.directory(slot).join("agent.toml").to_string_lossy())
            .then_some(pid)
    }

    /// The IDs and titles of a node's server processes, starting with the postmaster.
    pub(super) fn server_processes(&self, slot: usize) -> Vec<(u32, String)> {
        let Some(postmaster) = process::postmaster(&self.directory(slot).join("pgdata")) else {
            return Vec::new();
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let children = pids.filter(|pid| parent(*pid) == Some(postmaster));
        [postmaster].into_iter().chain(children).map(|pid| (pid, title(pid))).collect()
    }

    /// Runs `synapsedb` on a node's host, and returns its standard output.
    pub(super) async fn run(&self, slot: usize, arguments: &[&str]) -> Result<String, String> {
        let with_data = |binary: &Binary, data: &Path| -> Command {
            let mut command = binary.command(arguments);
            command.arg("--data").arg(data);
            command
        };
        let command = match self {
            Self::Local(cluster) => with_data(cluster.binary(), cluster.data()),
            Self::Hosts(hosts) => hosts.command(host(slot), arguments),
            Self::Running { binary, data, .. } => with_data(binary, data),
        };
        let output = tokio::process::Command::from(command).kill_on_drop(true).output().await;
        let output = output.map_err(|error| error.to_string())?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        if output.status.success() {
            return Ok(stdout.into_owned());
        }
        Err(format!("synapsedb {}: {}\n{stdout}{stderr}", arguments.join(" "), output.status))
    }

    /// Waits until `synapsedb status` succeeds, and returns the primary's slot.
    pub(super) async fn await_healthy(&self) -> Result<usize> {
        let mut primary = 0;
        let check = async || {
            let status = self.run(0, &["status", "-o", "json"]).await;
            // The check of the history reports a discarded transaction that was acknowledged.
            if status.as_ref().is_err_and(|status| status.contains("synapsedb orphans"))
                && let Ok(dismissed) = self.run(0, &["orphans", "dismiss", "--all"]).await
            {
                println!("  {}", dismissed.trim());
            }
            let status: Value =
                serde_json::from_str(&status?).map_err(|error| error.to_string())?;
            let slot = (0..self.slots()).find(|slot| status["primary"] == self.node(*slot));
            primary = slot.ok_or("there is no primary")?;
            Ok(())
        };
        if try_eventually(RECOVERY_TIMEOUT, check).await.is_err() {
            let status = self.run(0, &["status"]).await.unwrap_or_else(|status| status);
            return Err(anyhow!("the cluster did not become healthy:\n{status}"));
        }
        Ok(primary)
    }

    /// Restarts the fixture's agents when they exit, as `synapsedb up` does. Never returns.
    pub(super) async fn supervise(&self) {
        loop {
            tokio::time::sleep(SUPERVISION_INTERVAL).await;
            let Self::Local(cluster) = self else { continue };
            for node in cluster.nodes().iter().filter(|node| node.ended().is_some()) {
                node.kill_agent();
                node.start();
            }
        }
    }

    /// Creates empty lists.
    pub(super) async fn install(&self) -> Result<()> {
        self.endpoint(0, Endpoint::Write)?.try_rows(include_str!("sql/schema.sql")).await?;
        for slot in 0..self.slots() {
            let (server, sql) = (self.server(slot)?, "select count(*) from history.lists");
            let installed =
                try_eventually(RECOVERY_TIMEOUT, async || server.shows(sql, &["0"]).await);
            installed.await.map_err(|reason| anyhow!(reason))?;
        }
        Ok(())
    }

    /// Reads the lists directly from a node's server.
    pub(super) async fn lists(&self, slot: usize) -> Result<FinalLists> {
        let parse = |row: &str| {
            let [key, numbers, stamps] = row.split('|').collect::<Vec<_>>().try_into().ok()?;
            let mut stamps = array_elements(stamps);
            let list = array_elements(numbers).map(|number| {
                let (server, seconds) = stamps.next()?.rsplit_once('@')?;
                let appended_at = Time(Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?);
                Some(Element { number: number.parse().ok()?, node: node_id(server)?, appended_at })
            });
            Some((key.parse().ok()?, list.collect::<Option<_>>()?))
        };
        let rows =
            self.server(slot)?.try_rows("select key, numbers, stamps from history.lists").await?;
        let lists =
            rows.iter().map(|row| parse(row).with_context(|| format!("malformed list: {row}")));
        Ok(FinalLists { node: self.node(slot), lists: lists.collect::<Result<BTreeMap<_, _>>>()? })
    }

    /// Keeps the logs, whose location is printed.
    pub(super) fn keep_logs(&self) {
        match self {
            Self::Local(cluster) => cluster.keep(),
            Self::Hosts(hosts) => hosts.keep_logs(),
            Self::Running { .. } => {}
        }
    }

    fn server(&self, slot: usize) -> Result<Server> {
        match self {
            Self::Hosts(hosts) => Ok(hosts.server(host(slot))),
            Self::Local(_) | Self::Running { .. } => self.configured(slot, "postgres", "port"),
        }
    }

    /// The application's login at the port that a key of `agent.toml` specifies.
    fn configured(&self, slot: usize, section: &str, key: &str) -> Result<Server> {
        let config: Value =
            toml::from_str(&fs::read_to_string(self.directory(slot).join("agent.toml"))?)?;
        let address = config[section][key].to_string();
        let port = address.trim_matches('"').rsplit(':').next().unwrap_or_default().parse();
        let port = port.with_context(|| format!("{section}.{key} does not specify a port"))?;
        Ok(Server::new(format!("port {port} of node {}", self.node(slot)), port))
    }
}

/// The number of a slot's host in a [`HostCluster`].
pub(super) fn host(slot: usize) -> u8 {
    slot as u8 + 1
}

fn title(pid: u32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

fn parent(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
}
