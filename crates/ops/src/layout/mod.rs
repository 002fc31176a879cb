//! The cluster directory: the nodes, their ports and the locations of their files. Either all nodes run on one host, or
//! each node runs on a dedicated host, which has `cluster.json` and that node's directory.
//!
//! `DATA/cluster.json` is written first, to record the intended layout, and again when all the files that it describes
//! exist. Each node directory is created under a temporary name and renamed, so it is either complete or absent. An
//! interrupted [`init`] is completed by the next call.

mod agent_toml;
pub(crate) mod config_cache;
mod create;
mod hosts;
mod labels;
mod node_files;
pub mod ports;
mod token;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::write_json;
use synapsedb_cluster::tls::CaDirectory;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, MemberStatus};

pub use create::{TlsFiles, init};
pub use hosts::{Host, InvalidHost};
pub use labels::LabelOptions;
pub(crate) use node_files::check_listen_addresses;
pub use node_files::{identity, prepare_node, save, write_bin_dir, write_identity, write_members};
pub(crate) use node_files::{lock_directory, remove_node};
pub use ports::Ports;
pub use token::{
    AcceptedToken, accept_token, assigned_ids, create_token, record_assigned_id,
    refuse_unfinished_join,
};

/// The file that marks a directory as a cluster directory.
pub const CLUSTER_FILE: &str = "cluster.json";
/// The audit log of the commands that were run on this host.
pub const AUDIT_FILE: &str = "audit.log";

/// The format of `cluster.json` that this version writes.
const FORMAT: u32 = 1;

/// The options for creating a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's directory, absolute.
    pub data: PathBuf,
    /// How many nodes, 1 to 16.
    pub nodes: u16,
    /// The host of each node; empty if all nodes run on this machine.
    pub hosts: Vec<Host>,
    /// The base port; `None` for the default ports.
    pub port_base: Option<u16>,
    /// The port of the split endpoint, if any.
    pub split_port: Option<u16>,
    /// The directory of PostgreSQL's binaries; `None` to detect it.
    pub bin_dir: Option<PathBuf>,
    /// The password of the role `synapsedb`; `None` for the development default.
    pub password: Option<String>,
}

/// A cluster, as recorded in `cluster.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cluster {
    /// The format of the file.
    format: u32,
    /// Whether everything that the file describes has been created.
    complete: bool,
    /// The cluster's identity.
    pub cluster_id: uuid::Uuid,
    /// The restore that created the cluster's data; see [`Identity::restored`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<uuid::Uuid>,
    /// A display name.
    pub name: String,
    /// The port of the read endpoint.
    pub read_port: u16,
    /// The port of the write endpoint.
    pub write_port: u16,
    /// The port of the split endpoint, if the cluster was created with one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_port: Option<u16>,
    /// The base port; `None` for the default ports.
    pub port_base: Option<u16>,
    /// The requested directory of binaries; `None` to detect it.
    pub bin_dir: Option<PathBuf>,
    /// Whether the role has the development default password.
    pub default_password: bool,
    /// The SCRAM verifier of the role's password, the same on all nodes.
    role_verifier: String,
    /// The API token that authorizes changes over HTTP. Clusters of earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    http_token: Option<String>,
    /// Whether the configuration of new nodes sets `router.enforce_fetch_rows_max`. False in clusters of earlier
    /// versions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    limits_fetches: bool,
    /// The nodes, node 1 first.
    pub nodes: Vec<Node>,
    /// The cluster's directory: where the file was found.
    #[serde(skip)]
    pub data: PathBuf,
}

/// A node of a [`Cluster`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The node ID.
    pub id: NodeId,
    /// The unique ID of the node's data.
    pub uuid: uuid::Uuid,
    /// The node's ports, on 127.0.0.1 or its host.
    pub ports: Ports,
    /// The directory of the server's Unix-domain socket.
    pub socket_dir: PathBuf,
    /// The node's dedicated host; `None` for this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Host>,
    /// The cluster's API token, copied from the top level of the file.
    #[serde(skip)]
    pub http_token: Option<String>,
    /// The cluster directory on this host, which has the CA certificate for requests to the agent.
    #[serde(skip)]
    pub cluster_dir: PathBuf,
    /// The database that requests to the agent concern, if not the main database.
    #[serde(skip)]
    pub database: Option<String>,
}

impl Cluster {
    /// The nodes that run on this machine.
    pub fn here(&self) -> Vec<&Node> {
        let is_here =
            |node: &&Node| node.host.is_none() || self.node_dir(node.id).is_dir() && node.is_here();
        self.nodes.iter().filter(is_here).filter(|node| !self.is_lost(node)).collect()
    }

    /// The first node on this host.
    pub fn first_here(&self) -> Result<&Node> {
        self.here().first().copied().context("no node of the cluster is on this host")
    }

    /// Whether a node of a single-host cluster has lost its directory.
    pub fn is_lost(&self, node: &Node) -> bool {
        self.complete
            && node.host.is_none()
            && !self.node_dir(node.id).join("identity.json").is_file()
    }

    /// Adopts the members and their addresses from the cluster state. Applies only to nodes on dedicated hosts. Returns
    /// whether anything changed.
    pub fn learn(&mut self, state: &ClusterState) -> bool {
        let Some(first) = self.nodes.first().cloned().filter(|_| self.is_spread()) else {
            return false;
        };
        let before = self.nodes.clone();
        self.nodes.retain(|node| {
            // A node that has not joined yet is not in the cluster state.
            state.members.get(&node.id).is_none_or(|known| known.status != MemberStatus::Removed)
        });
        for (id, member) in state.present() {
            if self.nodes.iter().any(|node| node.id == id) {
                continue;
            }
            let Some((agent, _)) = member.addresses.http.rsplit_once(':') else { continue };
            let own = format!("{agent}:{}", first.ports.postgres);
            let server = Some(member.addresses.postgres.clone()).filter(|server| *server != own);
            let host = Host { agent: agent.to_owned(), server };
            let uuid = member.uuid.parse().unwrap_or_default();
            self.nodes.push(Node { id, uuid, host: Some(host), ..first.clone() });
        }
        self.nodes.sort_by_key(|node| node.id);
        self.nodes != before
    }

    /// Adopts the members and their addresses from the state of a running cluster, and returns whether any has changed.
    pub(crate) fn refresh(&mut self, state: &ClusterState) -> bool {
        self.learn(state) | self.follow_moves(state)
    }

    /// Adopts the registered addresses of the nodes on other hosts, and returns whether any has changed. The node on
    /// this host determines its own address.
    fn follow_moves(&mut self, state: &ClusterState) -> bool {
        let before = self.clone();
        for node in &mut self.nodes {
            let registered = state
                .members
                .get(&node.id)
                .and_then(|member| member.addresses.http.rsplit_once(':'));
            if let Some((name, _)) = registered
                && name != node.host_name()
                && !(before.node_dir(node.id).is_dir() && node.is_here())
                && let Some(host) = &mut node.host
            {
                host.move_to(name);
            }
        }
        self.nodes != before.nodes
    }

    /// The nodes' dedicated hosts, in node order.
    pub fn hosts(&self) -> Vec<Host> {
        self.nodes.iter().filter_map(|node| node.host.clone()).collect()
    }

    /// Whether each node has a dedicated host, on which its agent is started externally.
    pub fn is_spread(&self) -> bool {
        self.nodes.iter().any(|node| node.host.is_some())
    }

    /// The directory of the CA key on this host.
    pub fn ca_dir(&self) -> CaDirectory {
        CaDirectory(self.data.join("ca"))
    }

    /// The directory of a node.
    pub fn node_dir(&self, node: NodeId) -> PathBuf {
        self.data.join(format!("node-{node}"))
    }

    /// The node with this ID.
    ///
    /// # Errors
    /// The cluster has no such node. The error lists the existing nodes.
    pub fn node(&self, number: u16) -> Result<&Node> {
        self.nodes.iter().find(|node| node.id.get() == number).with_context(|| {
            format!(
                "node {number} does not exist; the cluster in {} has nodes {}",
                self.data.display(),
                self.nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(", ")
            )
        })
    }

    /// The pid and lock file of the supervisor.
    pub fn supervisor_pid_file(&self) -> PathBuf {
        self.data.join("supervisor.pid")
    }

    /// The layout with every path spelled out, for tools.
    pub fn to_json(&self) -> serde_json::Value {
        let nodes: Vec<_> = self
            .nodes
            .iter()
            .map(|node| {
                let dir = self.node_dir(node.id);
                serde_json::json!({
                    "id": node.id, "uuid": node.uuid, "ports": node.ports, "dir": dir,
                    "socket_dir": node.socket_dir, "config": dir.join("agent.toml"),
                    "agent_log": dir.join("agent.log"), "agent_pid": dir.join("agent.pid"),
                    "postgres_log": dir.join("postgres.log"), "pgdata": dir.join("pgdata"),
                    "agent_password_file": dir.join("secrets/agent.password"),
                })
            })
            .collect();
        serde_json::json!({
            "data": self.data, "cluster_id": self.cluster_id, "name": self.name,
            "read_port": self.read_port, "write_port": self.write_port, "split_port": self.split_port,
            "port_base": self.port_base,
            "database": "synapsedb", "role": "synapsedb", "default_password": self.default_password,
            "nodes": nodes,
        })
    }
}

/// Reads the cluster of a directory; `None` when there is none.
///
/// # Errors
/// When `cluster.json` cannot be read or was not written by this or an earlier version.
pub fn find(data: &Path) -> Result<Option<Cluster>> {
    let path = data.join(CLUSTER_FILE);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(error).with_context(|| {
                format!(
                    "could not read {}; run the command as the user who created the cluster",
                    path.display()
                )
            });
        }
    };
    let mut cluster: Cluster = serde_json::from_str(&text)
        .with_context(|| format!("{} is not a SynapseDB cluster file", path.display()))?;
    if cluster.format != FORMAT {
        bail!(
            "{} has format {}, but this version supports format {FORMAT}; nothing was changed. Use the version that \
             created the cluster",
            path.display(),
            cluster.format
        );
    }
    cluster.data = data.to_owned();
    for node in &mut cluster.nodes {
        node.http_token.clone_from(&cluster.http_token);
        data.clone_into(&mut node.cluster_dir);
    }
    Ok(Some(cluster))
}

/// Reads the complete cluster of a directory.
///
/// # Errors
/// The directory has no cluster, its creation was interrupted, or all node directories are missing.
pub fn load(data: &Path) -> Result<Cluster> {
    let cluster = find(data)?.with_context(|| {
        format!("there is no cluster in {}; `synapsedb up --data DIR` creates one", data.display())
    })?;
    if !cluster.complete {
        bail!(
            "the creation of the cluster in {} was interrupted; `synapsedb up` or `synapsedb init` finishes it",
            data.display()
        );
    }
    if cluster.nodes.iter().all(|node| cluster.is_lost(node)) {
        bail!(
            "the directories of all nodes in {} are missing or incomplete (no identity.json); nothing was changed. \
             Mount them, or restore a backup into a new directory with `synapsedb restore --from`",
            data.display()
        );
    }
    Ok(cluster)
}

/// Reads a node's `identity.json`, or writes `fresh` if `dir` has no node state yet.
///
/// # Errors
/// When the file is damaged, belongs to another cluster or node, or is missing although data exists: a node that lost
/// its identity must not join as if it were new. Nothing is changed then.
pub fn identity_of(dir: &Path, fresh: &Identity) -> Result<Identity> {
    let path = dir.join("identity.json");
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            for state in ["raft", "spool", "pgdata"] {
                if dir.join(state).exists() {
                    bail!(
                        "{} is missing, but {} exists: this node lost its identity; nothing was changed. Restore the \
                         file, or empty the directory to create a new node",
                        path.display(),
                        dir.join(state).display()
                    );
                }
            }
            std::fs::create_dir_all(dir)
                .with_context(|| format!("could not create directory {}", dir.display()))?;
            write_json(&path, fresh, 0o644)?;
            return Ok(fresh.clone());
        }
        Err(error) => {
            return Err(error).with_context(|| format!("could not read {}", path.display()));
        }
    };
    let known: Identity = serde_json::from_str(&text).with_context(|| {
        format!("{} is corrupt; nothing was changed. Restore the file from a copy", path.display())
    })?;
    if known.cluster_id != fresh.cluster_id || known.node != fresh.node {
        bail!(
            "{} belongs to node {} of cluster {}, but the configuration specifies node {} of cluster {}; nothing was \
             changed. Correct node.id, cluster.id or node.data_dir",
            path.display(),
            known.node,
            known.cluster_id,
            fresh.node,
            fresh.cluster_id
        );
    }
    Ok(known)
}

#[cfg(test)]
mod tests;
