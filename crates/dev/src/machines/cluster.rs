//! A cluster on separate hosts, which is created and operated with the commands of the manual.

use std::fs;
use std::io::{Seek as _, Write as _};
use std::ops::Deref;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use serde_json::Value;

use super::host::Host;
use super::{Machines, PASSWORD, address, in_network};
use crate::client::Server;
use crate::{Binary, eventually};

const HEALTHY_TIMEOUT: Duration = Duration::from_secs(300);
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

/// [`Machines`] with their own disks. Node n runs on host n if the hosts join in order. Methods panic on failure
/// unless they return a `Result`.
pub struct HostCluster {
    machines: Machines,
    hosts: Vec<Host>,
}

impl Deref for HostCluster {
    type Target = Machines;

    fn deref(&self) -> &Machines {
        &self.machines
    }
}

impl HostCluster {
    /// The prerequisites of [`HostCluster::new`].
    pub const REQUIREMENTS: &'static str =
        "separate hosts need root, iproute2, e2fsprogs, and TUN and loop devices";

    /// Creates empty hosts. Returns `None` if the [requirements](Self::REQUIREMENTS) are not met.
    ///
    /// # Errors
    /// A namespace or a file system cannot be created.
    pub fn new(binary: &Binary, count: u8) -> Result<Option<Self>> {
        let has_mkfs = Command::new("mkfs.ext4").arg("-V").output().is_ok();
        if !has_mkfs || !Path::new("/dev/loop-control").exists() {
            return Ok(None);
        }
        let Some(machines) = Machines::new(count)? else { return Ok(None) };
        let hosts = machines.numbers().map(|number| Host::create(&machines, number, binary.path()));
        let hosts = hosts.collect::<Result<Vec<_>>>()?;
        Ok(Some(Self { machines, hosts }))
    }

    /// The underlying machines.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Creates a healthy cluster with default settings on hosts 1 to `nodes`.
    pub async fn create(&self, nodes: u8) {
        self.up(&[]).await;
        for host in 2..=nodes {
            self.join(host, 1, &[]).await;
        }
        self.wait_healthy(1).await;
    }

    /// Creates the first node on host 1, with additional arguments for `up`.
    pub async fn up(&self, extra: &[&str]) {
        crate::shared::end_idle();
        let address = address(1);
        self.run(1, &[&["up", "--detach", "--host", address.as_str()][..], extra].concat()).await;
    }

    /// Adds `host` with a token from the host `via`. Returns both output streams of `node join`.
    pub async fn join(&self, host: u8, via: u8, extra: &[&str]) -> String {
        let token = self.run(via, &["node", "token", "--host", &address(host)]).await;
        let input = tempfile::tempfile().and_then(|mut file| {
            file.write_all(token.as_bytes())?;
            file.rewind().map(|()| file)
        });
        let mut command = self.command(host, &["node", "join", "--token", "-"]);
        command.args(extra).stdin(require(host, input));
        require(host, output(command).await).join("\n")
    }

    /// Installs a binary as a package manager does. Agents notice an update only if they were installed this way.
    pub fn install(&self, host: u8, program: &Path) {
        let installed = self.machines.directory.join(format!("bin-{host}/synapsedb"));
        require(host, crate::update::install(program, &installed));
        *self.host(host).program.lock() = installed;
    }

    /// Fails if a host's agent does not run the binary that was installed last.
    pub(crate) fn check_agent_is_current(&self, host: u8) -> Result<()> {
        let pid = fs::read_to_string(self.node_directory(host).join("agent.pid"))?;
        let running = fs::metadata(format!("/proc/{}/exe", pid.trim()))?;
        let installed = fs::metadata(self.host(host).program.lock().as_path())?;
        ensure!(running.ino() == installed.ino(), "host {host} still runs the older binary");
        Ok(())
    }

    /// Sets an environment variable for a host's later commands and the agents that they start.
    pub fn set_env(&self, host: u8, name: &str, value: &str) {
        self.host(host).environment.lock().insert(name.to_owned(), value.into());
    }

    /// A `synapsedb` command on a host.
    pub fn command(&self, host: u8, arguments: &[&str]) -> Command {
        let program = self.host(host).program.lock().clone();
        let mut command = self.program_command(host, &program);
        command.args(arguments);
        command
    }

    /// A command that runs any program with the host's environment and disk latency.
    pub fn program_command(&self, host: u8, program: &Path) -> Command {
        let mut command = self.machines.command(host, program);
        command.envs(self.host(host).environment.lock().iter());
        command
    }

    /// Runs `synapsedb` on a host, and returns its trimmed standard output.
    pub async fn run(&self, host: u8, arguments: &[&str]) -> String {
        require(host, self.try_run(host, arguments).await)
    }

    /// Like [`HostCluster::run`].
    ///
    /// # Errors
    /// The exit status and both output streams of a failed command.
    pub async fn try_run(&self, host: u8, arguments: &[&str]) -> Result<String, String> {
        match output(self.command(host, arguments)).await {
            Ok([stdout, _]) => Ok(stdout),
            Err(error) => Err(format!("synapsedb {}: {error}", arguments.join(" "))),
        }
    }

    /// Waits until `synapsedb status` succeeds on a host.
    pub async fn wait_healthy(&self, host: u8) {
        let check = async || self.try_run(host, &["status"]).await.map(drop);
        eventually("the cluster is healthy", HEALTHY_TIMEOUT, check).await;
    }

    /// Waits until a host's agent knows a primary, and returns its node ID.
    pub async fn primary(&self, host: u8) -> u8 {
        let mut primary = 0;
        eventually("there is a primary", HEALTHY_TIMEOUT, async || {
            let status = self.try_http(host, "/raft/status").await?;
            let id = status["state"]["primary"].as_u64().and_then(|id| u8::try_from(id).ok());
            primary = id.ok_or_else(|| status.to_string())?;
            Ok(())
        })
        .await;
        primary
    }

    /// Requests a JSON document from a host's agent.
    pub async fn http(&self, host: u8, path: &str) -> Value {
        require(host, self.try_http(host, path).await)
    }

    /// Like [`HostCluster::http`].
    ///
    /// # Errors
    /// The agent does not respond, or not with success and JSON.
    pub async fn try_http(&self, host: u8, path: &str) -> Result<Value, String> {
        let text = self.try_http_text(host, path).await?;
        serde_json::from_str(&text).map_err(|error| format!("GET {path} on host {host}: {error}"))
    }

    pub(crate) async fn try_http_text(&self, host: u8, path: &str) -> Result<String, String> {
        let (network, url) = (self.network(host), format!("http://127.0.0.1:8080{path}"));
        let get = move || -> Result<String> {
            // The thread of a new client inherits the namespace.
            let client = crate::http::builder().no_proxy().timeout(HTTP_TIMEOUT).build()?;
            let response = client.get(url).send()?;
            let (status, text) = (response.status(), response.text()?);
            ensure!(status.is_success(), "{status}: {text}");
            Ok(text)
        };
        let response = tokio::task::spawn_blocking(move || in_network(&network, get)).await;
        require(host, response).map_err(|error| format!("GET {path} on host {host}: {error:#}"))
    }

    /// The sum of a host's metric series that start with `prefix`.
    pub async fn metric(&self, host: u8, prefix: &str) -> f64 {
        let text = require(host, self.try_http_text(host, "/metrics").await);
        let series = text.lines().filter(|line| line.starts_with(prefix));
        series.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }

    /// A host's PostgreSQL server, for a client on that host.
    pub fn server(&self, host: u8) -> Server {
        self.local(host, "server", 5432)
    }

    /// A host's write endpoint, for a client on that host.
    pub fn write_endpoint(&self, host: u8) -> Server {
        self.local(host, "write endpoint", 5002)
    }

    /// A host's read endpoint, for a client on that host.
    pub fn read_endpoint(&self, host: u8) -> Server {
        self.local(host, "read endpoint", 5001)
    }

    /// The log of a host's agent.
    pub fn log(&self, host: u8) -> String {
        let bytes = fs::read(self.node_directory(host).join("agent.log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Delays each `fsync` and `fdatasync` on a host.
    pub fn set_sync_latency(&self, host: u8, latency: Duration) {
        self.host(host).latency.set_sync(latency);
    }

    /// Delays each read of a relation file by a host's server.
    pub fn set_read_latency(&self, host: u8, latency: Duration) {
        self.host(host).latency.set_read(latency);
    }

    /// Cuts the power of hosts simultaneously. They lose their unsynced data, and their peers are not notified.
    pub fn power_off(&self, hosts: &[u8]) {
        hosts.iter().for_each(|&host| self.machines.switch.set_off(host, true));
        hosts.iter().for_each(|&host| require(host, self.freeze(host, None, true)));
        hosts.iter().for_each(|&host| require(host, self.host(host).power_off(&self.machines)));
    }

    /// Restores a host's power without starting its node.
    pub fn boot(&self, host: u8) {
        require(host, self.host(host).boot(&self.machines));
    }

    /// Restores the power of hosts, starts their nodes concurrently, and waits until the nodes are ready.
    pub async fn power_on(&self, hosts: &[u8]) {
        hosts.iter().for_each(|&host| self.boot(host));
        join_all(hosts.iter().map(|&host| self.run(host, &["up", "--detach"]))).await;
    }

    fn host(&self, host: u8) -> &Host {
        &self.hosts[usize::from(host) - 1]
    }

    fn local(&self, host: u8, name: &str, port: u16) -> Server {
        Server {
            password: PASSWORD.to_owned(),
            network: Some(self.network(host)),
            ..Server::new(format!("the {name} of host {host}"), port)
        }
    }
}

/// The standard output and the standard error of a command that succeeds.
async fn output(command: Command) -> Result<[String; 2], String> {
    let mut command = tokio::process::Command::from(command);
    let output = command.kill_on_drop(true).output().await.map_err(|error| error.to_string())?;
    let streams = [&output.stdout, &output.stderr]
        .map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
    if output.status.success() {
        Ok(streams)
    } else {
        Err(format!("{}\n{}", output.status, streams.join("\n")))
    }
}

fn require<T>(host: u8, result: Result<T, impl std::fmt::Display>) -> T {
    result.unwrap_or_else(|error| panic!("host {host}: {error:#}"))
}
