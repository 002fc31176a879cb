//! Detects a PostgreSQL server whose certificate depends on a CA that a rotation is about to retire.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use synapsedb_pg::tls::{SslMode, client_config};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use uuid::Uuid;

use super::Certificate;

/// The `SSLRequest` message of PostgreSQL's protocol.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The CAs of a trust file before and after the last phase of a rotation.
pub struct TrustChange {
    before: Arc<RootCertStore>,
    after: Arc<RootCertStore>,
}

impl TrustChange {
    /// Reads a trust file in which `new` will replace the cluster's other CAs. Blocks.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(file: &Path, cluster_id: Uuid, new: &Certificate) -> Result<Self> {
        let trusted = Certificate::read_all(file)?;
        let remaining = trusted.iter().filter(|ca| !ca.is_cluster_ca(cluster_id)).chain([new]);
        Ok(Self {
            before: super::trust(file, trusted.iter().map(Certificate::der).collect())?,
            after: super::trust(file, remaining.map(Certificate::der).collect())?,
        })
    }

    /// Checks that the change does not invalidate the certificate of the server at `address` (`host:port`).
    ///
    /// # Errors
    /// The certificate is trusted only before the change, or the server is unreachable.
    pub async fn check_server(&self, address: &str) -> Result<()> {
        let check = async {
            anyhow::Ok(
                is_trusted(address, &self.after).await?
                    || !is_trusted(address, &self.before).await?,
            )
        };
        let checked = tokio::time::timeout(CHECK_TIMEOUT, check).await.context("timed out");
        let is_unaffected = checked.and_then(|checked| checked).with_context(|| {
            format!("could not check the certificate of the PostgreSQL server at {address}")
        })?;
        ensure!(
            is_unaffected,
            "the PostgreSQL server at {address} has a certificate from the old CA, which therefore remains trusted. \
             Replace that certificate, or trust the old CA in a separate file, as described in docs/certificates.md"
        );
        Ok(())
    }
}

/// Whether the server presents a certificate from one of `roots`. No session is started.
async fn is_trusted(address: &str, roots: &Arc<RootCertStore>) -> Result<bool> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(&SSL_REQUEST).await?;
    match stream.read_u8().await? {
        b'N' => return Ok(false),
        response => ensure!(response == b'S', "invalid response to the TLS request"),
    }
    let connector = TlsConnector::from(Arc::new(client_config(SslMode::VerifyCa, roots.clone())));
    match connector.connect(name, stream).await {
        Ok(mut stream) => {
            let _ = stream.shutdown().await;
            Ok(true)
        }
        Err(error) => match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(_)) => Ok(false),
            _ => Err(error.into()),
        },
    }
}
