//! Authentication of agents: the certificates for all connections between agents, and the key for gossip datagrams.
//!
//! **Runs on:** every node. **Invariant:** a TLS handshake through [`Handle::acceptor`] or [`Handle::connector`]
//! succeeds only between two agents whose certificates the cluster CA has signed. Each side takes the other's node ID
//! from the certificate, not from what the other side claims.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use arc_swap::ArcSwap;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use synapsedb_core::ids::NodeId;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use uuid::Uuid;

use crate::identity::Identity;

pub mod authority;
mod ca_directory;
mod certificate;
mod cipher;
pub mod clients;
mod pem;
mod refusal;
mod renewal;
mod rotation;
mod server_trust;
pub mod signing_request;
#[cfg(test)]
mod tests;

pub use ca_directory::CaDirectory;
pub use certificate::Certificate;
pub use cipher::{Datagram, DatagramError, GossipCipher, NONCE_LEN, OVERHEAD_BYTES};
pub use refusal::Refusal;
pub use renewal::{add_host, renew_and_load, renewal};
pub use rotation::complete_phase;
pub use server_trust::TrustChange;
pub use synapsedb_pg::tls::ALPN;

/// Loading a certificate that expires within this time logs a warning.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);

/// The paths of the certificate, the keys and the CA certificate.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The certificate of the cluster CA (PEM).
    pub ca: PathBuf,
    /// This node's certificate (PEM).
    pub certificate: PathBuf,
    /// The private key of the certificate (PEM, PKCS #8).
    pub key: PathBuf,
    /// The key of the gossip datagrams, the same on every node (64 hexadecimal digits).
    pub gossip_key: PathBuf,
    /// Whether the endpoints, the server and the HTTP API reject unencrypted connections.
    pub required: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self::in_directory(Path::new("tls"))
    }
}

impl Config {
    /// The file names that [`authority::issue`] writes, in `directory`.
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join(authority::CA_CERTIFICATE),
            certificate: directory.join(authority::NODE_CERTIFICATE),
            key: directory.join(authority::NODE_KEY),
            gossip_key: directory.join(authority::GOSSIP_KEY),
            required: false,
        }
    }

    /// The trusted CA from which the node certificate descends. Blocks.
    ///
    /// # Errors
    /// A file is unreadable, or the trust file has no such CA.
    pub fn issuing_ca(&self) -> Result<Certificate> {
        let chain = Certificate::read_all(&self.certificate)?;
        let trusted = Certificate::read_all(&self.ca)?;
        let issuer = chain.iter().find_map(|link| trusted.iter().find(|ca| link.is_issued_by(ca)));
        issuer.cloned().with_context(|| {
            format!("no CA in {} has issued {}", self.ca.display(), self.certificate.display())
        })
    }
}

/// The loaded and checked certificates of this node, ready for use.
#[derive(Clone)]
pub struct Handle {
    cluster_id: Uuid,
    /// The current TLS configuration, which is replaced when the files are reloaded.
    current: Arc<ArcSwap<TlsState>>,
    authorities: Arc<ArcSwap<RootCertStore>>,
    source: Arc<Source>,
    cipher: GossipCipher,
}

/// The state that a reload needs.
struct Source {
    config: Config,
    identity: Identity,
    /// Prevents an earlier reload from overwriting a later one.
    reloading: parking_lot::Mutex<()>,
    /// See [`Handle::retain_host`].
    host: OnceLock<ServerName<'static>>,
}

/// The TLS configuration loaded from the current certificate files.
struct TlsState {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    http_acceptor: TlsAcceptor,
    authorities: Arc<RootCertStore>,
    certificate: CertificateDer<'static>,
    expires_at: SystemTime,
    /// Whether other agents accept the certificate for client authentication. A single node does not need that.
    permits_client_auth: bool,
}

impl TlsState {
    fn covers(&self, host: &ServerName<'_>) -> bool {
        rustls::server::ParsedCertificate::try_from(&self.certificate)
            .is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, host).is_ok())
    }
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("tls::Handle").field("cluster_id", &self.cluster_id).finish_non_exhaustive()
    }
}

/// Reads and checks the certificate, the keys and the CA certificate of `config` for the node `identity`.
///
/// # Errors
/// A file is unreadable or invalid, or the certificate belongs to another node, cluster or CA, has expired, is not yet
/// valid, or does not match the key. The error names the file and includes a hint.
pub fn load(config: &Config, identity: &Identity) -> Result<Handle> {
    let state = read(config, identity)?;
    if !state.permits_client_auth {
        tracing::warn!("{}", lacks_client_auth(&config.certificate));
    }
    let (reloading, host) = (parking_lot::Mutex::default(), OnceLock::new());
    Ok(Handle {
        cluster_id: identity.cluster_id,
        authorities: Arc::new(ArcSwap::new(Arc::clone(&state.authorities))),
        current: Arc::new(ArcSwap::from_pointee(state)),
        source: Arc::new(Source {
            config: config.clone(),
            identity: identity.clone(),
            reloading,
            host,
        }),
        cipher: GossipCipher::new(identity.cluster_id, &read_gossip_key(&config.gossip_key)?),
    })
}

fn read(config: &Config, identity: &Identity) -> Result<TlsState> {
    let chain = read_certificates(&config.certificate)?;
    let key = read_key(&config.key)?;
    let roots = authorities(&config.ca)?;
    let expires_at = check_own_certificate(config, identity, &chain, &roots)?;
    let certificate = chain[0].clone();

    let key_error = || {
        format!(
            "the key {} does not belong to the certificate {}; reissue both",
            config.key.display(),
            config.certificate.display()
        )
    };
    let only_members =
        WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build()?;
    let permits_client_auth =
        only_members.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).is_ok();
    let mut mutual = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(only_members)
        .with_single_cert(chain.clone(), key.clone_key())
        .with_context(key_error)?;
    // A resumed session would let a certificate outlive its expiry; long-lived connections do not need it.
    mutual.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    mutual.send_tls13_tickets = 0;
    let mut http = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain.clone(), key.clone_key())
        .with_context(key_error)?;
    http.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
    let mut outgoing = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots.clone())
        .with_client_auth_cert(chain, key)
        .with_context(key_error)?;
    outgoing.resumption = rustls::client::Resumption::disabled();
    Ok(TlsState {
        acceptor: TlsAcceptor::from(Arc::new(mutual)),
        connector: TlsConnector::from(Arc::new(outgoing)),
        http_acceptor: TlsAcceptor::from(Arc::new(http)),
        authorities: roots,
        certificate,
        expires_at,
        permits_client_auth,
    })
}

fn lacks_client_auth(certificate: &Path) -> String {
    format!(
        "the certificate {} does not permit client authentication, so other nodes reject it; obtain one with the \
         extended key usages serverAuth and clientAuth",
        certificate.display()
    )
}

impl Handle {
    /// For connections from other agents: TLS 1.3 with mutual authentication by certificates of the cluster CA.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.current.load().acceptor.clone()
    }

    /// For connections to other agents: TLS 1.3 with mutual authentication by certificates of the cluster CA.
    pub fn connector(&self) -> TlsConnector {
        self.current.load().connector.clone()
    }

    /// For HTTPS: TLS 1.2 or 1.3 with the node certificate, and without client certificates.
    pub fn http_acceptor(&self) -> TlsAcceptor {
        self.current.load().http_acceptor.clone()
    }

    /// The value of `tls.required`.
    pub fn is_required(&self) -> bool {
        self.source.config.required
    }

    /// The TLS files for SQL clients: the server certificate and the trusted client CAs.
    pub fn client_files(&self, authority: Option<&Path>, revoked: Option<&Path>) -> clients::Files {
        let Config { certificate, key, .. } = self.source.config.clone();
        let (authority, revoked) = (authority.map(Path::to_owned), revoked.map(Path::to_owned));
        clients::Files { certificate, key, authority, revoked }
    }

    /// The trusted CAs, which change with the trust file.
    pub fn authorities(&self) -> Arc<ArcSwap<RootCertStore>> {
        Arc::clone(&self.authorities)
    }

    /// Makes reloads reject a certificate that no longer covers `host`, at which commands reach this agent.
    pub fn retain_host(&self, host: &str) {
        if let Ok(host) = ServerName::try_from(host.to_owned()) {
            self.source.host.get_or_init(|| host);
        }
    }

    /// Reads the files again, for new connections. Blocks.
    ///
    /// # Errors
    /// As [`load`]. The previous certificates remain in use then.
    pub fn reload(&self) -> Result<()> {
        let _reloading = self.source.reloading.lock();
        let state = read(&self.source.config, &self.source.identity)?;
        ensure!(
            state.permits_client_auth || !self.current.load().permits_client_auth,
            lacks_client_auth(&self.source.config.certificate)
        );
        if let Some(host) = self.source.host.get() {
            ensure!(
                state.covers(host) || !self.current.load().covers(host),
                "the certificate {} lacks the subject alternative name {host}, which is the node's address; obtain \
                 one with that name, for example with `synapsedb cert issue --host {host}`",
                self.source.config.certificate.display(),
                host = host.to_str()
            );
        }
        self.authorities.store(Arc::clone(&state.authorities));
        self.current.store(Arc::new(state));
        Ok(())
    }

    /// The name that a connecting agent expects in the certificate of `node`.
    pub fn server_name(&self, node: NodeId) -> ServerName<'static> {
        let name = certificate_name(self.cluster_id, node);
        // The name is made of digits, hyphens and letters below 64 characters per label: always a DNS name.
        ServerName::try_from(name).expect("a DNS name")
    }

    /// The peer's node ID, according to its certificate.
    ///
    /// # Errors
    /// The certificate is missing, names no node, or belongs to another cluster.
    pub fn peer_node(&self, stream: &TlsStream<TcpStream>) -> Result<NodeId, Refusal> {
        let (_, session) = stream.get_ref();
        let leaf = session.peer_certificates().and_then(<[_]>::first);
        let named = name_in_certificate(leaf.ok_or(Refusal::NoCertificate)?)
            .map_err(|_| Refusal::BadCertificate)?;
        if named.cluster_id != self.cluster_id {
            return Err(Refusal::OtherCluster);
        }
        Ok(named.node)
    }

    /// When this node's certificate expires.
    pub fn expires_at(&self) -> SystemTime {
        self.current.load().expires_at
    }

    /// The cipher for this cluster's datagrams.
    pub fn gossip_cipher(&self) -> GossipCipher {
        self.cipher.clone()
    }
}

/// The URL scheme to advertise for the HTTP API, given `tls.required`.
pub fn http_scheme(required: bool) -> &'static str {
    if required { "https" } else { "http" }
}

/// The DNS name that identifies the node and the cluster in a certificate.
pub fn certificate_name(cluster_id: Uuid, node: NodeId) -> String {
    format!("node-{node}.{cluster_id}.synapsedb")
}

/// The identity that a certificate asserts.
struct CertificateIdentity {
    cluster_id: Uuid,
    node: NodeId,
    not_after_unix_s: i64,
}

/// Reads the node and the cluster out of a certificate's alternative names.
fn name_in_certificate(certificate: &CertificateDer<'_>) -> Result<CertificateIdentity> {
    use x509_parser::extensions::GeneralName;
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let (_, parsed) =
        X509Certificate::from_der(certificate).context("invalid X.509 certificate")?;
    let names = parsed.subject_alternative_name().context("invalid subject alternative names")?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let mut found = names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => parse_certificate_name(name),
        _ => None,
    });
    let (node, cluster_id) =
        found.next().context("it names no node (node-<number>.<cluster id>.synapsedb)")?;
    ensure!(found.next().is_none(), "it names more than one node");
    let not_after_unix_s = parsed.validity().not_after.timestamp();
    Ok(CertificateIdentity { cluster_id, node, not_after_unix_s })
}

fn parse_certificate_name(name: &str) -> Option<(NodeId, Uuid)> {
    let (node, rest) = name.strip_prefix("node-")?.split_once('.')?;
    Some((node.parse().ok()?, rest.strip_suffix(".synapsedb")?.parse().ok()?))
}

fn check_own_certificate(
    config: &Config,
    identity: &Identity,
    chain: &[CertificateDer<'static>],
    roots: &Arc<RootCertStore>,
) -> Result<SystemTime> {
    let file = config.certificate.display();
    let leaf = chain.first().with_context(|| format!("{file} contains no certificate"))?;
    let named = name_in_certificate(leaf)
        .with_context(|| format!("the certificate {file} is not usable for an agent"))
        .map_err(|error| pem::check_order(&config.certificate, chain).err().unwrap_or(error))?;
    ensure!(
        named.cluster_id == identity.cluster_id,
        "the certificate {file} belongs to cluster {}, but this node belongs to cluster {}; issue a certificate with \
         this cluster's CA",
        named.cluster_id,
        identity.cluster_id
    );
    ensure!(
        named.node == identity.node,
        "the certificate {file} belongs to node {}, but this is node {}; each node needs its own certificate",
        named.node,
        identity.node
    );
    let verifier =
        rustls::client::WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
            .build()?;
    let name = ServerName::try_from(certificate_name(identity.cluster_id, identity.node))?;
    let verified = verifier.verify_server_cert(leaf, &chain[1..], &name, &[], UnixTime::now());
    if let Err(error) = verified {
        match Refusal::of_tls(&error) {
            Refusal::Expired => bail!(
                "the certificate {file} has expired, and could not be renewed on this host; obtain a new one from its \
                 CA, for example with `synapsedb cert issue` ({error})"
            ),
            Refusal::NotYetValid => bail!(
                "the certificate {file} is not valid yet; check this machine's clock, or issue a new one ({error})"
            ),
            Refusal::UnknownCa => bail!(
                "the certificate {file} was not signed by the CA {}; use the files that were issued together ({error})",
                config.ca.display()
            ),
            _ => bail!("the certificate {file} is not usable for an agent: {error}"),
        }
    }
    let seconds = u64::try_from(named.not_after_unix_s).unwrap_or(0);
    let expires_at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let left = expires_at.duration_since(SystemTime::now()).unwrap_or_default();
    if left < EXPIRY_WARNING {
        let days = left.as_secs() / (24 * 60 * 60);
        tracing::warn!("the certificate {file} expires in {days} days; issue a new one");
    }
    Ok(expires_at)
}

/// The CA certificates (PEM) in `file`.
///
/// # Errors
/// The file cannot be read or contains no CA certificate. The error names the file.
pub fn authorities(file: &Path) -> Result<Arc<RootCertStore>> {
    trust(file, read_certificates(file)?)
}

fn trust(file: &Path, authority: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for certificate in authority {
        roots
            .add(certificate)
            .with_context(|| format!("invalid CA certificate in {}", file.display()))?;
    }
    ensure!(!roots.is_empty(), "{} contains no certificate", file.display());
    Ok(Arc::new(roots))
}

fn read_file(file: &Path) -> Result<Vec<u8>> {
    let bytes = std::fs::read(file).with_context(|| {
        format!("could not read {}; check the configured path and the permissions", file.display())
    })?;
    Ok(pem::decode(file, &bytes)?.into_bytes())
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = read_file(file)?;
    CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| anyhow::anyhow!("{} is not a PEM file: {error}", file.display()))
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(&read_file(file)?).map_err(|error| {
        anyhow::anyhow!("{} contains no private key in PEM format: {error}", file.display())
    })
}

fn read_gossip_key(file: &Path) -> Result<[u8; cipher::KEY_BYTES]> {
    let text = read_file(file)?;
    cipher::parse_key(&text)
        .with_context(|| format!("{} is not a gossip key (64 hexadecimal digits)", file.display()))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Installs the process-wide default crypto provider, which `reqwest` requires even for plain HTTP.
pub fn install_default_provider() {
    // Fails only if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
}
