//! Certificate signing requests, for nodes whose CA is offline or external.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rcgen::{CertificateSigningRequestParams, KeyPair, SanType};

use super::authority::{self, Authority, PRIVATE, PUBLIC, Validity};
use super::{Certificate, Config, lacks_client_auth, read};
use crate::identity::Identity;
use crate::os::files::write_atomic;

/// Writes a signing request for the node's key, which is generated unless it exists. Returns the request's path.
///
/// # Errors
/// A file cannot be read or written.
pub fn create(config: &Config, identity: &Identity, host: &str) -> Result<PathBuf> {
    if !config.key.exists() {
        let key = KeyPair::generate().context("could not generate the node's key")?;
        write_atomic(&config.key, key.serialize_pem().as_bytes(), PRIVATE)?;
    }
    let names = authority::node_names(identity.cluster_id, identity.node, &[host.to_owned()]);
    let key = authority::read_key_pair(&config.key)?;
    let request = authority::node_parameters(names)?.serialize_request(&key)?.pem()?;
    let file = config.certificate.with_extension("csr");
    write_atomic(&file, request.as_bytes(), PUBLIC)?;
    Ok(file)
}

/// Issues a node certificate (PEM) for the request in `file`. Only the key and the names of the request are used.
///
/// # Errors
/// The request is unreadable or invalid, or names no node.
pub fn sign(authority: &Authority, file: &Path, valid_days: u32) -> Result<String> {
    let request = CertificateSigningRequestParams::from_pem(&authority::read_text(file)?)
        .with_context(|| format!("invalid signing request in {}", file.display()))?;
    let names = request.params.subject_alt_names.iter().filter_map(|name| match name {
        SanType::DnsName(name) => Some(name.as_str().to_owned()),
        SanType::IpAddress(address) => Some(address.to_string()),
        _ => None,
    });
    authority.sign(names.collect(), &request.public_key, Validity::days(valid_days))
}

/// Makes the chain in `file` the node certificate.
///
/// # Errors
/// Other agents or the command line would reject the certificate. Nothing is changed then.
pub fn install(config: &Config, identity: &Identity, host: &str, file: &Path) -> Result<()> {
    let name = file.display();
    let covers_host = Certificate::read(file)?.covers(host);
    let state = read(&Config { certificate: file.to_owned(), ..config.clone() }, identity)?;
    ensure!(covers_host, "the certificate {name} lacks the subject alternative name {host}");
    ensure!(state.permits_client_auth, lacks_client_auth(file));
    write_atomic(&config.certificate, authority::read_text(file)?.as_bytes(), PUBLIC)
}
