//! The input of a migration job: the files, and the credentials with which they run.

use serde::{Deserialize, Serialize};
use synapsedb_pg::scram::Keys;
use utoipa::ToSchema;

pub(super) const JOB_KIND: &str = "migration";

/// The body of `POST /schema/jobs` and `POST /schema/plan`.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = MigrationSubmission)]
#[serde(deny_unknown_fields)]
pub struct Submission {
    /// The role that runs the files.
    pub role: String,
    /// The role's SCRAM-SHA-256 `ClientKey` followed by its `ServerKey`, in hexadecimal.
    pub scram_keys: String,
    /// The files, in the order in which they run.
    pub files: Vec<File>,
}

/// A migration file.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = MigrationFile)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// The name under which it is recorded.
    pub name: String,
    /// Its contents.
    pub sql: String,
}

impl File {
    /// Whether a file of this name undoes a migration: `*.down.sql`, `down.sql`, Flyway's `U1__name.sql`, yoyo's
    /// `*.rollback.sql` or Postgrator's `1.undo.name.sql`.
    pub fn is_undo(name: &str) -> bool {
        let name = name.rsplit('/').next().unwrap_or(name);
        let lower = name.to_ascii_lowercase();
        let is_flyway = matches!(name.as_bytes(), [b'U', b'0'..=b'9', ..]) && name.contains("__");
        let is_postgrator =
            lower.trim_start_matches(|it: char| it.is_ascii_digit()).starts_with(".undo.");
        is_flyway
            || is_postgrator
            || lower.ends_with(".rollback.sql")
            || lower.ends_with(".down.sql")
            || lower == "down.sql"
    }
}

impl Submission {
    /// A submission by a role that has logged in with `keys`.
    pub fn new(role: String, keys: &Keys, files: Vec<File>) -> Self {
        Self { role, scram_keys: hex::encode(keys.to_bytes().as_flattened()), files }
    }

    /// The keys, unless they are malformed.
    pub(super) fn keys(&self) -> Option<Keys> {
        let mut bytes = [[0; 32]; 2];
        hex::decode_to_slice(&self.scram_keys, bytes.as_flattened_mut()).ok()?;
        Some(Keys::from_bytes(bytes))
    }
}
