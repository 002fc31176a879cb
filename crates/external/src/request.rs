//! The request for an import or a link, and its encryption with the cluster's key.
//!
//! Raft stores the request as it arrives. The key also authorizes it: a remote server's schema runs as a superuser, and
//! a client that can read the key can derive the administrator's password anyway.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use serde::{Deserialize, Serialize};
use synapsedb_pg::Config;

/// The oldest supported major version of the remote server.
const VERSION_MIN: u32 = 12;

/// The operator's request.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    /// The ID of the job.
    pub id: String,
    /// The connection URL of the remote database.
    pub url: String,
    /// The password, unless the URL has one.
    pub password: Option<String>,
    /// The database of the cluster; by default, the main one.
    pub database: Option<String>,
    /// The task to perform.
    pub task: Task,
}

/// The kinds of requests.
#[derive(Clone, Serialize, Deserialize)]
pub enum Task {
    /// An online import.
    Import(ImportOptions),
    /// A pglogical link.
    Link(LinkOptions),
}

/// The options of an import.
#[derive(Clone, Serialize, Deserialize)]
pub struct ImportOptions {
    /// The number of concurrent copies.
    pub jobs: u8,
    /// Whether to drop the objects that the source also has.
    pub clean: bool,
    /// Whether to stop after the checks.
    pub only_check: bool,
}

/// The options of a link.
#[derive(Clone, Serialize, Deserialize)]
pub struct LinkOptions {
    /// The link's name.
    pub name: String,
    /// Whether tables without a primary key are linked for inserts.
    pub allows_keyless: bool,
    /// Whether a sequence may use the same range on both sides.
    pub allows_shared_sequences: bool,
    /// Whether the agent compares the rows of both sides automatically.
    pub verifies_automatically: bool,
    /// The `host:port` of the nodes that the remote server reaches at another address than the agents do.
    pub addresses: BTreeMap<u16, String>,
}

impl Request {
    /// How the remote server is reached.
    pub fn remote(&self) -> Result<Config> {
        let config = Config::from_url(self.url.trim_start_matches('\u{feff}').trim())?;
        Ok(Config {
            password: config.password.clone().or(self.password.clone()),
            version_min: VERSION_MIN,
            ..config
        })
    }

    /// Encrypts the request with the key in `tls.gossip_key`.
    pub fn seal(&self, key_file: &Path) -> Result<String> {
        let (nonce, mut bytes) = (rand::random::<[u8; NONCE_LEN]>(), serde_json::to_vec(self)?);
        key(key_file)?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
            .map_err(|_| anyhow!("the request is too large"))?;
        Ok(hex::encode(nonce) + &hex::encode(bytes))
    }

    /// The password of the role with which the remote server of a link connects to the nodes.
    pub(crate) fn role_password(&self, key_file: &Path) -> Result<String> {
        Ok(hex::encode(derive(key_file, &format!("synapsedb link {}", self.id))?))
    }

    pub(crate) fn open(sealed: &str, key_file: &Path) -> Result<Self> {
        let (key, mut bytes) = (key(key_file)?, hex::decode(sealed).unwrap_or_default());
        let plain = bytes.split_first_chunk_mut().and_then(|(nonce, rest)| {
            key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest).ok()
        });
        Ok(serde_json::from_slice(
            plain.context("the request was not encrypted with the key of this cluster")?,
        )?)
    }
}

fn key(file: &Path) -> Result<LessSafeKey> {
    let key =
        UnboundKey::new(&CHACHA20_POLY1305, derive(file, "synapsedb remote servers")?.as_ref());
    Ok(LessSafeKey::new(key.map_err(|_| anyhow!("could not derive a key"))?))
}

fn derive(file: &Path, purpose: &str) -> Result<hmac::Tag> {
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("could not read {}", file.display()))?;
    let digits: Vec<_> = text.to_ascii_lowercase().bytes().filter(u8::is_ascii_hexdigit).collect();
    Ok(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &digits), purpose.as_bytes()))
}
