//! TLS for SQL clients, with the node's certificate and, if a client CA is configured, client certificates. Changed
//! files are reloaded, and replace the previous configuration only if they are usable.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WantsServerCert, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ConfigBuilder, ServerConfig};
use synapsedb_pg::scram::tls_server_end_point;
use synapsedb_pg::tls::x509_v1::{self, Signatures, Verifier};
use tokio_rustls::TlsAcceptor;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{ALPN, authorities, pem, provider, read_certificates, read_file, read_key};

/// The files of the certificate that clients are presented, and of the CAs that client certificates must chain to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The certificate and its chain (PEM).
    pub certificate: PathBuf,
    /// The certificate's private key (PEM).
    pub key: PathBuf,
    /// The CAs of client certificates (PEM); `None` if no client certificate is requested.
    pub authority: Option<PathBuf>,
    /// The certificate revocation lists of these CAs (PEM).
    pub revoked: Option<PathBuf>,
}

/// The certificate for SQL clients and the TLS configuration, as loaded from [`Files`].
pub struct LoadedCertificate {
    /// Performs the handshakes.
    pub acceptor: TlsAcceptor,
    /// The hash of the server certificate (RFC 5929), which clients can use for channel binding.
    pub end_point: Option<Vec<u8>>,
    /// The earliest expiry of the certificate and its intermediate certificates.
    pub expires_at: SystemTime,
}

/// The modification time, size and inode number of a file.
pub type Stamp = Option<(SystemTime, u64, u64)>;

impl Files {
    /// Loads all files.
    ///
    /// # Errors
    /// A file is unusable, the certificate is outside its validity period, or the key does not match. Names the file.
    pub fn load(&self) -> Result<LoadedCertificate> {
        self.read(|problem| Err(anyhow::Error::msg(problem)))
    }

    /// Like [`Files::load`], but only warns of a certificate outside its validity period. Such a certificate affects
    /// only the clients that verify it, so it must not prevent the node from starting.
    ///
    /// # Errors
    /// A file cannot be read or used, or the key belongs to another certificate.
    pub fn load_at_startup(&self) -> Result<LoadedCertificate> {
        self.read(|problem| {
            tracing::warn!("{problem}; clients that verify it cannot connect until it is replaced");
            Ok(())
        })
    }

    fn read(&self, on_invalid: impl FnOnce(String) -> Result<()>) -> Result<LoadedCertificate> {
        let file = self.certificate.display();
        let chain = read_certificates(&self.certificate)?;
        let leaf = chain.first().with_context(|| format!("{file} contains no certificate"))?;
        let (_, parsed) = X509Certificate::from_der(leaf)
            .with_context(|| format!("invalid certificate in {file}"))?;
        let valid = parsed.validity();
        if !valid.is_valid() {
            on_invalid(format!(
                "the certificate {file} has expired or is not valid yet ({valid:?})"
            ))?;
        }
        let issuers = chain[1..].iter().filter_map(|der| X509Certificate::from_der(der).ok());
        let earliest = issuers
            .map(|(_, issuer)| issuer.validity().not_after.timestamp())
            .fold(valid.not_after.timestamp(), i64::min);
        let seconds = u64::try_from(earliest).unwrap_or(0);
        let expires_at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let end_point = tls_server_end_point(leaf);
        let key = read_key(&self.key)?;
        let (authority, revoked) = (self.authority.as_deref(), self.revoked.as_deref());
        let order = pem::check_order(&self.certificate, &chain);
        let acceptor =
            acceptor(chain, key, authority, revoked).map_err(|error| order.err().unwrap_or(error));
        let acceptor = acceptor.with_context(|| {
            format!("could not use the certificate {file} with the key {}", self.key.display())
        })?;
        Ok(LoadedCertificate { acceptor, end_point, expires_at })
    }

    /// The current stamps of the files.
    pub fn stamps(&self) -> Vec<Stamp> {
        use std::os::unix::fs::MetadataExt as _;
        let stamp = |file: &PathBuf| {
            let found = std::fs::metadata(file).ok()?;
            Some((found.modified().ok()?, found.len(), found.ino()))
        };
        let may_be = self.authority.iter().chain(&self.revoked);
        [&self.certificate, &self.key].into_iter().chain(may_be).map(stamp).collect()
    }
}

/// The certificate revocation lists (PEM) in `file`.
fn revocations(file: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>> {
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&read_file(file)?)
        .collect::<Result<_, _>>()
        .map_err(|error| anyhow::anyhow!("{} is not a PEM file: {error}", file.display()))?;
    ensure!(!lists.is_empty(), "{} contains no certificate revocation list", file.display());
    Ok(lists)
}

/// An acceptor for TLS 1.2 or 1.3. With `authority`, a CA file (PEM), an optional client certificate is requested; the
/// handshake fails if one is presented that is not signed by such a CA or not currently valid. With `revoked`, a CRL
/// file (PEM), no certificate of the chain may be on its issuer's CRL, and a certificate whose issuer has no CRL in the
/// file is refused.
///
/// # Errors
/// The key does not match the certificate, or the CA file is unusable. The error names the file.
pub fn acceptor(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    authority: Option<&Path>,
    revoked: Option<&Path>,
) -> Result<TlsAcceptor> {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?;
    let mut config = match authority {
        None => with_certificate(builder.with_no_client_auth(), chain, key)?,
        Some(file) => {
            let roots = authorities(file).context("router.tls_client_ca_file")?;
            let lists =
                revoked.map(revocations).transpose().context("router.tls_client_crl_file")?;
            let strict =
                WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider())
                    .with_crls(lists.unwrap_or_default())
                    .allow_unauthenticated()
                    .build()
                    .with_context(|| format!("could not use {}", file.display()))?;
            let verifier: Arc<dyn ClientCertVerifier> = match revoked {
                // X.509 version 1 certificates are not checked against CRLs, so none is accepted.
                Some(_) => strict,
                None => {
                    let signatures = Signatures::new(&provider());
                    Arc::new(Verifier { strict, roots, signatures })
                }
            };
            let mut config =
                with_certificate(builder.with_client_cert_verifier(verifier), chain, key)?;
            // A resumed session would let a client's certificate outlive its expiry.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            config
        }
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Configures the certificate that is presented to clients, regardless of its X.509 version.
fn with_certificate(
    builder: ConfigBuilder<ServerConfig, WantsServerCert>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig> {
    let Some(old) = chain.first().and_then(x509_v1::read) else {
        return Ok(builder.with_single_cert(chain, key)?);
    };
    let key = provider().key_provider.load_private_key(key)?;
    let is_its_key = key.public_key().is_none_or(|own| own.as_ref() == old.public_key().raw);
    ensure!(is_its_key, "the key does not belong to the certificate");
    let both = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    Ok(builder.with_cert_resolver(Arc::new(both)))
}
