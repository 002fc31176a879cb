//! Client-side encryption of stored objects. The backup store never receives the key.
//!
//! An object is split into chunks. AES-256-GCM seals each chunk together with its number and a last-chunk flag, so that
//! chunks cannot be removed, reordered or added. Each object has its own key, derived from the key file and a random
//! salt.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};

/// What a sealed object begins with.
const MAGIC: &[u8; 8] = b"SYNSEAL1";
const SALT: usize = 32;
const ID: usize = 8;
const HEAD: usize = MAGIC.len() + ID + SALT;
/// How much is sealed at once.
const CHUNK: usize = 64 << 10;
const TAG: usize = 16;

/// The key of a store; without one, everything is stored as it is.
#[derive(Clone, Default)]
pub(crate) struct Key(Option<Arc<[u8; 32]>>);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Key(_)" } else { "no key" })
    }
}

impl Key {
    /// Reads a file with 64 hexadecimal digits.
    ///
    /// # Errors
    /// It cannot be read, or has something else in it.
    pub(crate) fn read(file: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("could not read backup.key_file {}", file.display()))?;
        let digits: String = text
            .trim_start_matches('\u{feff}')
            .chars()
            .filter(|letter| !letter.is_whitespace())
            .collect();
        let mut key = [0; 32];
        ensure!(
            hex::decode_to_slice(digits, &mut key).is_ok(),
            "{} must contain exactly 64 hexadecimal digits; generate a key with `openssl rand -hex 32`",
            file.display()
        );
        Ok(Self(Some(Arc::new(key))))
    }

    /// Tells keys apart, and nothing of them.
    fn id(key: &[u8; 32]) -> [u8; ID] {
        let mut id = [0; ID];
        id.copy_from_slice(&digest(&SHA256, &[&b"id"[..], key].concat()).as_ref()[..ID]);
        id
    }

    fn of_object(key: &[u8; 32], salt: &[u8]) -> io::Result<LessSafeKey> {
        let failed = |_| io::Error::other("could not derive the object key");
        let made = Salt::new(HKDF_SHA256, salt).extract(key);
        let made = made.expand(&[b"synapsedb backup"], &AES_256_GCM).map_err(failed)?;
        Ok(LessSafeKey::new(UnboundKey::from(made)))
    }
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; 12];
    bytes[3] = u8::from(is_last);
    bytes[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Encrypts the bytes that are written to it. The caller must call [`EncryptingWriter::finish`].
pub(super) struct EncryptingWriter<W> {
    pub(super) inner: W,
    key: Option<LessSafeKey>,
    waiting: Vec<u8>,
    number: u64,
}

impl<W: Write> EncryptingWriter<W> {
    pub(super) fn new(mut inner: W, key: &Key) -> io::Result<Self> {
        let key = match &key.0 {
            None => None,
            Some(key) => {
                let mut salt = [0; SALT];
                let random = SystemRandom::new().fill(&mut salt);
                random.map_err(|_| io::Error::other("could not generate a random salt"))?;
                inner.write_all(&[&MAGIC[..], &Key::id(key), &salt].concat())?;
                Some(Key::of_object(key, &salt)?)
            }
        };
        Ok(Self { inner, key, waiting: Vec::new(), number: 0 })
    }

    fn seal(&mut self, length: usize, is_last: bool) -> io::Result<()> {
        let Some(key) = &self.key else { return Ok(()) };
        let rest = self.waiting.split_off(length);
        let mut chunk = std::mem::replace(&mut self.waiting, rest);
        key.seal_in_place_append_tag(nonce(self.number, is_last), Aad::empty(), &mut chunk)
            .map_err(|_| io::Error::other("could not encrypt a chunk"))?;
        self.number += 1;
        self.inner.write_all(&chunk)
    }

    /// Writes the last chunk.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.seal(self.waiting.len(), true)?;
        Ok(self.inner)
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.key.is_none() {
            return self.inner.write(bytes);
        }
        self.waiting.extend_from_slice(bytes);
        // One chunk is always kept: it may be the last.
        while self.waiting.len() > CHUNK {
            self.seal(CHUNK, false)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Decrypts an encrypted object, and passes an unencrypted object through unchanged.
pub(super) struct DecryptingReader<R> {
    inner: R,
    key: Option<LessSafeKey>,
    /// What was read and not handed on, and how much of it was.
    ready: Vec<u8>,
    given: usize,
    /// The sealed chunk that comes next.
    next: Vec<u8>,
    number: u64,
}

impl<R: Read> DecryptingReader<R> {
    pub(super) fn new(mut inner: R, key: &Key) -> io::Result<Self> {
        let head = read_up_to(&mut inner, HEAD)?;
        if !head.starts_with(MAGIC) {
            let (next, number) = (Vec::new(), 0);
            return Ok(Self { inner, key: None, ready: head, given: 0, next, number });
        }
        let wrong = |has: String| {
            io::Error::other(format!(
                "the object is encrypted with the key {}, and backup.key_file {has}",
                hex::encode(&head[MAGIC.len()..][..ID])
            ))
        };
        let own = key.0.as_ref().ok_or_else(|| wrong("is not set".to_owned()))?;
        if head.len() < HEAD {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if head[MAGIC.len()..][..ID] != Key::id(own) {
            return Err(wrong(format!("has the key {}", hex::encode(Key::id(own)))));
        }
        let key = Some(Key::of_object(own, &head[MAGIC.len() + ID..])?);
        let next = read_up_to(&mut inner, CHUNK + TAG)?;
        if next.is_empty() {
            // Nothing is sealed in a chunk too.
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self { inner, key, ready: Vec::new(), given: 0, next, number: 0 })
    }

    fn open(&mut self) -> io::Result<()> {
        let Some(key) = &self.key else { return Ok(()) };
        let following = read_up_to(&mut self.inner, CHUNK + TAG)?;
        let mut chunk = std::mem::replace(&mut self.next, following);
        let nonce = nonce(self.number, self.next.is_empty());
        let opened = key.open_in_place(nonce, Aad::empty(), &mut chunk);
        let damaged =
            |_| io::Error::other("could not decrypt a chunk: the object was modified or truncated");
        let length = opened.map_err(damaged)?.len();
        chunk.truncate(length);
        self.number += 1;
        (self.ready, self.given) = (chunk, 0);
        Ok(())
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.given == self.ready.len() {
            if self.key.is_none() {
                return self.inner.read(bytes);
            }
            if self.next.is_empty() {
                return Ok(0);
            }
            self.open()?;
        }
        let read = (&self.ready[self.given..]).read(bytes)?;
        self.given += read;
        Ok(read)
    }
}

fn read_up_to(from: &mut impl Read, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    from.take(length as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    fn key(byte: u8) -> Key {
        Key(Some(Arc::new([byte; 32])))
    }

    fn sealed(bytes: &[u8], key: &Key, step: usize) -> Vec<u8> {
        let mut sealing = EncryptingWriter::new(Vec::new(), key).unwrap();
        bytes.chunks(step).for_each(|chunk| sealing.write_all(chunk).unwrap());
        sealing.finish().unwrap()
    }

    fn opened(sealed: &[u8], key: &Key) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        DecryptingReader::new(sealed, key)?.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        /// What was written comes back, whatever its length; no change, and no other end, goes unnoticed.
        #[test]
        fn nothing_is_lost_or_changed(
            length in prop_oneof![0_usize..100, CHUNK - 2..CHUNK + 3, 2 * CHUNK - 2..2 * CHUNK + 3],
            step in 1_usize..100_000,
            place: prop::sample::Index,
        ) {
            let bytes: Vec<u8> = (0..length).map(|number| number as u8).collect();
            let mut object = sealed(&bytes, &key(7), step);
            prop_assert_eq!(&opened(&object, &key(7)).unwrap(), &bytes);
            let cut = HEAD + place.index(object.len() - HEAD);
            prop_assert!(opened(&object[..cut], &key(7)).is_err());
            object[cut] ^= 1;
            prop_assert!(opened(&object, &key(7)).is_err());
        }
    }

    #[test]
    fn what_is_cut_behind_its_head_is_not_taken_for_nothing() {
        for bytes in [&b""[..], b"rows"] {
            let object = sealed(bytes, &key(1), 2);
            assert_eq!(opened(&object, &key(1)).unwrap(), bytes);
            let cut = opened(&object[..HEAD], &key(1)).unwrap_err();
            assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn the_wrong_key_is_named_and_no_key_changes_nothing() {
        let object = sealed(b"rows", &key(1), 2);
        for (other, said) in [(key(2), "has the key"), (Key::default(), "is not set")] {
            assert!(opened(&object, &other).unwrap_err().to_string().contains(said));
        }
        assert_eq!(sealed(b"rows", &Key::default(), 2), b"rows");
        assert_eq!(opened(b"rows", &key(1)).unwrap(), b"rows");
    }

    #[test]
    fn a_key_is_read_as_people_save_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("key");
        let digits = "0123456789abcdef".repeat(4);
        for text in [
            digits.clone(),
            format!("\u{feff}{}\r\n", digits.to_uppercase()),
            format!(" {} {}\n", &digits[..32], &digits[32..]),
        ] {
            std::fs::write(&file, &text).unwrap();
            let Key(Some(key)) = Key::read(&file).unwrap() else { panic!("no key") };
            assert_eq!(key[..3], [0x01, 0x23, 0x45], "{text:?}");
        }
        for text in ["", "secret", &digits[1..], &digits.replace('a', "g")] {
            std::fs::write(&file, text).unwrap();
            assert!(Key::read(&file).unwrap_err().to_string().contains("64 hexadecimal digits"));
        }
    }
}
