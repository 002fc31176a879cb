//! Provides a new node with its ID and its TLS files.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::raft::api::ChangeBody;
use synapsedb_cluster::tls::authority::{self, Authority, Validity};
use synapsedb_cluster::tls::{self, Certificate, signing_request};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, Command, Level, Outcome};

use crate::certificates;
use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::layout::{self, Cluster, Node, TlsFiles};

/// How long the local agent may take to fetch a shared CA key, and a reservation to become visible.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The holder of a reservation that keeps an ID of restored data from being used again. It is not a valid host name.
const FORMER_NODE: &str = "a node of the backup";

/// The TLS files of a node on this host. A directory that only provisions nodes might have no valid configuration.
pub fn tls_config(cluster: &Cluster, node: NodeId) -> tls::Config {
    let dir = cluster.node_dir(node);
    AgentConfig::of_node(&dir)
        .map_or_else(|_| tls::Config::in_directory(&dir.join("tls")), |config| config.tls)
}

/// The CA that issues the certificate in a join token, or `None` if the CA is external.
pub(crate) fn token_issuer(
    cluster: &Cluster,
    state: &ClusterState,
    source: &tls::Config,
    progress: &mut dyn Progress,
) -> Result<Option<Authority>> {
    let find = || cluster.ca_dir().issuer_of(&source.certificate);
    let is_shared = || {
        certificates::status(cluster).is_ok_and(|body| body.nodes.values().any(|it| it.shares_key))
    };
    if find().is_err() && state.ca_rotation.is_none() && is_shared() {
        // The error below has a better hint than a timeout.
        let _ = Agents::new(cluster)
            .wait(progress, "Waiting for the CA key", TIMEOUT, |_| find().map(drop));
    }
    match find() {
        Ok(authority) => Ok(Some(authority)),
        Err(_) if !source.issuing_ca()?.is_cluster_ca(cluster.cluster_id) => Ok(None),
        Err(_) if state.ca_rotation.is_some() => bail!(
            "cannot create a token while the CA is being rotated: this host does not have the old CA key. Nothing was \
             changed. Use a member that has the key, or run `synapsedb cert rotate --finish` first"
        ),
        Err(error) => bail!(
            "this host does not have the CA key: {error:#}. Nothing was changed. Run `synapsedb cert share` on a host \
             that has the key. If the key is lost, run `synapsedb cert rotate`; if it is kept offline, specify \
             --signing-request"
        ),
    }
}

/// Whether the members have certificates from a CA that `files` do not trust, or from a successor of their issuer.
/// Earlier releases do not report their CA.
pub(crate) fn is_outdated(cluster: &Cluster, files: &tls::Config) -> Result<bool> {
    let mut trusted: Vec<String> =
        Certificate::read_all(&files.ca)?.iter().map(Certificate::fingerprint).collect();
    // A rotation appends the new CA to the trust file.
    if let Ok(issuer) = files.issuing_ca()
        && let Some(index) = trusted.iter().position(|ca| *ca == issuer.fingerprint())
    {
        trusted.truncate(index + 1);
    }
    let members = certificates::status(cluster).unwrap_or_default().nodes;
    Ok(members.values().any(|member| !member.is_external && !trusted.contains(&member.ca)))
}

/// Reserves an ID for `host`. Repeated calls return the same ID until the host has joined.
pub(crate) fn reserve_id(
    cluster: &Cluster,
    mut state: ClusterState,
    host: &str,
    progress: &mut dyn Progress,
) -> Result<NodeId> {
    if let Some(id) = state.unfinished_join()
        && cluster.node(id.get()).is_ok_and(|node| node.host_name() == host)
    {
        return Ok(id);
    }
    let (agents, mut earlier) = (Agents::new(cluster), layout::assigned_ids(cluster)?);
    let (holder, former) = (Some(host.to_owned()), agents.former_nodes(&state)?);
    earlier.extend(former.iter().map(|node| (*node, FORMER_NODE.to_owned())));
    if state.level >= Level::CONTAINMENT || cluster.ca_dir().shared().is_some() {
        agents.change(&ChangeBody::Reserve { host: holder, earlier })?;
        agents.wait(progress, "Reserving a node ID", TIMEOUT, |agents| {
            state = agents.state()?;
            state.reserved_id(host).map(drop).context("the reservation is not visible yet")
        })?;
    } else {
        // Agents of earlier releases cannot record reservations, but only this host has the CA key.
        let command = Command::ReserveNodeId { host: holder, earlier };
        if let Outcome::Refused(refusal) = state.apply(&command) {
            bail!(refusal);
        }
    }
    let node = state.reserved_id(host).context("could not reserve a node ID")?;
    ensure!(
        !former.contains(&node),
        "ID {node} is reserved for {host}, but belongs to a node of the restored backup. No token was created. Run \
         `synapsedb node part {node}`, and try again"
    );
    layout::record_assigned_id(cluster, node, host)?;
    Ok(node)
}

/// The trust file and the gossip key of `source` and, given an `issuer`, a key and a certificate for `node`.
pub(crate) fn tls_files(
    cluster: &Cluster,
    source: &tls::Config,
    issuer: Option<&Authority>,
    node: NodeId,
    hosts: &[String],
) -> Result<TlsFiles> {
    let mut files = TlsFiles::from([
        (authority::CA_CERTIFICATE.to_owned(), authority::read_text(&source.ca)?),
        (authority::GOSSIP_KEY.to_owned(), authority::read_text(&source.gossip_key)?),
    ]);
    if let Some(issuer) = issuer {
        let validity = Validity::days(authority::CERTIFICATE_DAYS);
        let (key, mut chain) = issuer.issue(cluster.cluster_id, node, hosts, validity)?;
        chain.extend(
            Certificate::read_all(&source.certificate)?.iter().skip(1).map(Certificate::pem),
        );
        files.insert(authority::NODE_KEY.to_owned(), key);
        files.insert(authority::NODE_CERTIFICATE.to_owned(), chain);
    }
    Ok(files)
}

/// Installs `certificate` for a joining node. Fails with a signing request if the node has no certificate.
pub(crate) fn require_certificate(
    cluster: &Cluster,
    node: &Node,
    certificate: Option<&Path>,
) -> Result<()> {
    let (files, identity) = (tls_config(cluster, node.id), node.first_identity(cluster));
    if let Some(file) = certificate {
        return signing_request::install(&files, &identity, node.host_name(), file)
            .context("could not use the certificate; nothing was changed");
    }
    if !files.certificate.exists() {
        bail!(
            "node {} needs a certificate; the cluster is unchanged. Have the CA sign the request {}, then repeat this \
             command with --certificate FILE",
            node.id,
            signing_request::create(&files, &identity, node.host_name())?.display()
        );
    }
    Ok(())
}
