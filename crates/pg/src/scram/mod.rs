//! SCRAM-SHA-256 authentication (RFC 5802, RFC 7677), client and server side, without I/O.
//!
//! PostgreSQL stores a [`Verifier`] instead of a password (`pg_authid.rolpassword`). Checking a login against the
//! verifier ([`ServerExchange`]) recovers [`Keys`], which can authenticate ([`ClientExchange`]) to any server that
//! stores the same verifier. A proxy therefore does not need the client's password.

mod base64;
mod channel_binding;
mod client;
mod key_cache;
mod message;
mod server;

use std::fmt;
use std::num::NonZeroU32;

use ring::{digest, hmac, pbkdf2};

pub use channel_binding::tls_server_end_point;
pub use client::{Channel, ClientExchange};
pub use key_cache::KeyCache;
pub use message::MESSAGE_BYTES_MAX;
pub use server::ServerExchange;

/// PostgreSQL's number of PBKDF2 rounds for new verifiers (`scram_iterations`).
pub const ITERATIONS: u32 = 4096;

/// The length of every key, in bytes.
const KEY_BYTES: usize = digest::SHA256_OUTPUT_LEN;
/// The length of PostgreSQL's salts, in bytes.
const SALT_BYTES: usize = 16;
/// The prefix of a verifier's text form.
const SCHEME: &str = "SCRAM-SHA-256";
/// SCRAM-SHA-256 without channel binding.
const PLAIN: &str = "SCRAM-SHA-256";
/// SCRAM-SHA-256 bound to the TLS connection it runs on.
const PLUS: &str = "SCRAM-SHA-256-PLUS";
/// The GS2 header of a client that uses channel binding, in its first message and in its binding data.
const BOUND_HEADER: &[u8] = b"p=tls-server-end-point,,";

/// The text `SCRAM-SHA-256$<iterations>:<salt>$<stored key>:<server key>` for `CREATE ROLE … PASSWORD '…'`.
///
/// The same password, salt and iterations give the same text, so that all servers can hold the same verifier. An
/// `iterations` of zero counts as one.
pub fn verifier(password: &str, salt: [u8; SALT_BYTES], iterations: u32) -> String {
    let rounds = NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN);
    let keys = Keys::of(password, &salt, rounds);
    format!(
        "{SCHEME}${rounds}:{}${}:{}",
        base64::encode(&salt),
        base64::encode(&keys.stored_key()),
        base64::encode(&keys.server_key)
    )
}

/// The secret that a server stores for a password: enough to check it, but not to log in elsewhere.
#[derive(Clone, PartialEq, Eq)]
pub struct Verifier {
    /// The rounds of PBKDF2, at least one.
    pub iterations: u32,
    /// The salt of the password.
    pub salt: Vec<u8>,
    /// The hash of the client's key.
    pub stored_key: [u8; KEY_BYTES],
    /// The key by which a server proves that it holds this verifier.
    pub server_key: [u8; KEY_BYTES],
    /// Whether this is a mock verifier, which no proof may match.
    is_mock: bool,
}

impl Verifier {
    /// Parses `pg_authid.rolpassword`; `None` if it is not a SCRAM verifier (for example, an MD5 hash).
    pub fn parse(text: &str) -> Option<Self> {
        let (head, keys) = text.strip_prefix(SCHEME)?.strip_prefix('$')?.split_once('$')?;
        let (iterations, salt) = head.split_once(':')?;
        let (stored_key, server_key) = keys.split_once(':')?;
        let key = |text: &str| base64::decode(text.as_bytes())?.try_into().ok();
        Some(Self {
            iterations: read_iterations(iterations.as_bytes())?,
            salt: base64::decode(salt.as_bytes()).filter(|salt| !salt.is_empty())?,
            stored_key: key(stored_key)?,
            server_key: key(server_key)?,
            is_mock: false,
        })
    }

    /// A mock verifier for a user that has none, so that the challenge does not reveal which users exist. A user's salt
    /// is constant for a given `secret`, which must not be disclosed. No password matches.
    pub fn mock(user: &str, secret: &[u8; KEY_BYTES]) -> Self {
        let hash = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), user.as_bytes());
        Self {
            iterations: ITERATIONS,
            salt: hash.as_ref().iter().copied().take(SALT_BYTES).collect(),
            stored_key: [0; KEY_BYTES],
            server_key: [0; KEY_BYTES],
            is_mock: true,
        }
    }

    /// Whether this password matches. The cost is proportional to `iterations`.
    pub fn is_of(&self, password: &str) -> bool {
        self.keys_of(password).is_some()
    }

    /// The keys of this password, if it matches the verifier. The cost is proportional to `iterations`.
    pub fn keys_of(&self, password: &str) -> Option<Keys> {
        let keys = Keys::of(password, &self.salt, NonZeroU32::new(self.iterations)?);
        (!self.is_mock && keys.fit(self)).then_some(keys)
    }
}

impl fmt::Debug for Verifier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = formatter.debug_struct("Verifier");
        shown.field("iterations", &self.iterations).finish_non_exhaustive()
    }
}

/// The keys recovered from a client's proof, which can log in wherever the same verifier is stored. Zeroed on drop.
pub struct Keys {
    client_key: [u8; KEY_BYTES],
    server_key: [u8; KEY_BYTES],
}

impl Keys {
    /// Derives the keys of a password. The cost is proportional to `rounds`.
    fn of(password: &str, salt: &[u8], rounds: NonZeroU32) -> Self {
        // As the server does: a password that SASLprep forbids is used as it is.
        let prepared = stringprep::saslprep(password).unwrap_or(password.into());
        let mut salted = [0; KEY_BYTES];
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, prepared.as_bytes(), &mut salted);
        let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
        let mut keys = Self { client_key: [0; KEY_BYTES], server_key: [0; KEY_BYTES] };
        keys.client_key.copy_from_slice(hmac::sign(&key, b"Client Key").as_ref());
        keys.server_key.copy_from_slice(hmac::sign(&key, b"Server Key").as_ref());
        keys
    }

    /// Serializes the keys for another process that logs in with them.
    pub fn to_bytes(&self) -> [[u8; KEY_BYTES]; 2] {
        [self.client_key, self.server_key]
    }

    /// The reverse of [`Keys::to_bytes`].
    pub fn from_bytes([client_key, server_key]: [[u8; KEY_BYTES]; 2]) -> Self {
        Self { client_key, server_key }
    }

    /// Whether the keys match this verifier. They stop matching when the password is changed.
    pub fn fit(&self, verifier: &Verifier) -> bool {
        are_equal(&self.stored_key(), &verifier.stored_key)
            && are_equal(&self.server_key, &verifier.server_key)
    }

    /// The hash of the client key, as stored in a verifier.
    fn stored_key(&self) -> [u8; KEY_BYTES] {
        let mut stored_key = [0; KEY_BYTES];
        stored_key.copy_from_slice(digest::digest(&digest::SHA256, &self.client_key).as_ref());
        stored_key
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        self.client_key.fill(0);
        self.server_key.fill(0);
        // Keeps the compiler from eliminating the dead stores.
        std::hint::black_box(&self);
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Keys").finish_non_exhaustive()
    }
}

/// Why a SCRAM login has failed. The session must be closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScramError {
    /// The peer violated the protocol.
    #[error("malformed SCRAM message: {0}")]
    Malformed(&'static str),
    /// The client chose a mechanism that was not offered.
    #[error("client selected an invalid SASL authentication mechanism")]
    Mechanism,
    /// The peer requires a feature that neither PostgreSQL nor this crate supports.
    #[error("unsupported SCRAM feature: {0}")]
    Unsupported(&'static str),
    /// The client supports channel binding but believes that the server does not, which indicates a man in the middle.
    #[error(
        "SCRAM channel binding negotiation error: the client supports channel binding but thinks the server does not"
    )]
    Downgrade,
    /// The client bound a different channel, which indicates a man in the middle.
    #[error("SCRAM channel binding check failed")]
    Binding,
    /// The password is wrong, or the user does not exist.
    #[error("password authentication failed")]
    Password,
    /// The server rejected the proof with this error.
    #[error("the server rejected the SCRAM proof: {0}")]
    Refused(String),
    /// The server does not have the verifier that matches the keys.
    #[error("invalid SCRAM server signature: the server does not have this password's verifier")]
    ServerSignature,
}

impl ScramError {
    /// The SQLSTATE with which PostgreSQL reports this error.
    pub fn sqlstate(&self) -> &'static str {
        match self {
            Self::Malformed(_) | Self::Mechanism => "08P01",
            Self::Unsupported(_) => "0A000",
            Self::Downgrade | Self::Binding | Self::ServerSignature => "28000",
            Self::Password | Self::Refused(_) => "28P01",
        }
    }
}

/// Parses the iteration count of a verifier or a challenge: digits only, with a value of at least one.
fn read_iterations(text: &[u8]) -> Option<u32> {
    let digits = std::str::from_utf8(text).ok()?;
    digits.parse().ok().filter(|rounds| *rounds > 0 && !digits.starts_with('+'))
}

/// Compares two keys in constant time.
fn are_equal(left: &[u8], right: &[u8]) -> bool {
    let pairs = left.iter().zip(right);
    let difference = pairs.fold(0, |sum, (left, right)| std::hint::black_box(sum | (left ^ right)));
    left.len() == right.len() && difference == 0
}

#[cfg(test)]
mod tests;
