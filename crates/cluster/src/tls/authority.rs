//! The cluster's certificate authority (CA). It signs one certificate per node.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use synapsedb_core::ids::NodeId;
use time::{Duration, OffsetDateTime};
use uuid::Uuid;

use super::certificate::{Certificate, ORGANIZATION};
use crate::os::files::{make_dir, write_atomic};

/// The CA certificate, in the CA directory and in every node's directory.
pub const CA_CERTIFICATE: &str = "ca.crt";
/// The CA's private key, which stays in the CA directory.
pub const CA_KEY: &str = "ca.key";
/// The key of the gossip datagrams, the same for every node.
pub const GOSSIP_KEY: &str = "gossip.key";
/// A node's certificate.
pub const NODE_CERTIFICATE: &str = "node.crt";
/// A node's private key.
pub const NODE_KEY: &str = "node.key";
/// The validity of the certificate that a node receives when it is created, and in a rotation.
pub const CERTIFICATE_DAYS: u32 = 3650;

/// The validity of the CA certificate.
const CA_VALID_DAYS: i64 = 3650;
/// Certificates are backdated by this much, so that a host whose clock is slightly behind accepts them.
const BACKDATE: Duration = Duration::HOUR;

/// A CA certificate with its private key.
pub struct Authority {
    /// The CA certificate.
    pub certificate: Certificate,
    key: KeyPair,
}

impl Authority {
    /// Generates a CA.
    ///
    /// # Errors
    /// No key can be generated.
    pub fn generate(cluster_name: &str, cluster_id: Uuid) -> Result<Self> {
        let now = OffsetDateTime::now_utc();
        let mut params = CertificateParams::default();
        params.not_before = now - BACKDATE;
        params.not_after = now + Duration::days(CA_VALID_DAYS);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let mut name = DistinguishedName::new();
        name.push(DnType::OrganizationName, ORGANIZATION);
        // Clients look up a CA by its subject, so the two CAs of a rotation must differ in it.
        name.push(DnType::OrganizationalUnitName, format!("CA {:08x}", rand::random::<u32>()));
        name.push(DnType::CommonName, format!("SynapseDB {cluster_name} {cluster_id}"));
        params.distinguished_name = name;
        let key = KeyPair::generate().context("could not generate the CA key")?;
        let certificate =
            params.self_signed(&key).context("could not create the CA certificate")?;
        Ok(Self { certificate: Certificate::from_pem(&certificate.pem())?, key })
    }

    /// Combines a certificate with its key (PEM).
    ///
    /// # Errors
    /// The key is invalid, or belongs to another certificate.
    pub fn new(certificate: Certificate, key: &str) -> Result<Self> {
        let key = KeyPair::from_pem(key).context("invalid private key")?;
        ensure!(certificate.has_key(&key), "the key does not belong to the CA certificate");
        Ok(Self { certificate, key })
    }

    /// Reads the CA in `directory`.
    ///
    /// # Errors
    /// A file is missing or invalid.
    pub fn read(directory: &Path) -> Result<Self> {
        let file = directory.join(CA_KEY);
        let key = read_text(&file)?;
        Self::new(Certificate::read(&directory.join(CA_CERTIFICATE))?, &key)
            .with_context(|| format!("could not use {}", file.display()))
    }

    /// The private key (PEM).
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Returns a new private key and its certificate (PEM) for `node`.
    ///
    /// # Errors
    /// A host is neither a name nor an address.
    pub fn issue(
        &self,
        cluster_id: Uuid,
        node: NodeId,
        hosts: &[String],
        validity: Validity,
    ) -> Result<(String, String)> {
        let key = KeyPair::generate().context("could not generate the node's key")?;
        Ok((key.serialize_pem(), self.sign(node_names(cluster_id, node, hosts), &key, validity)?))
    }

    /// Returns a node certificate (PEM) with the given subject alternative names.
    pub(super) fn sign(
        &self,
        names: Vec<String>,
        key: &impl PublicKeyData,
        validity: Validity,
    ) -> Result<String> {
        let mut params = node_parameters(names)?;
        params.not_before = validity.not_before;
        params.not_after = validity.not_after;
        params.use_authority_key_identifier_extension = true;
        // The default serial number is derived from the key, which a renewal retains.
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        let issuer = Issuer::from_ca_cert_pem(self.certificate.pem(), &self.key)
            .context("invalid CA certificate")?;
        Ok(params.signed_by(key, &issuer).context("could not sign the node's certificate")?.pem())
    }
}

/// Creates a cluster's CA in `directory`: its certificate, its key and the gossip key.
///
/// # Errors
/// The directory already contains a CA (nothing is changed), or a file cannot be written.
pub fn create_ca(directory: &Path, cluster_name: &str, cluster_id: Uuid) -> Result<()> {
    let key_file = directory.join(CA_KEY);
    ensure!(
        !key_file.exists(),
        "{} already exists: the cluster has a certificate authority, and a second one would lock out every node; \
         nothing was changed",
        key_file.display()
    );
    make_dir(directory, 0o700)?;
    let Authority { certificate, key } = Authority::generate(cluster_name, cluster_id)?;
    write_atomic(&directory.join(GOSSIP_KEY), super::cipher::generate_key()?.as_bytes(), PRIVATE)?;
    write_atomic(&directory.join(CA_CERTIFICATE), certificate.pem().as_bytes(), PUBLIC)?;
    // Write the key last: its presence indicates that the CA is complete.
    write_atomic(&key_file, key.serialize_pem().as_bytes(), PRIVATE)
}

/// Checks that a directory that the operator has chosen for [`create_ca`] is unused. That function treats files without
/// a CA key as left over from an interrupted call, and replaces them.
///
/// # Errors
/// A trust file or a gossip key would be replaced.
pub fn check_unused(directory: &Path) -> Result<()> {
    for file in [CA_CERTIFICATE, GOSSIP_KEY].map(|name| directory.join(name)) {
        ensure!(
            !file.exists(),
            "{} already exists, and replacing it could lock out nodes; nothing was changed. Specify an empty directory",
            file.display()
        );
    }
    Ok(())
}

/// Signs a certificate for `node` and writes it with its key into `directory`, replacing existing ones. The CA
/// certificate and the gossip key are written only if they are missing. `hosts` are additional names and addresses by
/// which SQL clients reach the node; `localhost`, `127.0.0.1` and `::1` are always included.
///
/// # Errors
/// The CA cannot be read, `directory` belongs to another CA, a host is neither a name nor an address, or a file cannot
/// be written.
pub fn issue(
    ca_directory: &Path,
    directory: &Path,
    cluster_id: Uuid,
    node: NodeId,
    hosts: &[String],
    valid_days: u32,
) -> Result<()> {
    issue_for(ca_directory, directory, cluster_id, node, hosts, Validity::days(valid_days))
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// The start of the period.
    pub not_before: OffsetDateTime,
    /// The end of the period.
    pub not_after: OffsetDateTime,
}

impl Validity {
    /// A period that starts now and lasts for the given number of days.
    pub fn days(days: u32) -> Self {
        let now = OffsetDateTime::now_utc();
        Self { not_before: now - BACKDATE, not_after: now + Duration::days(i64::from(days)) }
    }
}

/// [`issue`] with an exact validity.
///
/// # Errors
/// As [`issue`].
pub fn issue_for(
    ca_directory: &Path,
    directory: &Path,
    cluster_id: Uuid,
    node: NodeId,
    hosts: &[String],
    validity: Validity,
) -> Result<()> {
    let ca_certificate = read_text(&ca_directory.join(CA_CERTIFICATE))?;
    let gossip_key = read_text(&ca_directory.join(GOSSIP_KEY))?;
    let authority = Authority::read(ca_directory)?;
    let (key, certificate) = authority.issue(cluster_id, node, hosts, validity)?;
    let (trust_file, gossip_file) = (directory.join(CA_CERTIFICATE), directory.join(GOSSIP_KEY));
    if trust_file.exists() {
        // During a CA rotation, a node trusts two CAs, and all nodes keep using the same gossip key.
        let fingerprint = authority.certificate.fingerprint();
        ensure!(
            Certificate::read_all(&trust_file)?.iter().any(|ca| ca.fingerprint() == fingerprint),
            "{} does not contain the CA of {}; nothing was changed. To replace the CA, first append its certificate \
             to that file on every node; otherwise, specify another output directory",
            trust_file.display(),
            ca_directory.display()
        );
    } else if gossip_file.exists() {
        ensure!(
            read_text(&gossip_file)?.trim() == gossip_key.trim(),
            "{} differs from the gossip key in {}; nothing was changed. Copy the cluster's gossip key to both \
             directories, or specify another output directory",
            gossip_file.display(),
            ca_directory.display()
        );
    }
    make_dir(directory, 0o700)?;
    if !gossip_file.exists() {
        write_atomic(&gossip_file, gossip_key.as_bytes(), PRIVATE)?;
    }
    if !trust_file.exists() {
        write_atomic(&trust_file, ca_certificate.as_bytes(), PUBLIC)?;
    }
    write_atomic(&directory.join(NODE_KEY), key.as_bytes(), PRIVATE)?;
    write_atomic(&directory.join(NODE_CERTIFICATE), certificate.as_bytes(), PUBLIC)
}

/// Reads a file with a key or with certificates, and removes byte order marks.
///
/// # Errors
/// The file is unreadable, or has a format such as DER.
pub fn read_text(file: &Path) -> Result<String> {
    let bytes =
        std::fs::read(file).with_context(|| format!("could not read {}", file.display()))?;
    super::pem::decode(file, &bytes)
}

pub(super) fn read_key_pair(file: &Path) -> Result<KeyPair> {
    KeyPair::from_pem(&read_text(file)?)
        .with_context(|| format!("invalid private key in {}", file.display()))
}

/// The subject alternative names of a new node certificate.
pub(super) fn node_names(cluster_id: Uuid, node: NodeId, hosts: &[String]) -> Vec<String> {
    let mut names = vec![super::certificate_name(cluster_id, node)];
    for host in
        ["localhost", "127.0.0.1", "::1"].into_iter().chain(hosts.iter().map(String::as_str))
    {
        if !names.iter().any(|name| name == host) {
            names.push(host.to_owned());
        }
    }
    names
}

/// The fields that a node certificate and its signing request have in common.
pub(super) fn node_parameters(names: Vec<String>) -> Result<CertificateParams> {
    let (node, _) = names.iter().find_map(|name| super::parse_certificate_name(name)).context(
        "no subject alternative name identifies a node (node-<ID>.<cluster ID>.synapsedb)",
    )?;
    let mut params = CertificateParams::new(names)
        .with_context(|| format!("invalid host name or address for node {node}"))?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("node-{node}"));
    Ok(params)
}

/// The mode of a file that only the agent may read.
pub(super) const PRIVATE: u32 = 0o600;
/// The mode of a world-readable file.
pub(super) const PUBLIC: u32 = 0o644;
