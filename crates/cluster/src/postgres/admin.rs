//! The administrator: a replicated superuser whose password is kept in a file on every node.
//!
//! The password is derived from the cluster's shared secret key, so all nodes generate the same password without
//! coordination, including the nodes of a cluster that an earlier release created.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ring::hmac;
use synapsedb_pg::scram;

use crate::os::files::{make_dir, write_atomic};

/// The name of the role.
pub const ROLE: &str = "synapsedb_admin";

/// The length of a generated password before it is encoded in hexadecimal.
const PASSWORD_BYTES: usize = 24;

/// The password file in a node's directory.
pub fn password_file(node_dir: &Path) -> PathBuf {
    node_dir.join("secrets/admin.password")
}

/// Creates the password file if it is missing, and returns the SCRAM verifier of its password. The verifier is the
/// same on all nodes.
///
/// # Errors
/// The key or the password file cannot be read, the password file is empty, or it cannot be created.
pub(crate) fn verifier(node_dir: &Path, cluster_key_file: &Path) -> Result<String> {
    let key = std::fs::read_to_string(cluster_key_file)
        .with_context(|| format!("could not read {}", cluster_key_file.display()))?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.trim().as_bytes());
    let file = password_file(node_dir);
    let password = match std::fs::read_to_string(&file) {
        Ok(password) => password,
        Err(error) if error.kind() == ErrorKind::NotFound => generate(&key, &file)?,
        Err(error) => {
            return Err(error).with_context(|| format!("could not read {}", file.display()));
        }
    };
    let password = password.trim_end_matches(['\r', '\n']);
    ensure!(!password.is_empty(), "{} is empty; remove it to generate a password", file.display());
    let salt = hmac::sign(&key, b"synapsedb_admin salt");
    let salt = std::array::from_fn(|index| salt.as_ref()[index]);
    Ok(scram::verifier(password, salt, scram::ITERATIONS))
}

fn generate(key: &hmac::Key, file: &Path) -> Result<String> {
    let bytes = hmac::sign(key, b"synapsedb_admin password");
    let password = hex::encode(&bytes.as_ref()[..PASSWORD_BYTES]);
    if let Some(directory) = file.parent().filter(|directory| !directory.is_dir()) {
        make_dir(directory, 0o700)?;
    }
    write_atomic(file, format!("{password}\n").as_bytes(), 0o600)?;
    Ok(password)
}
