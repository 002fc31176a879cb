//! The addresses of a node, which runs either on the local host or on a dedicated host.

use std::net::{ToSocketAddrs as _, UdpSocket};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use synapsedb_core::state::Addresses;

use super::Node;

/// A host with one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The name or address of the agent's machine.
    pub agent: String,
    /// `host:port` of the attached server; `None` if the agent manages its server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
}

/// A string that is neither a host name nor an IPv4 address.
#[derive(Debug, thiserror::Error)]
#[error("invalid host name or IPv4 address \"{0}\"; expected HOST or HOST=SERVER:PORT")]
pub struct InvalidHost(String);

impl FromStr for Host {
    type Err = InvalidHost;

    /// `HOST`, or `HOST=SERVER[:PORT]` for an agent that is attached to a server.
    fn from_str(text: &str) -> Result<Self, InvalidHost> {
        let (agent, server) = match text.split_once('=') {
            Some((agent, server)) => (agent.trim(), Some(server.trim())),
            None => (text.trim(), None),
        };
        let server = server.map(|server| match server.rsplit_once(':') {
            Some((_, port)) if port.parse::<u16>().is_ok() => server.to_owned(),
            _ => format!("{server}:5432"),
        });
        let is_name = |name: &str| {
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
        };
        let names = [
            Some(agent),
            server.as_deref().and_then(|server| server.rsplit_once(':')).map(|(name, _)| name),
        ];
        if let Some(wrong) = names.into_iter().flatten().find(|name| !is_name(name)) {
            return Err(InvalidHost(wrong.to_owned()));
        }
        Ok(Self { agent: agent.to_owned(), server })
    }
}

impl Host {
    /// Fails if `others` cannot reach this host, because its address is a loopback or wildcard address.
    pub(crate) fn check_reachable(&self, others: &[Self]) -> anyhow::Result<()> {
        let is_local = |host: &Self| {
            matches!(host.agent.as_str(), "localhost" | "0.0.0.0") || host.agent.starts_with("127.")
        };
        anyhow::ensure!(
            !is_local(self) || others.iter().all(is_local),
            "the other nodes cannot reach the loopback or wildcard address {}",
            self.agent
        );
        Ok(())
    }

    /// Changes the agent's host. An attached server on the same host moves with it.
    pub(crate) fn move_to(&mut self, name: &str) {
        if let Some(server) =
            self.server.as_deref().and_then(|server| moved(server, &self.agent, name))
        {
            self.server = Some(server);
        }
        name.clone_into(&mut self.agent);
    }
}

/// Replaces the host of a `host:port`, if it is `from`.
pub(super) fn moved(address: &str, from: &str, to: &str) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    (host == from).then(|| format!("{to}:{port}"))
}

/// The addresses of this host to which a name or an address resolves.
pub(super) fn local_addresses(host: &str) -> impl Iterator<Item = std::net::IpAddr> + use<> {
    let addresses = (host, 0).to_socket_addrs().into_iter().flatten();
    // Binding fails for an address of another host.
    addresses.filter(|address| UdpSocket::bind(address).is_ok()).map(|address| address.ip())
}

impl Node {
    /// The name or address of the agent's host.
    pub fn host_name(&self) -> &str {
        self.host.as_ref().map_or("127.0.0.1", |host| &host.agent)
    }

    /// Whether the node runs on this host.
    pub fn is_here(&self) -> bool {
        self.host.as_ref().is_none_or(|host| local_addresses(&host.agent).next().is_some())
    }

    /// `host:port` of one of its agent's ports.
    pub fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.host_name())
    }

    /// Host and port of its PostgreSQL server.
    pub fn server(&self) -> (&str, u16) {
        let attached = self.host.as_ref().and_then(|host| host.server.as_deref());
        let attached = attached.and_then(|server| server.rsplit_once(':'));
        match attached.and_then(|(name, port)| Some((name, port.parse().ok()?))) {
            Some(server) => server,
            None => (self.host_name(), self.ports.postgres),
        }
    }

    /// The addresses that the node registers in the cluster.
    pub fn addresses(&self) -> Addresses {
        let (name, port) = self.server();
        Addresses {
            peers: self.at(self.ports.peers),
            postgres: format!("{name}:{port}"),
            http: self.at(self.ports.raft),
        }
    }
}
