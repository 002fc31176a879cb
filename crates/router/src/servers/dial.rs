//! Opens a socket to a node's PostgreSQL server: the local Unix socket, or TCP with or without TLS.

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use synapsedb_cluster::tls;
use synapsedb_cluster::tls::x509_v1::{Signatures, Verifier};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::scram::tls_server_end_point;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::config::{Config, ServerTls};
use crate::wire::event_loop::{EventLoop, Tcp, Unix};
use crate::wire::listen;
use crate::wire::socket::Socket;

/// The request for TLS: its length and its code.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

/// Where a node's server is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) node: NodeId,
    /// `host:port`.
    pub(crate) tcp: String,
    /// Its unix socket, when it is beside this agent.
    pub(crate) unix: Option<PathBuf>,
}

/// Opens connections to servers.
pub(crate) struct Dialer {
    mode: ServerTls,
    connector: TlsConnector,
    keepalive_ms: u64,
}

impl Dialer {
    /// `roots` are the authorities that are trusted when the configuration names none.
    ///
    /// # Errors
    /// The file of the authorities cannot be used; names it.
    pub(crate) fn new(config: &Config, roots: Arc<RootCertStore>) -> Result<Self> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?;
        let file = &config.server_tls_ca_file;
        let signatures = Signatures::new(&provider);
        let verifier: Arc<dyn ServerCertVerifier> = match config.server_tls {
            ServerTls::VerifyFull => {
                let roots = if file.as_os_str().is_empty() {
                    roots
                } else {
                    tls::authorities(file).context("router.server_tls_ca_file")?
                };
                let strict =
                    WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider);
                Arc::new(Verifier { strict: strict.build()?, roots, signatures })
            }
            ServerTls::Off | ServerTls::Prefer | ServerTls::Require => {
                Arc::new(AnyCertificate(signatures))
            }
        };
        let mut tls =
            builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        tls.resumption = Resumption::disabled();
        tls.alpn_protocols = vec![tls::ALPN.to_vec()];
        Ok(Self {
            mode: config.server_tls,
            connector: TlsConnector::from(Arc::new(tls)),
            keepalive_ms: config.keepalive_ms,
        })
    }

    /// Connects, and does the handshake of TLS if there is to be one.
    ///
    /// # Errors
    /// The server cannot be reached, or not as the configuration demands; the text says what is wrong and what to do.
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
        if self.mode == ServerTls::Off {
            return Ok(Socket::Tcp(stream));
        }
        stream.write_all(&SSL_REQUEST).await?;
        // Exactly one byte is read before the handshake: nothing that somebody slipped in front of it is ever used.
        match stream.read_u8().await? {
            b'S' => self.encrypt(&address.tcp, stream).await,
            b'N' if self.mode == ServerTls::Prefer => Ok(Socket::Tcp(stream)),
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

    async fn encrypt(&self, address: &str, stream: Tcp) -> io::Result<Socket> {
        let host = host_of(address);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| io::Error::other(format!("\"{host}\" is not a valid TLS server name")))?;
        match self.connector.connect(name, stream).await {
            Ok(stream) => Ok(Socket::Tls(Box::new(stream.into()))),
            Err(error) => Err(io::Error::new(error.kind(), self.failed(&error))),
        }
    }

    fn failed(&self, error: &io::Error) -> String {
        let inner = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
        match inner {
            Some(rustls::Error::InvalidCertificate(why)) => format!(
                "could not verify the server certificate: {why}; router.server_tls is \"{}\": the certificate must \
                 be signed by a CA in router.server_tls_ca_file (the cluster CA if that is empty), be currently \
                 valid, and list the server's host among its subject alternative names",
                self.mode.name()
            ),
            _ => format!("the TLS handshake failed: {error}"),
        }
    }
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

/// Takes any certificate, as libpq does below `verify-ca`; whoever shows it must have its key.
#[derive(Debug)]
pub(crate) struct AnyCertificate(pub(crate) Signatures);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.in_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.in_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_told_from_ports() {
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
