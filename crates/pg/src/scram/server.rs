//! The server side of a SCRAM exchange: checks a client's proof against a verifier.

use ring::{digest, hmac};

use super::message::{Attributes, is_nonce};
use super::{BOUND_HEADER, KEY_BYTES, Keys, PLAIN, PLUS, ScramError, Verifier, are_equal, base64};

/// One client's login: [`first`](Self::first), then [`finish`](Self::finish).
pub struct ServerExchange {
    verifier: Verifier,
    end_point: Option<Vec<u8>>,
    /// Our part of the nonce.
    nonce: String,
    /// The state from the first two messages that the second step needs; `None` outside the exchange.
    begun: Option<ExchangeState>,
    /// Whether the first step has been attempted. A nonce is used only once.
    is_used: bool,
}

struct ExchangeState {
    /// The channel binding data expected from the client, in base64.
    binding: String,
    /// Whether the channel is bound.
    is_bound: bool,
    /// Both parts of the nonce.
    nonce: Vec<u8>,
    /// The start of the signed message: the client-first-message and the server-first-message.
    signed: Vec<u8>,
}

impl ServerExchange {
    /// A login against `verifier`. For a TLS client, `end_point` is the result of
    /// [`tls_server_end_point`](super::tls_server_end_point) for the server's certificate. `nonce` must be random and
    /// never reused.
    pub fn new(verifier: Verifier, end_point: Option<Vec<u8>>, nonce: [u8; 18]) -> Self {
        Self { verifier, end_point, nonce: base64::encode(&nonce), begun: None, is_used: false }
    }

    /// The offered mechanisms, in order of preference.
    pub fn mechanisms(&self) -> &'static [&'static str] {
        if self.end_point.is_some() { &[PLUS, PLAIN] } else { &[PLAIN] }
    }

    /// Takes the chosen mechanism and the client-first-message, and returns the server-first-message.
    ///
    /// Fails on a mechanism that was not offered, a malformed message, an unsupported feature, or a channel binding
    /// downgrade.
    pub fn first(&mut self, mechanism: &str, client_first: &[u8]) -> Result<Vec<u8>, ScramError> {
        if std::mem::replace(&mut self.is_used, true) {
            return Err(ScramError::Malformed("duplicate client-first-message"));
        }
        if !self.mechanisms().contains(&mechanism) {
            return Err(ScramError::Mechanism);
        }
        let is_bound = mechanism == PLUS;
        let bare = self.read_header(is_bound, client_first)?;
        let header = &client_first[..client_first.len() - bare.len()];
        let client_nonce = read_bare(bare)?;
        let nonce = [client_nonce, self.nonce.as_bytes()].concat();
        let salt = base64::encode(&self.verifier.salt);
        let challenge = format!(",s={salt},i={}", self.verifier.iterations);
        let server_first = [b"r=", &nonce[..], challenge.as_bytes()].concat();
        let bound_to = if is_bound { self.end_point.as_deref().unwrap_or_default() } else { &[] };
        self.begun = Some(ExchangeState {
            binding: base64::encode(&[header, bound_to].concat()),
            is_bound,
            nonce,
            signed: [bare, b",", &server_first[..], b","].concat(),
        });
        Ok(server_first)
    }

    /// Parses the GS2 header of a client-first-message, and returns the rest.
    fn read_header<'a>(&self, is_bound: bool, message: &'a [u8]) -> Result<&'a [u8], ScramError> {
        let rest = Attributes::of(message)?.rest;
        if is_bound {
            if let Some(bare) = rest.strip_prefix(BOUND_HEADER) {
                return Ok(bare);
            }
            return Err(match rest {
                [b'n' | b'y', ..] => ScramError::Malformed("channel binding data is missing"),
                [b'p', b'=', ..] if !rest.starts_with(b"p=tls-server-end-point,") => {
                    ScramError::Malformed("the channel binding type is not tls-server-end-point")
                }
                [b'p', b'=', ..] => identity(&rest[BOUND_HEADER.len() - 1..]),
                _ => ScramError::Malformed("unknown channel binding flag"),
            });
        }
        match rest {
            [b'y', ..] if self.end_point.is_some() => Err(ScramError::Downgrade),
            [b'n' | b'y', b',', b',', bare @ ..] => Ok(bare),
            [b'n' | b'y', b',', after @ ..] => Err(identity(after)),
            [b'n' | b'y', ..] => Err(ScramError::Malformed("a comma was expected")),
            [b'p', ..] => Err(ScramError::Malformed("unexpected channel binding data")),
            _ => Err(ScramError::Malformed("unknown channel binding flag")),
        }
    }

    /// Takes the client-final-message, and returns the server-final-message and the keys recovered from the proof.
    ///
    /// Fails with [`ScramError::Password`] if the password is wrong, and with other errors if the message is malformed,
    /// belongs to another exchange, or binds a different channel.
    pub fn finish(&mut self, client_final: &[u8]) -> Result<(Vec<u8>, Keys), ScramError> {
        let begun =
            self.begun.take().ok_or(ScramError::Malformed("the message is out of sequence"))?;
        let mut attributes = Attributes::of(client_final)?;
        if attributes.value(b'c')? != begun.binding.as_bytes() {
            return Err(match begun.is_bound {
                true => ScramError::Binding,
                false => ScramError::Malformed(
                    "the channel binding differs from that of the first message",
                ),
            });
        }
        let nonce = attributes.value(b'r')?;
        let (before_proof, proof) = loop {
            let before = client_final.len() - attributes.rest.len();
            if let (b'p', value) = attributes.any()? {
                // Without the comma in front of the proof.
                break (&client_final[..before - 1], value);
            }
        };
        let proof = base64::decode(proof).and_then(|proof| <[u8; KEY_BYTES]>::try_from(proof).ok());
        let proof = proof.ok_or(ScramError::Malformed("the proof is not 32 bytes in base64"))?;
        if !attributes.rest.is_empty() {
            return Err(ScramError::Malformed("trailing bytes after the proof"));
        }
        if nonce != begun.nonce {
            return Err(ScramError::Malformed("the nonce does not match"));
        }
        self.check([&begun.signed[..], before_proof].concat(), proof)
    }

    fn check(
        &self,
        signed: Vec<u8>,
        proof: [u8; KEY_BYTES],
    ) -> Result<(Vec<u8>, Keys), ScramError> {
        let stored_key = hmac::Key::new(hmac::HMAC_SHA256, &self.verifier.stored_key);
        let signature = hmac::sign(&stored_key, &signed);
        let mut keys = Keys { client_key: proof, server_key: self.verifier.server_key };
        for (byte, mask) in keys.client_key.iter_mut().zip(signature.as_ref()) {
            *byte ^= mask;
        }
        let hash = digest::digest(&digest::SHA256, &keys.client_key);
        let is_right = are_equal(hash.as_ref(), &self.verifier.stored_key);
        if !is_right || self.verifier.is_mock {
            return Err(ScramError::Password);
        }
        let server_key = hmac::Key::new(hmac::HMAC_SHA256, &keys.server_key);
        let signature = hmac::sign(&server_key, &signed);
        Ok((format!("v={}", base64::encode(signature.as_ref())).into_bytes(), keys))
    }

    /// Replaces the random part of the nonce.
    #[cfg(test)]
    pub(super) fn set_nonce(&mut self, nonce: &str) {
        self.nonce = nonce.to_owned();
    }
}

/// The error for an unexpected value in the authorization identity field.
fn identity(rest: &[u8]) -> ScramError {
    match rest {
        [b'a', ..] => ScramError::Unsupported("authorization identity"),
        _ => ScramError::Malformed("unexpected attribute before the user name"),
    }
}

/// The client's nonce. As in PostgreSQL, the user name is ignored in favor of the one in the startup packet.
fn read_bare(bare: &[u8]) -> Result<&[u8], ScramError> {
    if bare.starts_with(b"m") {
        return Err(ScramError::Unsupported("mandatory extension"));
    }
    let mut attributes = Attributes { rest: bare };
    attributes.value(b'n')?;
    let nonce = attributes.value(b'r')?;
    if !is_nonce(nonce) {
        return Err(ScramError::Malformed("the nonce contains non-printable characters"));
    }
    while !attributes.rest.is_empty() {
        attributes.any()?;
    }
    Ok(nonce)
}
