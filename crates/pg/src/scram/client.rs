//! The client side of a SCRAM exchange, using either a password or the keys recovered from another login.

use std::num::NonZeroU32;
use std::sync::Arc;

use ring::hmac;

use super::message::{Attributes, is_nonce};
use super::{BOUND_HEADER, KeyCache, Keys, PLAIN, PLUS, ScramError, base64};

/// The channel to which a client binds its proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Channel {
    /// An unencrypted connection, or one whose certificate has no usable hash.
    Unbound,
    /// A TLS connection on which the server did not offer channel binding. If a man in the middle removed the offer,
    /// the server rejects the login.
    NotOffered,
    /// A TLS connection to the server whose certificate has this hash
    /// ([`tls_server_end_point`](super::tls_server_end_point)).
    EndPoint(Vec<u8>),
}

impl Channel {
    /// Chooses the binding from the hash of the server's certificate (`None` without TLS) and the offered mechanisms.
    /// Returns `None` if no variant of SCRAM-SHA-256 is offered.
    pub fn choose(end_point: Option<Vec<u8>>, offered: &[&[u8]]) -> Option<Self> {
        let offers = |mechanism: &str| offered.contains(&mechanism.as_bytes());
        match end_point {
            Some(hash) if offers(PLUS) => Some(Self::EndPoint(hash)),
            _ if !offers(PLAIN) => None,
            Some(_) => Some(Self::NotOffered),
            None => Some(Self::Unbound),
        }
    }

    /// The GS2 header.
    fn header(&self) -> &'static [u8] {
        match self {
            Self::Unbound => b"n,,",
            Self::NotOffered => b"y,,",
            Self::EndPoint(_) => BOUND_HEADER,
        }
    }

    /// The channel binding attribute at the start of the client-final-message.
    fn binding(&self) -> String {
        let hash = match self {
            Self::EndPoint(hash) => &hash[..],
            Self::Unbound | Self::NotOffered => &[],
        };
        base64::encode(&[self.header(), hash].concat())
    }
}

/// One SCRAM-SHA-256 login to a server: [`first`](Self::first), [`reply`](Self::reply), [`verify`](Self::verify). The
/// keys must match the server's verifier.
pub struct ClientExchange {
    secret: Secret,
    channel: Channel,
    nonce: String,
    /// The message that both sides sign, and the keys for it; set once the client has signed.
    signed: Option<(Vec<u8>, Arc<Keys>)>,
}

/// The client's credentials.
enum Secret {
    Keys(Arc<Keys>),
    Password(String, KeyCache),
}

impl Secret {
    fn keys(&self, salt: &[u8], rounds: NonZeroU32) -> Arc<Keys> {
        match self {
            Self::Keys(keys) => Arc::clone(keys),
            Self::Password(password, kept) => kept.of(password, salt, rounds),
        }
    }
}

impl ClientExchange {
    /// A login with these keys; `nonce` is random and never used twice.
    pub fn new(keys: Arc<Keys>, channel: Channel, nonce: [u8; 18]) -> Self {
        Self::with(Secret::Keys(keys), channel, nonce)
    }

    /// A login with a password, whose keys are kept for the next one; `nonce` as for [`new`](Self::new).
    pub fn of_password(password: &str, kept: &KeyCache, channel: Channel, nonce: [u8; 18]) -> Self {
        Self::with(Secret::Password(password.to_owned(), kept.clone()), channel, nonce)
    }

    fn with(secret: Secret, channel: Channel, nonce: [u8; 18]) -> Self {
        Self { secret, channel, nonce: base64::encode(&nonce), signed: None }
    }

    /// The mechanism that the channel requires.
    pub fn mechanism(&self) -> &'static str {
        match self.channel {
            Channel::Unbound | Channel::NotOffered => PLAIN,
            Channel::EndPoint(_) => PLUS,
        }
    }

    /// The client-first-message. It has no user name, because PostgreSQL uses the one in the startup packet.
    pub fn first(&self) -> Vec<u8> {
        [self.channel.header(), self.bare().as_bytes()].concat()
    }

    fn bare(&self) -> String {
        format!("n=,r={}", self.nonce)
    }

    /// Takes the server-first-message and returns the client-final-message.
    ///
    /// Fails if the message is malformed or responds to another client.
    pub fn reply(&mut self, server_first: &[u8]) -> Result<Vec<u8>, ScramError> {
        let mut attributes = Attributes::of(server_first)?;
        if attributes.rest.starts_with(b"m") {
            return Err(ScramError::Unsupported("mandatory extension"));
        }
        let nonce = attributes.value(b'r')?;
        if !nonce.starts_with(self.nonce.as_bytes()) || !is_nonce(nonce) {
            return Err(ScramError::Malformed("the nonce does not match"));
        }
        let salt = base64::decode(attributes.value(b's')?);
        let iterations = super::read_iterations(attributes.value(b'i')?);
        let (Some(salt), Some(rounds)) = (salt, iterations.and_then(NonZeroU32::new)) else {
            return Err(ScramError::Malformed("invalid salt or iteration count"));
        };
        if !attributes.rest.is_empty() {
            return Err(ScramError::Malformed("trailing bytes after the iteration count"));
        }
        let binding = self.channel.binding();
        let mut message = [b"c=", binding.as_bytes(), b",r=", nonce].concat();
        let bare = self.bare();
        let signed = [bare.as_bytes(), b",", server_first, b",", &message].concat();
        let keys = self.secret.keys(&salt, rounds);
        message.extend_from_slice(format!(",p={}", keys.proof(&signed)).as_bytes());
        self.signed = Some((signed, keys));
        Ok(message)
    }

    /// Takes the server-final-message and checks that the server has the same verifier.
    ///
    /// Fails if it does not, if the server rejects the proof, or if the message is malformed or premature.
    pub fn verify(&self, server_final: &[u8]) -> Result<(), ScramError> {
        let too_early = ScramError::Malformed("the message is out of sequence");
        let (signed, keys) = self.signed.as_ref().ok_or(too_early)?;
        let mut attributes = Attributes::of(server_final)?;
        let signature = match attributes.any()? {
            (b'v', value) => base64::decode(value),
            (b'e', value) => {
                return Err(ScramError::Refused(String::from_utf8_lossy(value).into_owned()));
            }
            _ => return Err(ScramError::Malformed("expected a signature or an error")),
        };
        let signature =
            signature.ok_or(ScramError::Malformed("the signature is not valid base64"))?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &keys.server_key);
        hmac::verify(&key, signed, &signature).map_err(|_| ScramError::ServerSignature)
    }

    /// Replaces the random nonce.
    #[cfg(test)]
    pub(super) fn set_nonce(&mut self, nonce: &str) {
        self.nonce = nonce.to_owned();
    }
}

impl Keys {
    /// The client proof for these keys.
    fn proof(&self, signed: &[u8]) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.stored_key());
        let signature = hmac::sign(&key, signed);
        let bytes = signature.as_ref().iter().zip(&self.client_key);
        base64::encode(&bytes.map(|(byte, mask)| byte ^ mask).collect::<Vec<u8>>())
    }
}
