//! Adds a node to a cluster directory, and reads and updates `cluster.json` and the files of a node.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use rustix::fs::{FlockOperation, flock};
use synapsedb_cluster::os::files::{rewrite_atomic, write_atomic, write_json};
use synapsedb_cluster::os::pid_file;
use synapsedb_core::ids::{Incarnation, NodeId};

use super::create::{TlsFiles, create_node_with, socket_dir, write_tls_files};
use super::{CLUSTER_FILE, Cluster, Identity, Node, agent_toml, ports};

/// Creates the directory of a new node, with the agent password of `source`, whose server it will copy. Reuses the
/// files of an interrupted call. `cluster.json` is not changed: [`save`] does that when the node has its data.
///
/// # Errors
/// A port is in use, or a write fails.
pub fn prepare_node(
    cluster: &Cluster,
    id: NodeId,
    source: NodeId,
    tls_files: impl FnOnce() -> Result<TlsFiles>,
) -> Result<Cluster> {
    if cluster.is_spread() {
        bail!(
            "cannot add a local node to the multi-host cluster in {}. Nothing was changed. Create a token with \
             `synapsedb node token --host HOST`, and join from that host",
            cluster.data.display()
        );
    }
    let plan = ports::plan(id.slot(), cluster.port_base)?;
    let (_, ports) = *plan.nodes.last().context("a plan has nodes")?;
    let alone = ports::Plan { nodes: vec![(id, ports)], ..plan };
    // The endpoints are shared by all nodes.
    // A node that is catching up has its ports already.
    let running = pid_file::holder(&cluster.node_dir(id).join("agent.pid")).map(|_| id);
    let taken = alone.taken(running.as_slice());
    let shared = [cluster.read_port, cluster.write_port, ports::stats(cluster.port_base)];
    let own = |port: u16| !shared.contains(&port);
    let taken: Vec<_> = taken.iter().filter(|taken| own(taken.port)).collect();
    if !taken.is_empty() {
        let list: Vec<String> = taken.iter().map(|taken| format!("  {taken}")).collect();
        bail!(
            "ports are already in use, nothing was created:\n{}\nstop these processes",
            list.join("\n")
        );
    }
    let socket_dir = socket_dir(&cluster.data, cluster.cluster_id, id, ports.postgres);
    let http_token = cluster.http_token.clone();
    let mut node = Node {
        id,
        uuid: uuid::Uuid::new_v4(),
        ports,
        socket_dir,
        host: None,
        http_token,
        database: None,
        cluster_dir: cluster.data.clone(),
    };
    let dir = cluster.node_dir(id);
    if let Ok(text) = std::fs::read_to_string(dir.join("identity.json")) {
        let known: Identity = serde_json::from_str(&text)
            .with_context(|| format!("{} is corrupt", dir.join("identity.json").display()))?;
        node.uuid = known.uuid;
    }
    let mut grown = cluster.clone();
    grown.nodes.retain(|known| known.id != id);
    grown.nodes.push(node.clone());
    create_node_with(&grown, &node, |tls| write_tls_files(tls, &tls_files()?))?;
    let password = cluster.node_dir(source).join("secrets/agent.password");
    let password = std::fs::read(&password)
        .with_context(|| format!("could not read {}", password.display()))?;
    write_atomic(&dir.join("secrets/agent.password"), &password, 0o600)?;
    Ok(grown)
}

/// Writes `cluster.json`.
///
/// # Errors
/// The write fails. The old file is then unchanged.
pub fn save(cluster: &Cluster) -> Result<()> {
    write_json(&cluster.data.join(CLUSTER_FILE), cluster, 0o600)
}

/// Deletes a node from `cluster.json`, and preserves the changes of concurrent commands.
pub(crate) fn remove_node(cluster: &Cluster, id: NodeId) -> Result<()> {
    let _lock = lock_directory(&cluster.data)?;
    let mut current = super::find(&cluster.data)?.unwrap_or_else(|| cluster.clone());
    current.nodes.retain(|node| node.id != id);
    save(&current)
}

/// Serializes the removals and restores of this host, which share `cluster.json`, until the file is dropped.
pub(crate) fn lock_directory(data: &Path) -> Result<File> {
    let failed = || format!("could not lock directory {}", data.display());
    let directory = File::open(data).with_context(failed)?;
    flock(&directory, FlockOperation::LockExclusive).with_context(failed)?;
    Ok(directory)
}

/// Writes a node's `identity.json`.
///
/// # Errors
/// The write fails. The old file is then unchanged.
pub fn write_identity(cluster: &Cluster, identity: &Identity) -> Result<()> {
    write_json(&cluster.node_dir(identity.node).join("identity.json"), identity, 0o644)
}

/// Updates the member list in a node's `agent.toml`, and preserves everything else.
///
/// # Errors
/// The file is missing, damaged or cannot be written. It is then unchanged.
pub fn write_members(cluster: &Cluster, node: NodeId) -> Result<()> {
    edit_configuration(cluster, node, |text| agent_toml::with_members(text, cluster))
}

/// Checks that this host has the addresses on which a node would listen after [`write_members`].
pub(crate) fn check_listen_addresses(cluster: &Cluster, node: NodeId) -> Result<()> {
    let path = cluster.node_dir(node).join("agent.toml");
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("could not read {}", path.display()))?;
    let check = || {
        let text = agent_toml::with_members(&text, cluster)?;
        agent_toml::check_listen_addresses(&text)?;
        agent_toml::check_api_address(&text, cluster.node(node.get())?.host_name())
    };
    check().with_context(|| path.display().to_string())
}

/// Sets the directory of PostgreSQL's binaries in a node's `agent.toml`.
///
/// # Errors
/// As [`write_members`].
pub fn write_bin_dir(cluster: &Cluster, node: NodeId, dir: &std::path::Path) -> Result<()> {
    edit_configuration(cluster, node, |text| {
        let mut document: toml_edit::DocumentMut = text.parse()?;
        document["postgres"]["bin_dir"] = toml_edit::value(dir.display().to_string());
        Ok(document.to_string())
    })
}

fn edit_configuration(
    cluster: &Cluster,
    node: NodeId,
    edit: impl FnOnce(&str) -> Result<String>,
) -> Result<()> {
    let path = cluster.node_dir(node).join("agent.toml");
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("could not read {}", path.display()))?;
    let text = edit(&text).with_context(|| format!("{} is corrupt", path.display()))?;
    rewrite_atomic(&path, text.as_bytes())
}

/// Reads a node's `identity.json`.
///
/// # Errors
/// The file is missing or damaged.
pub fn identity(cluster: &Cluster, node: NodeId) -> Result<Identity> {
    let path = cluster.node_dir(node).join("identity.json");
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("could not read {}", path.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is corrupt", path.display()))
}

impl Node {
    /// The identity of the node's first incarnation.
    pub fn first_identity(&self, cluster: &Cluster) -> Identity {
        Identity {
            cluster_id: cluster.cluster_id,
            node: self.id,
            uuid: self.uuid,
            incarnation: Incarnation::FIRST,
            restored: cluster.restored,
        }
    }
}
