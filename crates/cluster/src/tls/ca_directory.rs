//! The directory in which a host keeps the CA key. All agents and commands of the host share it.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{FlockOperation, flock};
use synapsedb_core::certificates::CertificateStatus;
use uuid::Uuid;

use super::authority::{Authority, CA_CERTIFICATE, CA_KEY, GOSSIP_KEY, PRIVATE, PUBLIC, read_text};
use super::{Certificate, Config};
use crate::os::files::{make_dir, remove, write_atomic};

/// The file with the fingerprint of the CA whose key members may fetch. A key that replaces it is not shared.
const SHARED: &str = "shared";
/// The extension of the keys of unfinished rotations, which are named after their CAs' fingerprints.
const PENDING: &str = "pending";

/// The directory, which need not exist. All methods block.
#[derive(Clone, Debug)]
pub struct CaDirectory(pub PathBuf);

impl CaDirectory {
    /// The CA in this directory, if it has issued the certificate in `file`.
    ///
    /// # Errors
    /// The directory has no usable key, or another CA has issued the certificate.
    pub fn issuer_of(&self, file: &Path) -> Result<Authority> {
        let authority = Authority::read(&self.0)?;
        ensure!(
            Certificate::read(file)?.is_issued_by(&authority.certificate),
            "the certificate {} was not issued by the CA in {}",
            file.display(),
            self.0.display()
        );
        Ok(authority)
    }

    /// The CA in this directory, if members may fetch its key.
    pub fn shared(&self) -> Option<Authority> {
        let fingerprint = read_text(&self.0.join(SHARED)).ok()?;
        Authority::read(&self.0)
            .ok()
            .filter(|ca| ca.certificate.fingerprint() == fingerprint.trim())
    }

    /// Permits members to fetch the key of the CA in this directory.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn share(&self) -> Result<()> {
        let fingerprint = Certificate::read(&self.0.join(CA_CERTIFICATE))?.fingerprint();
        write_atomic(&self.0.join(SHARED), format!("{fingerprint}\n").as_bytes(), PUBLIC)
    }

    /// The key of `ca`, if it is shared or belongs to a rotation.
    pub fn find(&self, ca: &Certificate) -> Option<Authority> {
        let pending = read_text(&self.pending_file(ca));
        let pending = pending.and_then(|key| Authority::new(ca.clone(), &key)).ok();
        pending.or_else(|| {
            self.shared().filter(|shared| shared.certificate.fingerprint() == ca.fingerprint())
        })
    }

    /// Checks that a key from another member can be stored without replacing a key that only this host has.
    ///
    /// # Errors
    /// The directory has a key that is not shared.
    pub fn check_replaceable(&self) -> Result<()> {
        let key = self.0.join(CA_KEY);
        ensure!(
            !key.exists() || self.shared().is_some(),
            "cannot store the shared CA key: {} contains another key, which is unchanged. Move that file elsewhere",
            key.display()
        );
        Ok(())
    }

    /// Stores the new key of a rotation.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store_pending(&self, authority: &Authority) -> Result<()> {
        let _lock = self.lock()?;
        let file = self.pending_file(&authority.certificate);
        write_atomic(&file, authority.key_pem().as_bytes(), PRIVATE)
    }

    /// Makes `authority` the shared CA of this directory, and deletes the keys of the cluster's other CAs.
    ///
    /// # Errors
    /// The directory has the key of an external CA, or a file cannot be written.
    pub fn install(&self, authority: &Authority, config: &Config, cluster_id: Uuid) -> Result<()> {
        let _lock = self.lock()?;
        let (key, certificate) = (self.0.join(CA_KEY), self.0.join(CA_CERTIFICATE));
        let installed = self.shared().map(|shared| shared.certificate.fingerprint());
        if installed != Some(authority.certificate.fingerprint()) {
            ensure!(
                !key.exists() || Certificate::read(&certificate)?.is_cluster_ca(cluster_id),
                "cannot replace {}, which is the key of an external CA; move the file elsewhere",
                key.display()
            );
            // The presence of the key indicates that the other files belong to it.
            remove(&key)?;
            let gossip_key = read_text(&config.gossip_key)?;
            write_atomic(&self.0.join(GOSSIP_KEY), gossip_key.as_bytes(), PRIVATE)?;
            write_atomic(&certificate, authority.certificate.pem().as_bytes(), PUBLIC)?;
            self.share()?;
            write_atomic(&key, authority.key_pem().as_bytes(), PRIVATE)?;
            self.pending_files().iter().try_for_each(|file| remove(file))?;
        }
        remove(&self.pending_file(&authority.certificate))
    }

    /// Describes the files of a node on this host.
    ///
    /// # Errors
    /// The files are unreadable, or no trusted CA has issued the node certificate.
    pub fn status(&self, config: &Config, cluster_id: Uuid) -> Result<CertificateStatus> {
        let ca = config.issuing_ca()?;
        // A key moves from a pending file to `ca.key`, so reading in this order cannot miss it.
        let name = |file: &PathBuf| Some(file.file_stem()?.to_str()?.to_owned());
        let mut ca_keys: Vec<String> = self.pending_files().iter().filter_map(name).collect();
        ca_keys.extend(Authority::read(&self.0).ok().map(|ca| ca.certificate.fingerprint()));
        Ok(CertificateStatus {
            days_left: Certificate::read(&config.certificate)?.days_left(),
            ca: ca.fingerprint(),
            ca_days_left: ca.days_left(),
            is_external: !ca.is_cluster_ca(cluster_id),
            ca_keys,
            shares_key: self.find(&ca).is_some(),
            completed: None,
            error: None,
        })
    }

    /// Excludes other writers of this directory and of the host's node certificates until the file is dropped.
    ///
    /// # Errors
    /// The directory cannot be created or locked.
    pub fn lock(&self) -> Result<File> {
        make_dir(&self.0, 0o700)?;
        let failed = || format!("could not lock directory {}", self.0.display());
        let file = File::open(&self.0).with_context(failed)?;
        flock(&file, FlockOperation::LockExclusive).with_context(failed)?;
        Ok(file)
    }

    fn pending_file(&self, ca: &Certificate) -> PathBuf {
        self.0.join(ca.fingerprint()).with_extension(PENDING)
    }

    fn pending_files(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let files = entries.map(|entry| entry.path());
        files.filter(|file| file.extension().is_some_and(|it| it == PENDING)).collect()
    }
}
