//! The join token: a file with everything that a host needs to join a multi-host cluster. It never contains the CA
//! key.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files::{make_dir, remove, write_atomic, write_json};
use synapsedb_cluster::postgres;
use synapsedb_cluster::tls::authority::NODE_CERTIFICATE;
use synapsedb_core::ids::NodeId;
use uuid::Uuid;

use super::create::{TlsFiles, create_node_with, refuse_foreign, socket_dir, write_tls_files};
use super::{CLUSTER_FILE, Cluster, Host, Node};

/// The format of the file that this version writes.
const FORMAT: u32 = 1;
/// The prefix of the files in the CA directory that record the IDs of the tokens created on this host.
const GIVEN: &str = "given-";
/// In a node's directory: the node's data must come from a copy. The first agent that finds the copy removes the file.
const JOIN_MARKER: &str = "join.pending";

/// The contents of the file. The token is a secret, because its holder can become a node of the cluster.
#[derive(Serialize, Deserialize)]
pub struct JoinToken {
    format: u32,
    /// The cluster, including the joining node.
    cluster: Cluster,
    /// The joining node.
    node: NodeId,
    /// The source node, whose server is copied.
    source: NodeId,
    /// Whether the operator has chosen the source. Tokens of earlier releases lack this field.
    #[serde(default)]
    is_source_explicit: bool,
    /// The password of the agent's role on the copy.
    source_password: String,
    /// The files of the directory `tls`, by their names.
    tls: TlsFiles,
}

/// The result of accepting a join token on this host.
pub struct AcceptedToken {
    /// The cluster as this machine knows it.
    pub cluster: Cluster,
    /// The joining node.
    pub node: NodeId,
    /// The source node, whose server is copied.
    pub source: NodeId,
    /// Whether the operator has chosen the source.
    pub is_source_explicit: bool,
}

/// Creates the token of `node` on `host`, which copies `source`, or by default node `local`. The agent's role gets the
/// password of node `local`.
///
/// # Errors
/// The password of `local` is not on this host.
pub fn create_token(
    cluster: &Cluster,
    node: NodeId,
    host: Host,
    source: Option<NodeId>,
    local: NodeId,
    tls: TlsFiles,
) -> Result<String> {
    let password = cluster.node_dir(local).join("secrets/agent.password");
    let source_password = std::fs::read_to_string(&password)
        .with_context(|| format!("could not read {}", password.display()))?;
    let first = cluster.nodes.first().context("the cluster has no nodes")?;
    let mut grown = cluster.clone();
    grown.nodes.retain(|known| known.id != node);
    grown.nodes.push(Node {
        id: node,
        uuid: Uuid::new_v4(),
        ports: first.ports,
        socket_dir: Default::default(),
        host: Some(host),
        http_token: None,
        database: None,
        cluster_dir: cluster.data.clone(),
    });
    let (is_source_explicit, source) = (source.is_some(), source.unwrap_or(local));
    let token = JoinToken {
        format: FORMAT,
        cluster: grown,
        node,
        source,
        is_source_explicit,
        source_password,
        tls,
    };
    Ok(serde_json::to_string(&token)?)
}

/// The IDs of the tokens created on this host, each with its host. Unlike the reservations in Raft, they include those
/// of earlier releases and outlast a restore.
///
/// # Errors
/// A file is unreadable.
pub fn assigned_ids(cluster: &Cluster) -> Result<BTreeMap<NodeId, String>> {
    let mut assigned = BTreeMap::new();
    for entry in std::fs::read_dir(cluster.ca_dir().0).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(node) = name.strip_prefix(GIVEN).and_then(|id| id.parse::<NodeId>().ok()) {
            assigned.insert(node, std::fs::read_to_string(entry.path())?.trim().to_owned());
        }
    }
    Ok(assigned)
}

/// Adds to [`assigned_ids`].
///
/// # Errors
/// The file cannot be written.
pub fn record_assigned_id(cluster: &Cluster, node: NodeId, host: &str) -> Result<()> {
    let directory = cluster.ca_dir();
    let _lock = directory.lock()?;
    write_atomic(&directory.0.join(format!("{GIVEN}{node}")), format!("{host}\n").as_bytes(), 0o600)
}

/// Creates the directory of the token's node, reusing the files of an interrupted call.
///
/// # Errors
/// The text is not a valid token, `data` contains something else, or a write fails.
pub fn accept_token(text: &str, data: &Path) -> Result<AcceptedToken> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let token: JoinToken = serde_json::from_str(text)
        .context("invalid join token; create one with `synapsedb node token` and copy all of it")?;
    let JoinToken { format, mut cluster, node, source, is_source_explicit, source_password, tls } =
        token;
    if format != FORMAT {
        bail!(
            "the token has format {format}, but this version supports format {FORMAT}: use the same version on all \
             hosts"
        );
    }
    match super::find(data)? {
        Some(found) if found.cluster_id == cluster.cluster_id && found.node_dir(node).is_dir() => {
            // The server has its password, and the token's addresses might be outdated.
            if found.node_dir(node).join("pgdata").exists() {
                return Ok(AcceptedToken { cluster: found, node, source, is_source_explicit });
            }
        }
        // The host can have belonged to the cluster before.
        Some(found) if found.cluster_id == cluster.cluster_id => refuse_other_node(&found, node)?,
        Some(found) => bail!(
            "{} already holds cluster {}; nothing was changed, choose another --data directory",
            data.display(),
            found.cluster_id
        ),
        None => refuse_foreign(data)?,
    }
    data.clone_into(&mut cluster.data);
    make_dir(data, 0o755)?;
    for node in &mut cluster.nodes {
        node.socket_dir = socket_dir(data, cluster.cluster_id, node.id, node.ports.postgres);
        node.http_token.clone_from(&cluster.http_token);
        data.clone_into(&mut node.cluster_dir);
    }
    // A join can be resumed with a second token for the same host.
    if let Ok(identity) = super::identity(&cluster, node)
        && let Some(joining) = cluster.nodes.iter_mut().find(|known| known.id == node)
    {
        joining.uuid = identity.uuid;
    }
    create_node_with(&cluster, cluster.node(node.get())?, |dir| {
        write_tls_files(dir, &tls)?;
        write_atomic(&dir.with_file_name(JOIN_MARKER), b"", 0o644)
    })?;
    // The first token may have been one for a signing request.
    let tls_dir = cluster.node_dir(node).join("tls");
    if tls.contains_key(NODE_CERTIFICATE) && !tls_dir.join(NODE_CERTIFICATE).exists() {
        write_tls_files(&tls_dir, &tls)?;
    }
    let password = cluster.node_dir(node).join("secrets/agent.password");
    write_atomic(&password, source_password.trim().as_bytes(), 0o600)?;
    write_json(&data.join(CLUSTER_FILE), &cluster, 0o600)?;
    Ok(AcceptedToken { cluster, node, source, is_source_explicit })
}

/// Keeps an agent from initializing an empty server for a node whose join was interrupted, for example by a reboot.
///
/// # Errors
/// The node in `dir` has no data yet.
pub fn refuse_unfinished_join(dir: &Path, server: &postgres::Config) -> Result<()> {
    let marker = dir.join(JOIN_MARKER);
    if marker.exists() && server.mode == postgres::Mode::Managed && !server.data_dir.exists() {
        bail!(
            "cannot start the node in {}: its join has not copied the data yet. Nothing was changed. Repeat \
             `synapsedb node join --token FILE`",
            dir.display()
        );
    }
    remove(&marker)
}

/// Fails if the cluster directory has the directory of any node, including a removed one.
fn refuse_other_node(cluster: &Cluster, joining: NodeId) -> Result<()> {
    let mut ids = (1..=NodeId::MAX).filter_map(NodeId::new);
    let Some(id) = ids.find(|id| cluster.node_dir(*id).exists()) else { return Ok(()) };
    bail!(
        "cannot join as node {joining}: this host already has node {id} of the cluster. Nothing was changed. If node \
         {id} has been removed, run `synapsedb down`, delete {}, and repeat this command. Otherwise, retire the token \
         with `synapsedb node part {joining}`",
        cluster.node_dir(id).display()
    )
}
