//! Client-side encryption of stored objects in the age format. The backup store never receives the key.

mod legacy;

use std::io::{self, BufReader, Cursor, Read, Write};
use std::path::Path;

use age::secrecy::ExposeSecret as _;
use age::stream::StreamWriter;
use age::x25519::{Identity, Recipient};
use age::{DecryptError, Decryptor, Encryptor};
use anyhow::{Context as _, Result};
use bech32::{ToBase32 as _, Variant};
use ring::hmac;

use super::config::Config;

/// The start of an age file, as long as [`legacy::MAGIC`].
const AGE_MAGIC: &[u8] = b"age-encr";

/// The keys of a store. The first key encrypts, and all keys decrypt. Without any, objects are not encrypted.
#[derive(Clone, Default)]
pub(crate) struct Keys {
    identities: Vec<Identity>,
    hexadecimal: Vec<[u8; 32]>,
    allow_unencrypted: bool,
}

/// The reason that an intact object cannot be read with the configured keys.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyError {
    #[error(
        "the object is encrypted, but no key is set; set backup.key_file, or specify --key-file with --from"
    )]
    Missing,
    #[error(
        "the object is encrypted with a key that is not in the key file; add the key that was in use at the time"
    )]
    Wrong,
    #[error(
        "the object is not encrypted although a key is set. If it was written before encryption was enabled, set \
         backup.allow_unencrypted, or specify --allow-unencrypted with --from"
    )]
    Unencrypted,
}

impl KeyError {
    /// Whether an error of this type caused `error`.
    pub(crate) fn caused(error: &anyhow::Error) -> bool {
        error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
            .is_some_and(|cause| cause.is::<Self>())
    }
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys", self.identities.len())
    }
}

impl PartialEq for Keys {
    fn eq(&self, other: &Self) -> bool {
        self.allow_unencrypted == other.allow_unencrypted
            && self.recipients().eq(other.recipients())
    }
}

impl Keys {
    /// Reads the configured key file, if any.
    pub(crate) fn load(config: &Config) -> Result<Self> {
        let keys = config.key_file.as_deref().map(Self::read).transpose()?.unwrap_or_default();
        Ok(Self { allow_unencrypted: config.allow_unencrypted, ..keys })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.identities.is_empty()
    }

    /// Whether these keys read the objects that are written with `other`.
    pub(crate) fn can_read(&self, other: &Self) -> bool {
        match other.recipients().next() {
            Some(recipient) => self.recipients().any(|own| own == recipient),
            None => self.is_empty() || self.allow_unencrypted,
        }
    }

    fn recipients(&self) -> impl Iterator<Item = Recipient> {
        self.identities.iter().map(Identity::to_public)
    }

    fn read(file: &Path) -> Result<Self> {
        let bytes = std::fs::read(file)
            .with_context(|| format!("could not read backup.key_file {}", file.display()))?;
        Self::parse(&String::from_utf8_lossy(&bytes)).with_context(|| {
            format!(
                "invalid key file {}: each key must be an age identity (AGE-SECRET-KEY-1...) or 64 hexadecimal \
                 digits; generate a key with `age-keygen` or `openssl rand -hex 32`",
                file.display()
            )
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let (mut keys, mut digits) = (Self::default(), String::new());
        let lines = text
            .trim_start_matches('\u{feff}')
            .lines()
            .filter(|line| !line.trim().starts_with('#'));
        for word in lines.flat_map(str::split_whitespace) {
            if let Ok(identity) = word.to_uppercase().parse() {
                keys.identities.push(identity);
                continue;
            }
            digits.push_str(word);
            if digits.len() >= 64 {
                let mut key = [0; 32];
                hex::decode_to_slice(std::mem::take(&mut digits), &mut key).ok()?;
                let secret =
                    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), b"synapsedb age identity");
                let encoded =
                    bech32::encode("age-secret-key-", secret.as_ref().to_base32(), Variant::Bech32)
                        .ok()?;
                keys.identities.push(encoded.to_uppercase().parse().ok()?);
                keys.hexadecimal.push(key);
            }
        }
        (digits.is_empty() && !keys.identities.is_empty()).then_some(keys)
    }
}

/// The keys of a key file as the lines of an identity file for the age tool.
///
/// # Errors
/// The file is unreadable or invalid.
pub fn age_identities(key_file: &Path) -> Result<Vec<String>> {
    let keys = Keys::read(key_file)?;
    Ok(keys
        .identities
        .iter()
        .map(|identity| identity.to_string().expose_secret().to_owned())
        .collect())
}

/// Encrypts the bytes that are written to it if there is a key. The caller must call [`EncryptingWriter::finish`].
pub(super) enum EncryptingWriter<W> {
    Plain(W),
    Age(StreamWriter<W>),
}

impl<W: Write> EncryptingWriter<W> {
    pub(super) fn new(inner: W, keys: &Keys) -> io::Result<Self> {
        let Some(identity) = keys.identities.first() else { return Ok(Self::Plain(inner)) };
        let recipient = identity.to_public();
        let encryptor = Encryptor::with_recipients(std::iter::once(&recipient as _));
        Ok(Self::Age(encryptor.map_err(io::Error::other)?.wrap_output(inner)?))
    }

    /// Writes the last chunk.
    pub(super) fn finish(self) -> io::Result<W> {
        match self {
            Self::Plain(inner) => Ok(inner),
            Self::Age(writer) => writer.finish(),
        }
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(inner) => inner.write(bytes),
            Self::Age(writer) => writer.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(inner) => inner.flush(),
            Self::Age(writer) => writer.flush(),
        }
    }
}

/// Returns the plaintext of an object. If a key is set, an unencrypted object is refused, because anyone with access
/// to the store could have written it.
pub(super) fn decrypt<'a>(
    mut object: impl Read + 'a,
    keys: &Keys,
) -> io::Result<Box<dyn Read + 'a>> {
    let magic = legacy::read_up_to(&mut object, AGE_MAGIC.len() as u64)?;
    let object = Cursor::new(magic.clone()).chain(object);
    let has_key = !keys.identities.is_empty();
    let mismatch = || io::Error::other(if has_key { KeyError::Wrong } else { KeyError::Missing });
    match &magic[..] {
        AGE_MAGIC => {
            let identities = keys.identities.iter().map(|identity| identity as _);
            match Decryptor::new_buffered(BufReader::new(object))
                .and_then(|header| header.decrypt(identities))
            {
                Ok(reader) => Ok(Box::new(reader)),
                Err(DecryptError::NoMatchingKeys) => Err(mismatch()),
                Err(DecryptError::Io(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    Err(error)
                }
                Err(_) => Err(legacy::damaged()),
            }
        }
        legacy::MAGIC => {
            Ok(Box::new(legacy::Reader::new(object, &keys.hexadecimal)?.ok_or_else(mismatch)?))
        }
        _ if !has_key || keys.allow_unencrypted => Ok(Box::new(object)),
        _ if magic.len() < AGE_MAGIC.len() => Err(legacy::damaged()),
        _ => Err(io::Error::other(KeyError::Unencrypted)),
    }
}

#[cfg(test)]
mod tests;
