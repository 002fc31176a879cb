//! Generated secrets, and the password of the role that owns the database, which is kept only as a SCRAM verifier.

use synapsedb_pg::scram::{self, Verifier};

use super::{Config, DEFAULT_PASSWORD};

/// The random bytes of a generated secret.
const SECRET_BYTES: usize = 24;

/// A random password or token.
pub fn generate_secret() -> String {
    hex::encode(rand::random::<[u8; SECRET_BYTES]>())
}

/// Whether a password has the form of those that [`generate_secret`] returns.
pub(super) fn is_generated(password: &str) -> bool {
    hex::decode(password).is_ok_and(|bytes| bytes.len() == SECRET_BYTES)
}

/// The verifier of a password, with a new salt, in the format that `CREATE ROLE … PASSWORD` accepts.
pub fn verifier(password: &str) -> String {
    scram::verifier(password, rand::random(), scram::ITERATIONS)
}

/// Whether the configured verifier matches the default password. False if it is missing or unreadable.
pub fn has_default_password(config: &Config) -> bool {
    let Some(file) = &config.role_verifier_file else { return false };
    std::fs::read_to_string(file).is_ok_and(|text| belongs_to(text.trim(), DEFAULT_PASSWORD))
}

/// Whether a verifier matches a password.
pub(super) fn belongs_to(verifier: &str, password: &str) -> bool {
    Verifier::parse(verifier).is_some_and(|verifier| verifier.is_of(password))
}
