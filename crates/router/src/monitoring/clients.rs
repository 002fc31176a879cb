//! Lists, cancels and terminates this router's clients for the cluster-wide activity view.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;

use super::Handle;
use crate::config::Endpoint;
use crate::servers::session_entry::Activity;
use crate::servers::workers::AdminCommand;

/// A client of a router.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientSession {
    /// The process ID that the router has assigned, which is unique in the cluster.
    pub id: u32,
    /// The endpoint that the client has connected to.
    pub endpoint: Endpoint,
    /// The role that has logged in.
    pub role: String,
    /// The database.
    pub database: String,
    /// The application name in the startup packet.
    pub application: String,
    /// The client's address, unless it uses a Unix socket.
    pub address: Option<SocketAddr>,
    /// When the client connected.
    pub connected_at: SystemTime,
    /// Whether the client is waiting for a server connection.
    pub is_waiting: bool,
    /// The node and the process ID of its server connection.
    pub backend: Option<(NodeId, u32)>,
    /// How long ago the client last requested a server connection, or its own backend was started.
    pub checkout_age: Option<Duration>,
}

impl Handle {
    /// The current clients.
    pub async fn clients(&self) -> Vec<ClientSession> {
        let sessions = self.overview.look().await.into_iter().flat_map(|worker| worker.sessions);
        sessions
            .map(|session| ClientSession {
                id: session.client.pid,
                endpoint: session.client.endpoint,
                role: session.client.user.clone(),
                database: session.client.database.clone(),
                application: session.client.application.clone(),
                address: session.client.address,
                connected_at: session.client.since,
                is_waiting: session.activity == Activity::Waiting,
                checkout_age: match &session.server {
                    Some(server) if session.dedicated => server.since.elapsed().ok(),
                    Some(_) | None => session.asked,
                },
                backend: session.server.map(|server| (server.node, server.pid)),
            })
            .collect()
    }

    /// Acts like a cancel request from the client, and returns whether the client exists.
    pub async fn cancel_client(&self, id: u32) -> bool {
        for (worker, snapshot) in (0..).zip(self.overview.look().await) {
            if let Some(session) = snapshot.sessions.iter().find(|session| session.client.pid == id)
            {
                let key = Bytes::copy_from_slice(&session.secret);
                self.overview.workers.cancel(worker, id, key).await;
                return true;
            }
        }
        false
    }

    /// Ends the session of a client, and returns whether the client existed.
    pub async fn terminate_client(&self, id: u32) -> bool {
        self.overview.workers.order(&AdminCommand::KillClient(id)).await > 0
    }
}
