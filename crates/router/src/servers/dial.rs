//! Opens a socket to a node's PostgreSQL server: the local Unix socket, or TCP with or without TLS.

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use arc_swap::ArcSwap;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use synapsedb_cluster::{peers, tls};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::Host;
use synapsedb_pg::scram::tls_server_end_point;
use synapsedb_pg::tls::{SslMode, client_config};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::trusted_login::{Login, TrustedLogins};
use crate::config::{Config, ServerTls};
use crate::wire::event_loop::{EventLoop, Tcp, Unix};
use crate::wire::listen;
use crate::wire::socket::Socket;

/// The request for TLS: its length and its code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The peer service that reports whether a node requires TLS.
const SERVICE: &str = "router.tls_required";
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a node's server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) node: NodeId,
    /// `host:port`.
    pub(crate) tcp: String,
    /// The server's Unix socket, if it is this agent's local server.
    pub(crate) unix: Option<PathBuf>,
}

/// Opens connections to servers.
pub(crate) struct Dialer {
    mode: ServerTls,
    roots: Arc<ArcSwap<RootCertStore>>,
    keepalive_ms: u64,
    /// This node and its attached server, if `postgres.url` is stricter than `mode`.
    attached: Option<(NodeId, synapsedb_pg::Config)>,
    /// The other agents, if this node requires TLS.
    requiring: Option<peers::Handle>,
    pub(super) peers: Option<peers::Handle>,
    pub(crate) trusted_logins: Option<Arc<TrustedLogins>>,
}

impl Dialer {
    /// `roots` are the CAs that are trusted if the configuration names none.
    ///
    /// # Errors
    /// The CA file is unusable; the error names it.
    pub(crate) fn new(config: &Config, roots: Arc<ArcSwap<RootCertStore>>) -> Result<Self> {
        let (mode, file) = (config.server_tls.ssl_mode(), &config.server_tls_ca_file);
        let roots = if mode < SslMode::VerifyCa || file.as_os_str().is_empty() {
            roots
        } else {
            Arc::new(ArcSwap::new(tls::authorities(file).context("router.server_tls_ca_file")?))
        };
        Ok(Self {
            mode: config.server_tls,
            roots,
            keepalive_ms: config.keepalive_ms,
            attached: None,
            requiring: None,
            peers: None,
            trusted_logins: None,
        })
    }

    /// Also applies `tls.required`, and the `sslmode` with which the agent of node `own` connects to its `server`.
    pub(crate) fn with_requirements(
        mut self,
        own: NodeId,
        server: Option<&synapsedb_pg::Config>,
        peers: Option<&peers::Handle>,
        tls_required: bool,
    ) -> Arc<Self> {
        let server = server.filter(|server| server.tls.mode >= SslMode::Require);
        let is_required = tls_required || server.is_some();
        let stricter = server.filter(|server| server.tls.mode > self.mode.ssl_mode());
        self.attached = stricter.map(|server| (own, server.clone()));
        self.peers = peers.cloned();
        self.requiring = peers.filter(|_| is_required).cloned();
        if let Some(peers) = peers {
            peers.serve_json(SERVICE, &Arc::new(is_required), async |is_required, _, (): ()| {
                Ok(*is_required)
            });
        }
        Arc::new(self)
    }

    /// Uses the CAs that are trusted now, which a rotation changes.
    fn connector(&self) -> TlsConnector {
        TlsConnector::from(Arc::new(client_config(self.mode.ssl_mode(), self.roots.load_full())))
    }

    /// Connects, and performs the TLS handshake if TLS is used.
    ///
    /// # Errors
    /// The server is unreachable, or does not meet the configured requirements. The message states the problem and the
    /// remedy.
    pub(crate) async fn connect(
        &self,
        events: &Rc<EventLoop>,
        address: &Address,
    ) -> io::Result<Socket> {
        if let Some(path) = &address.unix {
            return Unix::new(events, mio::net::UnixStream::connect(path)?).map(Socket::Unix);
        }
        let stream = TcpStream::connect(&address.tcp).await?.into_std()?;
        let mut stream = Tcp::new(events, mio::net::TcpStream::from_std(stream))?;
        listen::tune(&stream, self.keepalive_ms)?;
        let attached = self.attached.as_ref().filter(|(own, _)| *own == address.node);
        let attached = attached.map(|(_, server)| server);
        if self.mode == ServerTls::Off && attached.is_none() {
            return Ok(Socket::Tcp(stream));
        }
        stream.write_all(&SSL_REQUEST).await?;
        // Exactly one byte is read before the handshake, so that injected plaintext is never used.
        match stream.read_u8().await? {
            b'S' => match attached {
                Some(synapsedb_pg::Config { host: Host::Tcp(host), tls, .. }) => {
                    let config = Arc::new(tls.client_config().map_err(io::Error::other)?);
                    encrypt(&config.into(), host, stream).await.map_err(|error| {
                        io::Error::new(
                            error.kind(),
                            format!("could not establish TLS as postgres.url requires: {error}"),
                        )
                    })
                }
                _ => encrypt(&self.connector(), host_of(&address.tcp), stream)
                    .await
                    .map_err(|error| io::Error::new(error.kind(), self.failed(&error))),
            },
            b'N' if attached.is_some() || self.mode == ServerTls::Prefer => {
                if attached.is_none() && self.allows_plaintext(address.node).await {
                    return Ok(Socket::Tcp(stream));
                }
                Err(io::Error::other(
                    "the server offers no TLS, which tls.required or postgres.url requires: enable `ssl` there",
                ))
            }
            b'N' => Err(io::Error::other(format!(
                "the server offers no TLS, and router.server_tls is \"{}\": enable `ssl` on that server, or set \
                 router.server_tls to \"prefer\"",
                self.mode.name()
            ))),
            other => {
                let other = char::from(other).escape_default();
                let text =
                    format!("invalid response '{other}' to the TLS request, expected S or N");
                Err(io::Error::new(io::ErrorKind::InvalidData, text))
            }
        }
    }

    /// Connects to a server that will not request the password of `login`.
    pub(super) async fn connect_trusted(
        &self,
        events: &Rc<EventLoop>,
        node: NodeId,
        login: Login,
    ) -> Result<Socket> {
        let logins = self.trusted_logins.clone().context("this agent has no server")?;
        let stream = tokio::spawn(logins.connect(node, login)).await??.into_std()?;
        Ok(Socket::Unix(Unix::new(events, mio::net::UnixStream::from_std(stream))?))
    }

    /// During the rolling restart that enables TLS, some servers do not offer it yet. An attacker can forge a server's
    /// refusal, so the server's agent has to confirm over mutual TLS that its node does not require TLS.
    async fn allows_plaintext(&self, node: NodeId) -> bool {
        let Some(peers) = &self.requiring else { return true };
        matches!(peers.call_json::<bool>(node, SERVICE, &(), CALL_TIMEOUT).await, Ok(false))
    }

    fn failed(&self, error: &io::Error) -> String {
        let inner = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
        match inner {
            Some(rustls::Error::InvalidCertificate(why)) => format!(
                "could not verify the server certificate: {why}; router.server_tls is \"{}\": the certificate must \
                 be signed by a CA in router.server_tls_ca_file (the cluster CA if that is empty), be currently \
                 valid, and for verify-full list the server's host among its subject alternative names",
                self.mode.name()
            ),
            _ => format!("the TLS handshake failed: {error}"),
        }
    }
}

async fn encrypt(connector: &TlsConnector, host: &str, stream: Tcp) -> io::Result<Socket> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| io::Error::other(format!("\"{host}\" is not a valid TLS server name")))?;
    Ok(Socket::Tls(Box::new(connector.connect(name, stream).await?.into())))
}

/// The host of `host:port`.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

impl Socket {
    /// The hash of the server's certificate (RFC 5929), if this is a connection to a server by TLS and it has one.
    pub(crate) fn end_point_of_server(&self) -> Option<Vec<u8>> {
        match self {
            Self::Tcp(_) | Self::Unix(_) => None,
            Self::Tls(stream) => {
                let certificates = stream.get_ref().1.peer_certificates();
                certificates.and_then(<[_]>::first).and_then(|leaf| tls_server_end_point(leaf))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_extracted_from_an_address() {
        for (address, host) in [
            ("10.0.0.1:5432", "10.0.0.1"),
            ("db.example:5432", "db.example"),
            ("[::1]:5432", "::1"),
            ("localhost", "localhost"),
        ] {
            assert_eq!(host_of(address), host);
        }
    }
}
