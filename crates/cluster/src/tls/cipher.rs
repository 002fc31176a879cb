//! Authenticated encryption of datagrams, which only members of this cluster can create or read.
//!
//! ```text
//! version u8 | sender u16 | nonce 12 bytes | sealed( sent_unix_us i64 | payload ) | tag 16 bytes
//! ```
//!
//! Version, cluster and sender are authenticated together with the payload (ChaCha20-Poly1305). The nonce is random:
//! with 96 bits and a few hundred datagrams per second, a collision is not expected in the lifetime of a key.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
pub use ring::aead::NONCE_LEN;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use synapsedb_core::ids::NodeId;
use uuid::Uuid;

/// The length of the key.
pub(super) const KEY_BYTES: usize = 32;
/// The format of the datagrams.
const VERSION: u8 = 1;
const TAG_BYTES: usize = 16;
const STAMP_BYTES: usize = 8;
const HEADER_BYTES: usize = 1 + 2 + NONCE_LEN;
/// The number of bytes that a datagram adds to its payload.
pub const OVERHEAD_BYTES: usize = HEADER_BYTES + STAMP_BYTES + TAG_BYTES;

/// Why a datagram was dropped. Drops are counted by label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
pub enum DatagramError {
    /// The datagram is shorter than its header, or has an unsupported version.
    #[error("invalid datagram format")]
    Malformed,
    /// Authentication failed: the key or the cluster differs, or the datagram was modified.
    #[error(
        "could not authenticate the datagram: it is from an unknown sender, from another cluster, or damaged"
    )]
    Forged,
    /// Sent too long ago, or in the future: replayed, or the clocks differ too much.
    #[error(
        "the datagram's timestamp is too far from this node's clock: it was replayed, or the clocks differ"
    )]
    Stale,
}

impl DatagramError {
    /// The label of the metric.
    pub fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Forged => "forged",
            Self::Stale => "stale",
        }
    }
}

/// A decrypted and authenticated datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The node that encrypted the datagram.
    pub sender: NodeId,
    /// The time of encryption by the sender's clock, in microseconds since 1970.
    pub sent_unix_us: i64,
    /// The random nonce, which identifies a replayed datagram.
    pub nonce: [u8; NONCE_LEN],
    /// The decrypted payload.
    pub payload: Vec<u8>,
}

/// Encrypts and decrypts datagrams with the cluster's key.
#[derive(Clone)]
pub struct GossipCipher {
    cluster_id: Uuid,
    key: Arc<LessSafeKey>,
    random: SystemRandom,
}

impl GossipCipher {
    pub(super) fn new(cluster_id: Uuid, key: &[u8; KEY_BYTES]) -> Self {
        // The length is fixed by the type, and nothing else can be wrong with a key of this cipher.
        let unbound = UnboundKey::new(&CHACHA20_POLY1305, key).expect("a key of 32 bytes");
        Self { cluster_id, key: Arc::new(LessSafeKey::new(unbound)), random: SystemRandom::new() }
    }

    /// Encrypts `payload` as `sender`, with the timestamp `now_unix_us`.
    ///
    /// # Errors
    /// The system's source of randomness failed.
    pub fn seal(&self, sender: NodeId, now_unix_us: i64, payload: &[u8]) -> Result<Vec<u8>> {
        let mut nonce = [0; NONCE_LEN];
        self.random.fill(&mut nonce).ok().context("could not generate random numbers")?;
        let mut datagram = Vec::with_capacity(payload.len() + OVERHEAD_BYTES);
        datagram.push(VERSION);
        datagram.extend_from_slice(&sender.get().to_be_bytes());
        datagram.extend_from_slice(&nonce);
        let mut body = Vec::with_capacity(payload.len() + STAMP_BYTES + TAG_BYTES);
        body.extend_from_slice(&now_unix_us.to_be_bytes());
        body.extend_from_slice(payload);
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.key
            .seal_in_place_append_tag(nonce, self.authenticated(sender.get()), &mut body)
            .ok()
            .context("the datagram is too long to encrypt")?;
        datagram.append(&mut body);
        Ok(datagram)
    }

    /// Decrypts a datagram whose timestamp is within `age_max_us` of `now_unix_us`.
    ///
    /// # Errors
    /// [`DatagramError`]: the caller must drop and count the datagram.
    pub fn open(
        &self,
        datagram: &[u8],
        now_unix_us: i64,
        age_max_us: i64,
    ) -> Result<Datagram, DatagramError> {
        if datagram.len() < OVERHEAD_BYTES || datagram[0] != VERSION {
            return Err(DatagramError::Malformed);
        }
        let (header, body) = datagram.split_at(HEADER_BYTES);
        let number = u16::from_be_bytes([header[1], header[2]]);
        let sender = NodeId::new(number).ok_or(DatagramError::Malformed)?;
        let nonce = header[3..].try_into().map_err(|_| DatagramError::Malformed)?;
        let mut body = body.to_vec();
        let plain = self
            .key
            .open_in_place(
                Nonce::assume_unique_for_key(nonce),
                self.authenticated(number),
                &mut body,
            )
            .map_err(|_| DatagramError::Forged)?;
        let (stamp, payload) =
            plain.split_first_chunk::<STAMP_BYTES>().ok_or(DatagramError::Malformed)?;
        let sent_unix_us = i64::from_be_bytes(*stamp);
        if now_unix_us.abs_diff(sent_unix_us) > age_max_us.unsigned_abs() {
            return Err(DatagramError::Stale);
        }
        Ok(Datagram { sender, sent_unix_us, nonce, payload: payload.to_vec() })
    }

    fn authenticated(&self, sender: u16) -> Aad<[u8; 1 + 16 + 2]> {
        let mut bytes = [0; 1 + 16 + 2];
        bytes[0] = VERSION;
        bytes[1..17].copy_from_slice(self.cluster_id.as_bytes());
        bytes[17..].copy_from_slice(&sender.to_be_bytes());
        Aad::from(bytes)
    }
}

/// Generates a key in text form: hexadecimal digits and a newline.
pub(super) fn generate_key() -> Result<String> {
    let mut key = [0; KEY_BYTES];
    SystemRandom::new().fill(&mut key).ok().context("could not generate random numbers")?;
    Ok(hex::encode(key) + "\n")
}

/// Parses a key in the format of [`generate_key`].
pub(super) fn parse_key(text: &[u8]) -> Result<[u8; KEY_BYTES]> {
    let digits = text.trim_ascii();
    ensure!(digits.len() == 2 * KEY_BYTES, "the key has {} characters", digits.len());
    let mut key = [0; KEY_BYTES];
    hex::decode_to_slice(digits, &mut key)
        .ok()
        .context("the key contains non-hexadecimal characters")?;
    Ok(key)
}
