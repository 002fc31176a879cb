//! TLS for connections to servers, with the meaning of libpq's `sslmode` and `sslrootcert`.

mod parameters;
mod verifier;
pub mod x509_v1;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use crate::error::{Error, ErrorKind, Result};
pub(crate) use parameters::extract;
use verifier::ServerVerifier;

/// The ALPN name of PostgreSQL's protocol.
pub const ALPN: &[u8] = b"postgresql";

/// The protection of a TCP connection, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    /// No TLS.
    Disable,
    /// TLS if the server accepts it.
    #[default]
    Prefer,
    /// TLS with any certificate.
    Require,
    /// TLS with a certificate from a trusted CA.
    VerifyCa,
    /// TLS with a certificate from a trusted CA that matches the host name.
    VerifyFull,
}

/// The TLS parameters of a connection. They do not apply to Unix-domain sockets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// `sslmode`.
    pub mode: SslMode,
    /// `sslrootcert`: the trusted CA certificates (PEM).
    pub root_file: Option<PathBuf>,
}

impl Tls {
    /// Builds the configuration of a handshake. The CA file is read on every call, so that it can be replaced.
    ///
    /// # Errors
    /// The mode verifies certificates, and the CA file is missing or invalid.
    pub fn client_config(&self) -> Result<ClientConfig> {
        let roots = match &self.root_file {
            _ if self.mode < SslMode::VerifyCa => RootCertStore::empty(),
            Some(file) => read_roots(file)?,
            None => {
                let text = "cannot verify the server certificate without sslrootcert";
                return Err(Error::new(ErrorKind::Tls, text));
            }
        };
        Ok(client_config(self.mode, Arc::new(roots)))
    }
}

/// The configuration of a handshake that verifies the server's certificate as far as `mode` requires.
pub fn client_config(mode: SslMode, roots: Arc<RootCertStore>) -> ClientConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = ServerVerifier { mode, roots, signatures: x509_v1::Signatures::new(&provider) };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![ALPN.to_vec()];
    config
}

fn read_roots(file: &Path) -> Result<RootCertStore> {
    let failed = |why: &dyn std::fmt::Display| {
        Error::new(ErrorKind::Tls, format!("could not use sslrootcert {}: {why}", file.display()))
    };
    let bytes = std::fs::read(file).map_err(|error| failed(&error))?;
    let pem = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    let certificates: std::result::Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(pem).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.map_err(|error| failed(&error))?);
    if roots.is_empty() {
        return Err(failed(&"the file contains no certificate in PEM format"));
    }
    Ok(roots)
}
