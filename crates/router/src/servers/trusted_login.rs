//! Opens server connections for authenticated clients whose role has received a new password since they logged in.
//!
//! The router's SCRAM keys are then useless. The server's agent admits the role instead, and relays the connection if
//! the router belongs to another node.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use synapsedb_cluster::peers::{self, PeerStream};
use synapsedb_cluster::postgres;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client;
use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;

use super::account::identity::oid_in;

/// The service that looks up a role on a peer's server.
pub(crate) const ROLE_SERVICE: &str = "router.role";
/// How long a peer may take for that lookup.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(3);
const SERVICE: &str = "router.trusted_login";

/// The agents that can admit a role.
pub(crate) struct TrustedLogins {
    own: NodeId,
    server: postgres::Handle,
    peers: peers::Handle,
}

/// The role as which clients have authenticated.
pub(super) struct Login {
    pub(super) user: String,
    pub(super) database: String,
    /// The role's OID on the local server at that time.
    pub(super) role_oid: u32,
    /// The role's OID on the server to connect to, if known.
    pub(super) target_oid: Option<u32>,
}

/// The part of a response of [`ROLE_SERVICE`] that identifies the role.
#[derive(Deserialize)]
struct PeerRole {
    defaults: String,
}

impl TrustedLogins {
    /// Also serves the routers of the other nodes.
    pub(crate) fn new(own: NodeId, server: postgres::Handle, peers: peers::Handle) -> Arc<Self> {
        let served = server.clone();
        peers.serve_stream(SERVICE, move |stream| {
            let server = served.clone();
            Box::pin(async move {
                if let Err(error) = relay(server, stream).await {
                    tracing::debug!("could not relay a server connection: {error:#}");
                }
            })
        });
        Arc::new(Self { own, server, peers })
    }

    /// Returns a connection to the server of `node` that awaits the startup packet.
    pub(super) async fn connect(self: Arc<Self>, node: NodeId, login: Login) -> Result<UnixStream> {
        let Login { user, database, role_oid, target_oid } = login;
        let catalog = client::connect(&self.server.local()).await?;
        let role = catalog.query_opt(include_str!("same_role.sql"), &[&user, &role_oid]).await?;
        ensure!(role.is_some(), "the role was dropped or renamed");
        if node == self.own {
            return self.server.trusted_connection(&user, &database).await;
        }
        // The local server may not have applied a DROP ROLE yet.
        if target_oid.is_some() {
            let role: Option<PeerRole> =
                self.peers.call_json(node, ROLE_SERVICE, &(&user, &database), PEER_TIMEOUT).await?;
            let oid = role.and_then(|role| oid_in(&role.defaults));
            ensure!(oid == target_oid, "the role was dropped or renamed");
        }
        let mut stream = self.peers.open(node, SERVICE).await?;
        stream.send_json(&(user, database)).await?;
        stream.response::<()>().await?;
        let (near, mut far) = UnixStream::pair().context("could not create a socket pair")?;
        tokio::spawn(async move { _ = copy_bidirectional(&mut far, &mut stream.io).await });
        Ok(near)
    }
}

async fn relay(server: postgres::Handle, mut stream: PeerStream) -> Result<()> {
    let (user, database): (String, String) = stream.receive_json().await?;
    let opened = server.trusted_connection(&user, &database).await;
    let response = opened.as_ref().map(drop).map_err(|error| format!("{error:#}"));
    stream.send_json(&response).await?;
    copy_bidirectional(&mut opened?, &mut stream.io).await?;
    Ok(())
}
