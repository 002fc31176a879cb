//! Starts the components that connect a node to the other members.

use std::net::SocketAddr;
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
    /// The node votes and sends heartbeats.
    Full,
    /// The node votes but sends no heartbeats, because it serves no clients.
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
    if let Some((host, _)) = config.own_member().and_then(|own| own.http.rsplit_once(':')) {
        tls.retain_host(host);
    }
    agent.add(tls::renewal(&tls, config.ca_dir()));

    let (me, all) = own();
    let peers = agent.add(peers::new(config.peers.clone(), me, all, &tls)?);
    agent.add(duplicate_agent::new(&peers, identity.node).await?);

    // Gossip provides evidence; only Raft decides.
    let (me, all) = own();
    for warning in crate::config::heartbeats::warnings(config) {
        tracing::warn!("{warning}");
    }
    let mut gossip_config = config.gossip.clone();
    if gossip_uses_peer_address(peers.local_address(), config.own_member().map(|own| &*own.peers))
        .await
    {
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

/// Whether gossip listens on the address of the peer connections instead of the member's own. A socket that is bound to
/// the host's current address stops working when that changes, and many hosts resolve their name to a loopback address.
async fn gossip_uses_peer_address(bound: SocketAddr, member: Option<&str>) -> bool {
    let Some(member) = member.filter(|_| !bound.ip().is_unspecified() && !bound.ip().is_loopback())
    else {
        return bound.ip().is_unspecified();
    };
    tokio::net::lookup_host(member).await.is_ok_and(|mut all| all.all(|it| it.ip().is_loopback()))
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn gossip_avoids_a_loopback_address_if_peers_use_another() {
        for (bound, member, expected) in [
            ("0.0.0.0:7401", "10.0.0.2:7401", true),
            ("10.0.0.2:7401", "127.0.1.1:7401", true),
            ("10.0.0.2:7401", "10.0.0.2:7401", false),
            ("127.0.0.1:7401", "127.0.0.1:7402", false),
        ] {
            let uses = gossip_uses_peer_address(bound.parse().unwrap(), Some(member)).await;
            assert_eq!(uses, expected, "{bound}, {member}");
        }
    }
}
