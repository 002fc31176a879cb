//! Reads the names, the issuer and the expiry of X.509 certificates.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use rcgen::KeyPair;
use ring::digest::{SHA256, digest};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use time::OffsetDateTime;
use uuid::Uuid;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The organization in the subject of the CAs that SynapseDB generates.
pub(super) const ORGANIZATION: &str = "SynapseDB";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// A well-formed certificate, which has not been verified.
#[derive(Clone, Debug)]
pub struct Certificate {
    pem: String,
    der: CertificateDer<'static>,
}

impl Certificate {
    /// Parses one certificate.
    ///
    /// # Errors
    /// The text is not a certificate in PEM format.
    pub fn from_pem(text: &str) -> Result<Self> {
        let pem = format!("{}\n", text.trim());
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| anyhow!("invalid PEM: {error}"))?;
        X509Certificate::from_der(&der).context("invalid X.509 certificate")?;
        Ok(Self { pem, der })
    }

    /// Reads all certificates of a file.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read_all(file: &Path) -> Result<Vec<Self>> {
        let failed = || format!("could not read {}", file.display());
        let text = super::pem::decode(file, &std::fs::read(file).with_context(failed)?)?;
        let blocks = text.split_inclusive(PEM_END).filter(|block| block.ends_with(PEM_END));
        blocks.map(Self::from_pem).collect::<Result<Vec<_>>>().with_context(failed)
    }

    /// Reads the first certificate of a file.
    ///
    /// # Errors
    /// The file is unreadable, invalid or empty.
    pub fn read(file: &Path) -> Result<Self> {
        let first = Self::read_all(file)?.into_iter().next();
        first.with_context(|| format!("{} contains no certificate", file.display()))
    }

    /// The certificate in PEM format, with any comments that preceded it.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    pub(super) fn der(&self) -> CertificateDer<'static> {
        self.der.clone()
    }

    /// The SHA-256 fingerprint, in hexadecimal.
    pub fn fingerprint(&self) -> String {
        hex::encode(digest(&SHA256, &self.der))
    }

    /// The number of full days until the certificate expires; not positive once it has expired.
    pub fn days_left(&self) -> i64 {
        (self.parsed().validity().not_after.to_datetime() - OffsetDateTime::now_utc()).whole_days()
    }

    /// Whether the key of `ca` has signed this certificate.
    pub fn is_issued_by(&self, ca: &Self) -> bool {
        self.parsed().verify_signature(Some(ca.parsed().public_key())).is_ok()
    }

    /// Whether the certificate is that of a CA that SynapseDB has generated for this cluster.
    pub fn is_cluster_ca(&self, cluster_id: Uuid) -> bool {
        let subject = self.parsed().subject().to_string();
        subject.starts_with(&format!("O={ORGANIZATION},"))
            && subject.ends_with(&cluster_id.to_string())
    }

    /// Whether the certificate is valid for a host name or address.
    pub fn covers(&self, host: &str) -> bool {
        let parsed = rustls::server::ParsedCertificate::try_from(&self.der);
        let (Ok(parsed), Ok(name)) = (parsed, ServerName::try_from(host)) else { return false };
        rustls::client::verify_server_name(&parsed, &name).is_ok()
    }

    /// The DNS names and addresses among its subject alternative names.
    pub fn names(&self) -> Vec<String> {
        let parsed = self.parsed();
        let Ok(Some(extension)) = parsed.subject_alternative_name() else { return Vec::new() };
        let text = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => match bytes.len() {
                4 => Some(IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?).to_string()),
                _ => Some(IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string()),
            },
            _ => None,
        };
        extension.value.general_names.iter().filter_map(text).collect()
    }

    pub(super) fn has_key(&self, key: &KeyPair) -> bool {
        *self.parsed().public_key().subject_public_key.data == *key.public_key_raw()
    }

    fn parsed(&self) -> X509Certificate<'_> {
        X509Certificate::from_der(&self.der).expect("the constructor has parsed it").1
    }
}
