//! The join token: a file with everything that a host needs to join a multi-host cluster, created on the host of the
//! cluster CA.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files::{clear_partial, make_dir, write_atomic, write_json};
use synapsedb_cluster::tls::authority;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use uuid::Uuid;

use super::create::{CERTIFICATE_DAYS, create_node_with, refuse_foreign, socket_dir};
use super::{CLUSTER_FILE, Cluster, Host, Node};

/// The form of the file that this version writes.
const FORMAT: u32 = 1;
/// What the names of the notes begin with that say which numbers were given.
const GIVEN: &str = "given-";

/// The file. Who has it can be a node of the cluster: it is a secret.
#[derive(Serialize, Deserialize)]
pub struct JoinToken {
    format: u32,
    /// The cluster with the node that joins.
    cluster: Cluster,
    /// Who joins.
    node: NodeId,
    /// Whose server it copies.
    source: NodeId,
    /// The password of the agent's role there, which the copy has too.
    source_password: String,
    /// The files of the directory `tls`, by their names.
    tls: BTreeMap<String, String>,
}

/// The result of accepting a join token on this host.
pub struct AcceptedToken {
    /// The cluster as this machine knows it.
    pub cluster: Cluster,
    /// Who joins.
    pub node: NodeId,
    /// Whose server it copies.
    pub source: NodeId,
}

/// Makes a token for a node on `host`, which copies `source`. Who asks again for the same host gets the same number,
/// until that is a member.
///
/// # Errors
/// The nodes do not have a host each, the authority or the password of `source` is not on this machine, or the cluster
/// is full.
pub fn create_token(
    cluster: &Cluster,
    host: Host,
    source: NodeId,
    state: &ClusterState,
) -> Result<String> {
    let spread =
        "create a multi-host cluster with `synapsedb up --host` and this host's name or address";
    ensure!(
        cluster.is_spread(),
        "the nodes of the cluster in {} listen only on localhost, so other hosts cannot join: {spread}",
        cluster.data.display()
    );
    ensure!(
        host.server.is_none(),
        "a joining node cannot attach to an existing server: specify only its host"
    );
    let ca = cluster.data.join("ca");
    ensure!(
        ca.join(authority::CA_KEY).is_file(),
        "could not find the cluster CA in {}; create the token on the host where the cluster was created",
        ca.display()
    );
    let password = cluster.node_dir(source).join("secrets/agent.password");
    let source_password = std::fs::read_to_string(&password).with_context(|| {
        format!("could not read {}; specify a node of this host", password.display())
    })?;
    let node = number(&ca, &host.agent, state)?;
    let first = cluster.nodes.first().context("the cluster has no nodes")?;
    let mut grown = cluster.clone();
    grown.nodes.retain(|known| known.id != node);
    grown.nodes.push(Node {
        id: node,
        uuid: Uuid::new_v4(),
        ports: first.ports,
        socket_dir: Default::default(),
        host: Some(host.clone()),
        http_token: None,
        database: None,
        cluster_dir: cluster.data.clone(),
    });
    let scratch = cluster.data.join(format!("token-{node}.partial"));
    clear_partial(&scratch)?;
    make_dir(&scratch, 0o700)?;
    authority::issue(&ca, &scratch, cluster.cluster_id, node, &[host.agent], CERTIFICATE_DAYS)?;
    let mut tls = BTreeMap::new();
    for entry in std::fs::read_dir(&scratch)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        tls.insert(name, std::fs::read_to_string(&path)?);
    }
    clear_partial(&scratch)?;
    let token = JoinToken { format: FORMAT, cluster: grown, node, source, source_password, tls };
    Ok(serde_json::to_string(&token)?)
}

/// The number that was given to this host, or the first that nobody has had; it is noted.
fn number(ca: &Path, host: &str, state: &ClusterState) -> Result<NodeId> {
    let mut given = BTreeMap::new();
    for entry in std::fs::read_dir(ca)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(number) =
            name.strip_prefix(GIVEN).and_then(|number| number.parse::<NodeId>().ok())
        {
            given.insert(number, std::fs::read_to_string(ca.join(&name))?);
        }
    }
    let is_free = |node| !state.members.contains_key(&node) && state.check_new_node(node).is_ok();
    let again = given.iter().find(|(number, to)| to.trim() == host && is_free(**number));
    if let Some((number, _)) = again {
        return Ok(*number);
    }
    let number = state.next_node_id(given.keys().copied().max())?;
    write_atomic(&ca.join(format!("{GIVEN}{number}")), format!("{host}\n").as_bytes(), 0o600)?;
    Ok(number)
}

/// Makes the directory of the node that a token is for; what an interrupted call has left is used.
///
/// # Errors
/// The text is no token, `data` holds something else, or the disk refuses.
pub fn accept_token(text: &str, data: &Path) -> Result<AcceptedToken> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let token: JoinToken = serde_json::from_str(text)
        .context("invalid join token; create one with `synapsedb node token` and copy all of it")?;
    let JoinToken { format, mut cluster, node, source, source_password, tls } = token;
    if format != FORMAT {
        bail!(
            "the token has format {format}, but this version supports format {FORMAT}: use the same version on all \
             hosts"
        );
    }
    match super::find(data)? {
        Some(found) if found.cluster_id == cluster.cluster_id && found.node_dir(node).is_dir() => {}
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
    let joining = cluster.node(node.get())?.clone();
    create_node_with(&cluster, &joining, |dir| {
        for (name, text) in &tls {
            ensure!(!name.contains('/') && !name.starts_with('.'), "the token is corrupt");
            write_atomic(&dir.join(name), text.as_bytes(), 0o600)?;
        }
        Ok(())
    })?;
    // The copy keeps the role as it is there.
    let password = cluster.node_dir(node).join("secrets/agent.password");
    write_atomic(&password, source_password.trim().as_bytes(), 0o600)?;
    write_json(&data.join(CLUSTER_FILE), &cluster, 0o600)?;
    Ok(AcceptedToken { cluster, node, source })
}
