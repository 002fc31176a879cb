//! The cluster under test, laid out by `synapsedb init`, with its agents as child processes. Everything is stopped and
//! removed on drop; after a failure the data is kept and its path is printed.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::binary::Binary;
use crate::client::Server;
use crate::digest;
use crate::eventually::{eventually, try_eventually};
use crate::node::Node;
use crate::ports::PortBase;
use crate::reaper::Reaper;
use crate::{place, postgres, shared, template};

/// How long a new cluster may take until every node is ready, allowing for other load on the machine.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the nodes may take until they hold the same rows.
pub const EQUAL_TIMEOUT: Duration = Duration::from_secs(300);

/// The specification of a cluster to create.
pub(crate) struct Layout {
    binary: Binary,
    nodes: u16,
}

impl Layout {
    pub(crate) fn new(binary: Binary, nodes: u16) -> Self {
        Self { binary, nodes }
    }

    /// Lays the cluster out in a new directory.
    pub(crate) fn make(self) -> Result<Cluster> {
        let ports = PortBase::take(self.nodes)?;
        let parent = if self.binary.quick { place::folder() } else { std::env::temp_dir() };
        let folder = tempfile::Builder::new().prefix("synapsedb-test-").tempdir_in(parent)?;
        // Under root, the servers run as another user, who must be able to traverse the directory.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755))?;
        let data = folder.keep();
        let reaper = Arc::new(Reaper::start(&data)?);
        let node = |number| Node::new(&self.binary, &data, &ports, number, self.nodes, &reaper);
        let nodes = (1..=self.nodes).map(node).collect();
        let cluster = Cluster {
            binary: self.binary.clone(),
            nodes,
            last: self.nodes,
            data,
            ports,
            reaper,
            kept: AtomicBool::new(false),
        };
        let text = cluster.data.to_str().context("the temporary directory has a name in UTF-8")?;
        let (count, base) = (self.nodes.to_string(), cluster.ports.get().to_string());
        let mut arguments =
            vec!["init", "--data", text, "--nodes", &count, "--port-base", &base, "--json"];
        let programs = cluster.data.join("programs");
        // If PostgreSQL is installed elsewhere, the agents find it and create every server from scratch.
        let copied = self.binary.quick && postgres::programs(None).is_ok();
        if copied {
            arguments.extend(["--bin-dir", programs.to_str().context("a name in UTF-8")?]);
        }
        self.binary.output(&arguments)?;
        if !self.binary.default_durability {
            cluster.nodes.iter().for_each(|node| relax_durability(node, self.nodes));
        }
        if !self.binary.default_routing {
            cluster.nodes.iter().for_each(pool_and_write_anywhere);
        }
        if copied {
            template::programs(&programs)?;
            cluster.nodes.iter().try_for_each(template::set_password)?;
            if let Some(schema) = self.binary.schema {
                template::add_database(&programs, &cluster.nodes, &schema())?;
            }
        }
        Ok(cluster)
    }
}

/// Configures a node as [`Binary::with_default_durability`] describes. Nodes that join later inherit the settings.
fn relax_durability(node: &Node, nodes: u16) {
    let endpoint_class = if nodes >= 3 { "quorum" } else { "local" };
    node.configure("replication.durability.class", "local");
    node.configure("replication.durability.endpoint_class", endpoint_class);
    node.configure("replication.durability.on_lost_quorum", "block");
}

/// Configures a node as [`Binary::with_default_routing`] describes.
fn pool_and_write_anywhere(node: &Node) {
    node.configure("router.pool_mode", "transaction");
    node.configure("router.read_route", "any");
    node.configure("router.consistency", "session");
    node.configure("postgres.max_connections", 400);
}

/// A cluster under test.
pub struct Cluster {
    binary: Binary,
    nodes: Vec<Node>,
    /// The highest node number assigned so far.
    last: u16,
    data: PathBuf,
    ports: PortBase,
    reaper: Arc<Reaper>,
    kept: AtomicBool,
}

impl Cluster {
    /// Starts every agent that does not run and waits until all nodes are ready.
    ///
    /// # Panics
    /// When they do not become ready, with the reason.
    pub async fn start(&self) {
        shared::end_idle();
        for node in &self.nodes {
            if node.agent_pid().is_none() {
                node.start();
            }
        }
        self.wait_ready().await;
    }

    /// Waits until all nodes report that they are ready and accept the application's sessions.
    ///
    /// # Panics
    /// When they do not, with the reason.
    pub async fn wait_ready(&self) {
        eventually("every node is ready", READY_TIMEOUT, async || {
            for node in &self.nodes {
                node.ready().await?;
                node.shows("select 1", &["1"]).await?;
            }
            Ok(())
        })
        .await;
    }

    /// The node `number`, from 1.
    ///
    /// # Panics
    /// When no node has that number.
    pub fn node(&self, number: u16) -> &Node {
        match self.nodes.iter().find(|node| node.number() == number) {
            Some(node) => node,
            None => panic!("there is no node {number}"),
        }
    }

    /// Adds a node with `synapsedb node join` and starts its agent. Does not wait until it has caught up.
    ///
    /// # Panics
    /// When the command fails, with its error output.
    pub fn join(&mut self, source: Option<u16>) -> u16 {
        self.join_with(source, |_| {})
    }

    /// As [`Cluster::join`]; `configure` changes the configuration of the node before its agent starts.
    ///
    /// # Panics
    /// When the command fails, with its error output.
    pub fn join_with(&mut self, source: Option<u16>, configure: impl FnOnce(&Node)) -> u16 {
        let from = source.map(|source| source.to_string());
        let mut arguments = vec!["node", "join", "--timeout", "120"];
        arguments.extend(from.iter().flat_map(|from| ["--source", from.as_str()]));
        self.command(&arguments);
        let exists = |number: &u16| self.data.join(format!("node-{number}")).is_dir();
        let number = (self.last + 1..u16::MAX).find(exists).expect("the join created a directory");
        let node = Node::new(&self.binary, &self.data, &self.ports, number, number, &self.reaper);
        configure(&node);
        node.start();
        self.nodes.push(node);
        self.last = number;
        number
    }

    /// Runs a subcommand on this cluster and returns its output.
    ///
    /// # Panics
    /// When the command fails, with its error output.
    pub fn command(&self, arguments: &[&str]) -> String {
        let data = self.data.to_string_lossy();
        match self.binary.output(&[arguments, &["--data", &data]].concat()) {
            Ok(text) => text,
            Err(error) => panic!("{error:#}"),
        }
    }

    /// Removes a node that has left the cluster from the fixture, and stops its processes.
    pub fn forget(&mut self, number: u16) {
        self.node(number).end();
        self.nodes.retain(|node| node.number() != number);
    }

    /// Makes the nodes and the endpoints connect to another database.
    pub fn use_database(&mut self, name: &str) {
        self.nodes.iter_mut().for_each(|node| node.use_database(name));
    }

    fn endpoint(&self, name: &str, port: u16) -> Server {
        Server::new(name, port).in_database(&self.nodes[0].server().database)
    }

    /// All nodes in order.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The router's endpoint for reads.
    pub fn read_endpoint(&self) -> Server {
        self.endpoint("the read endpoint", self.ports.read())
    }

    /// The router's endpoint for writes.
    pub fn write_endpoint(&self) -> Server {
        self.endpoint("the write endpoint", self.ports.write())
    }

    /// Gives each router its own write endpoint instead of the shared one, before the agents are started.
    pub(crate) fn separate_write_endpoints(&self) -> Vec<Server> {
        let separate = |node: &Node| {
            let port = self.ports.postgres(self.last + node.number());
            node.configure("router.write_listen", format!("127.0.0.1:{port}"));
            self.endpoint(&format!("the write endpoint of node {}", node.number()), port)
        };
        self.nodes.iter().map(separate).collect()
    }

    /// Switches the router's split endpoint on, before the agents are started.
    pub fn switch_split_on(&self) {
        for node in &self.nodes {
            node.configure("router.split_listen", format!("127.0.0.1:{}", self.ports.split()));
        }
    }

    /// The router's endpoint for reads and writes, if it is switched on.
    pub fn split_endpoint(&self) -> Server {
        self.endpoint("the split endpoint", self.ports.split())
    }

    /// The directory that holds everything of the cluster.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The ports of the cluster.
    pub fn ports(&self) -> &PortBase {
        &self.ports
    }

    /// The binary that runs the cluster.
    pub fn binary(&self) -> &Binary {
        &self.binary
    }

    /// Waits until a query shows exactly these rows on every node.
    ///
    /// # Panics
    /// When a node still returns other rows after [`EQUAL_TIMEOUT`].
    pub async fn all_show(&self, sql: &str, expected: &[&str]) {
        eventually(&format!("every node shows {expected:?}\n  {sql}"), EQUAL_TIMEOUT, async || {
            for node in &self.nodes {
                node.shows(sql, expected).await?;
            }
            Ok(())
        })
        .await;
    }

    /// Waits until a query shows the same rows on every node as it shows on node `number` now.
    ///
    /// # Panics
    /// When a node still returns other rows after [`EQUAL_TIMEOUT`].
    pub async fn all_show_as(&self, number: u16, sql: &str) {
        let rows = self.node(number).rows(sql).await;
        let rows: Vec<_> = rows.iter().map(String::as_str).collect();
        self.all_show(sql, &rows).await;
    }

    /// Waits until all nodes have the same tables with the same rows.
    ///
    /// # Panics
    /// When they still differ after [`EQUAL_TIMEOUT`], with the tables and the first rows that differ.
    pub async fn assert_equal_rows(&self) {
        if let Err(reason) = self.equal_rows_within(EQUAL_TIMEOUT).await {
            panic!("the nodes differ: {reason}\n{}", digest::first_differences(&self.nodes).await);
        }
    }

    /// Waits at most `limit` until all nodes have the same tables with the same rows.
    ///
    /// # Errors
    /// Which tables still differ.
    pub async fn equal_rows_within(&self, limit: Duration) -> Result<(), String> {
        try_eventually(limit, async || digest::compare(&self.nodes).await).await
    }

    /// Stops every agent cleanly, and with it its server.
    ///
    /// # Panics
    /// When an agent does not stop in time or does not stop cleanly.
    pub fn stop(&self) {
        for node in &self.nodes {
            node.stop();
        }
    }

    /// Keeps the data after the cluster is dropped.
    pub fn keep(&self) {
        self.kept.store(true, Ordering::Relaxed);
        self.reaper.keep();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let kept = self.kept.load(Ordering::Relaxed) || std::thread::panicking();
        if kept {
            self.nodes.iter().for_each(Node::end);
        } else {
            self.nodes.iter().for_each(Node::end_at_once);
            self.nodes.iter().for_each(Node::wait_ended);
        }
        self.reaper.finish();
        if kept {
            eprintln!("the data of the failed cluster is kept in {}", self.data.display());
        } else if let Err(error) = fs::remove_dir_all(&self.data) {
            eprintln!("the data in {} is left behind: {error}", self.data.display());
        }
    }
}
