//! The systems that the scoreboard compares. Each has three servers, and a commit returns once two of them have it.

use anyhow::Result;

use super::workloads::SCHEMA;
use crate::bench::marker::Marker;
use crate::bench::peer::{Peer, Replication};
use crate::bench::router::proxy::Proxy;
use crate::client::Server;
use crate::machines::Location;
use crate::{Binary, Cluster};

/// A running system with the scoreboard's tables.
pub(super) enum System {
    SynapseDb(Box<Cluster>),
    /// PgBouncer in front of a primary and two replicas.
    Postgres(Box<Proxy>, Box<Peer>),
}

impl System {
    pub(super) async fn synapsedb(binary: &Binary) -> Result<Self> {
        let cluster = binary.cluster(3).await;
        cluster.write_endpoint().try_rows(SCHEMA).await?;
        Ok(Self::SynapseDb(Box::new(cluster)))
    }

    pub(super) async fn postgres(replication: Replication, protocol: &str) -> Result<Self> {
        let peer = Peer::start(replication, [Location::Local; 3], SCHEMA).await?;
        let pooler = peer.start_pooler(Location::Local, protocol).await?;
        Ok(Self::Postgres(Box::new(pooler), Box::new(peer)))
    }

    /// Where clients connect.
    pub(super) fn endpoint(&self) -> Server {
        match self {
            Self::SynapseDb(cluster) => cluster.write_endpoint(),
            Self::Postgres(pooler, _) => pooler.server().clone(),
        }
    }

    /// Connects to the endpoint and to every server.
    pub(super) async fn marker(&self) -> Result<Marker> {
        let servers: Vec<Server> = match self {
            Self::SynapseDb(cluster) => {
                cluster.nodes().iter().map(|node| node.server().clone()).collect()
            }
            Self::Postgres(_, peer) => peer.servers(),
        };
        Marker::connect(&self.endpoint(), &servers).await
    }
}
