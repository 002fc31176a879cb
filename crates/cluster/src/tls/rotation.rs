//! Changes a node's files for each phase of a CA rotation. Every change can be interrupted and repeated.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use rcgen::KeyPair;
use synapsedb_core::certificates::Phase;
use uuid::Uuid;

use super::authority::{Authority, CERTIFICATE_DAYS, PRIVATE, PUBLIC, Validity, read_key_pair};
use super::{CaDirectory, Certificate, Config};
use crate::os::files::{publish_dir, remove, write_atomic};

/// Completes `phase` of the rotation to the CA `new`. Blocks.
///
/// # Errors
/// A file cannot be read or written, or the node has a certificate from an external CA.
pub fn complete_phase(
    config: &Config,
    directory: &CaDirectory,
    cluster_id: Uuid,
    new: &Authority,
    phase: Phase,
) -> Result<()> {
    recover_key(config, directory)?;
    let lock = directory.lock()?;
    let is_new = |ca: &Certificate| ca.fingerprint() == new.certificate.fingerprint();
    let mut trusted = Certificate::read_all(&config.ca)?;
    if !trusted.iter().any(is_new) {
        trusted.push(new.certificate.clone());
        write_trust_file(config, &trusted)?;
    }
    let issuer = config.issuing_ca()?;
    if phase != Phase::Trust && !is_new(&issuer) {
        ensure!(
            issuer.is_cluster_ca(cluster_id),
            "cannot replace the certificate {}, which an external CA has issued",
            config.certificate.display()
        );
        replace_key_and_certificate(config, new)?;
    }
    if phase == Phase::Retire {
        trusted.retain(|ca| is_new(ca) || !ca.is_cluster_ca(cluster_id));
        write_trust_file(config, &trusted)?;
        drop(lock);
        directory.install(new, config, cluster_id)?;
    }
    Ok(())
}

/// Completes or undoes an interrupted replacement of the node's private key.
pub(super) fn recover_key(config: &Config, directory: &CaDirectory) -> Result<()> {
    let staged = staged_key(config);
    if !staged.exists() {
        return Ok(());
    }
    let _lock = directory.lock()?;
    if staged.exists() && Certificate::read(&config.certificate)?.has_key(&read_key_pair(&staged)?)
    {
        return publish_dir(&staged, &config.key);
    }
    remove(&staged)
}

/// Issues a node certificate from the new CA. The key is replaced too, because the host that generated the key might be
/// the reason for the rotation.
fn replace_key_and_certificate(config: &Config, new: &Authority) -> Result<()> {
    let key = KeyPair::generate().context("could not generate the node's key")?;
    let names = Certificate::read(&config.certificate)?.names();
    let certificate = new.sign(names, &key, Validity::days(CERTIFICATE_DAYS))?;
    write_atomic(&staged_key(config), key.serialize_pem().as_bytes(), PRIVATE)?;
    write_atomic(&config.certificate, certificate.as_bytes(), PUBLIC)?;
    publish_dir(&staged_key(config), &config.key)
}

fn write_trust_file(config: &Config, trusted: &[Certificate]) -> Result<()> {
    let text: String = trusted.iter().map(Certificate::pem).collect();
    write_atomic(&config.ca, text.as_bytes(), PUBLIC)
}

fn staged_key(config: &Config) -> PathBuf {
    config.key.with_extension("next-key")
}
