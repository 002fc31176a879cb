//! Starts the components that connect a node to the other members.

use std::path::Path;

use anyhow::Result;
use synapsedb_cluster::component::Components;
use synapsedb_cluster::handles::ClusterHandles;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::{duplicate_agent, gossip, members, peers, raft, tls};

use crate::config::AgentConfig;

/// How a node takes part in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Participation {
    /// It votes and sends heartbeats.
    Full,
    /// It votes but sends no heartbeats, because it serves no clients.
    VoteOnly,
}

/// Starts the components that connect this node to the other members.
pub async fn join_cluster(
    config: &AgentConfig,
    identity: &Identity,
    participation: Participation,
    agent: &mut Components,
) -> Result<ClusterHandles> {
    let addresses = config.peer_addresses();
    let own = || (identity.clone(), addresses.clone());

    let tls = tls::renew_and_load(&config.tls, identity, &config.ca_dir())?;
    agent.add(tls::renewal(&tls, config.ca_dir()));

    let (me, all) = own();
    let peers = agent.add(peers::new(config.peers.clone(), me, all, &tls)?);
    agent.add(duplicate_agent::new(&peers, identity.node).await?);

    // Gossip provides evidence; only Raft decides.
    let (me, all) = own();
    let mut gossip_config = config.gossip.clone();
    if peers.local_address().ip().is_unspecified() {
        // A socket that is bound to the host's current address stops working when that address changes.
        gossip_config.listen.get_or_insert_with(|| peers.local_address().to_string());
    }
    let gossip = gossip::new(gossip_config, me, all, &tls)?;
    let gossip = match participation {
        Participation::Full => agent.add(gossip),
        Participation::VoteOnly => gossip.handle,
    };
    let (me, all) = own();
    let raft = agent.add(raft::new(config.raft.clone(), me, all, peers.clone()).await?);

    // Follows changes of the members' addresses.
    agent.add(members::new(identity.node, addresses, &peers, &gossip, &raft));

    Ok(ClusterHandles { identity: identity.clone(), tls, peers, gossip, raft })
}

/// Creates the handles of a node that has no peers, with its own certificate authority and Raft store in `dir`. The
/// components do not run, so their loopback sockets are closed immediately.
pub(crate) async fn isolated(identity: &Identity, dir: &Path) -> Result<ClusterHandles> {
    let (authority, certificates, listen) =
        (dir.join("ca"), dir.join("tls"), "127.0.0.1:0".to_owned());
    tls::authority::create_ca(&authority, "isolated", identity.cluster_id)?;
    tls::authority::issue(&authority, &certificates, identity.cluster_id, identity.node, &[], 1)?;
    let tls = tls::load(&tls::Config::in_directory(&certificates), identity)?;
    let members = vec![peers::PeerAddress { node: identity.node, address: listen.clone() }];
    let peers = peers::Config { listen, ..peers::Config::default() };
    let peers = peers::new(peers, identity.clone(), members.clone(), &tls)?.handle;
    let gossip =
        gossip::new(gossip::Config::default(), identity.clone(), members.clone(), &tls)?.handle;
    let raft = raft::Config { dir: dir.join("raft"), ..raft::Config::default() };
    let raft = raft::new(raft, identity.clone(), members, peers.clone()).await?.handle;
    Ok(ClusterHandles { identity: identity.clone(), tls, peers, gossip, raft })
}
