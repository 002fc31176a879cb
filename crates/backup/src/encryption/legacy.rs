//! Decrypts the objects of releases up to 0.3.
//!
//! A header with a key ID and a salt is followed by chunks. AES-256-GCM seals each chunk together with its number and
//! a last-chunk flag, under a key that is derived from the key file and the salt.

use std::io::{self, Cursor, Read};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

pub(super) const MAGIC: &[u8] = b"SYNSEAL1";
const ID: usize = 8;
const SALT: usize = 32;
/// The size of a chunk with its authentication tag.
const CHUNK: u64 = (64 << 10) + 16;

pub(super) struct Reader<R> {
    inner: R,
    key: LessSafeKey,
    plaintext: Cursor<Vec<u8>>,
    /// The next encrypted chunk; empty after the last.
    next: Vec<u8>,
    number: u64,
}

impl<R: Read> Reader<R> {
    /// Reads the header. Returns `None` if none of the keys matches.
    pub(super) fn new(mut inner: R, keys: &[[u8; 32]]) -> io::Result<Option<Self>> {
        let mut header = [0; MAGIC.len() + ID + SALT];
        inner.read_exact(&mut header).map_err(|_| damaged())?;
        let (id, salt) = header[MAGIC.len()..].split_at(ID);
        let matches = |key: &&[u8; 32]| {
            digest(&SHA256, &[&b"id"[..], &key[..]].concat()).as_ref().starts_with(id)
        };
        let Some(key) = keys.iter().find(matches) else { return Ok(None) };
        let key = Salt::new(HKDF_SHA256, salt).extract(key);
        let key = key.expand(&[b"synapsedb backup"], &AES_256_GCM).map_err(|_| damaged())?;
        let (key, next) = (LessSafeKey::new(UnboundKey::from(key)), read_up_to(&mut inner, CHUNK)?);
        if next.is_empty() {
            return Err(damaged());
        }
        Ok(Some(Self { inner, key, plaintext: Cursor::default(), next, number: 0 }))
    }

    fn decrypt_chunk(&mut self) -> io::Result<()> {
        let following = read_up_to(&mut self.inner, CHUNK)?;
        let mut chunk = std::mem::replace(&mut self.next, following);
        let mut nonce = [0; 12];
        nonce[3] = u8::from(self.next.is_empty());
        nonce[4..].copy_from_slice(&self.number.to_be_bytes());
        let opened =
            self.key.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut chunk);
        let length = opened.map_err(|_| damaged())?.len();
        chunk.truncate(length);
        (self.plaintext, self.number) = (Cursor::new(chunk), self.number + 1);
        Ok(())
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.plaintext.position() == self.plaintext.get_ref().len() as u64
            && !self.next.is_empty()
        {
            self.decrypt_chunk()?;
        }
        self.plaintext.read(bytes)
    }
}

pub(super) fn damaged() -> io::Error {
    io::Error::other("could not decrypt the object: it was modified or truncated")
}

pub(super) fn read_up_to(from: &mut impl Read, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length as usize);
    from.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}
