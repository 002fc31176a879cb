//! The `[backup]` section of the configuration.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Where backups are kept, and how they are made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A directory, or `s3://BUCKET/PREFIX`. All nodes need the same.
    pub store: String,
    /// The address of a store that speaks like S3, such as `https://minio.example:9000`; empty for Amazon's.
    pub s3_endpoint: String,
    /// The region of the bucket.
    pub s3_region: String,
    /// The file with the key id in its first line and the secret key in its second; without it, the environment has
    /// them.
    pub s3_key_file: Option<PathBuf>,
    /// The file with the key by which backups are encrypted, 64 hexadecimal digits; without it, they are not.
    pub key_file: Option<PathBuf>,
    /// Hours from one backup to the next; 0 for none by itself.
    pub every_hours: u64,
    /// How many backups are kept when another one is made by itself.
    pub keep: u64,
    /// With 7, six backups after each whole one hold only what has changed since the one before. From PostgreSQL 17 on;
    /// 1 for whole ones only.
    pub whole_every: u64,
    /// How much the copied server sends at most, in MiB per second; 0 for no limit.
    pub rate_mb: u64,
    /// How long WAL waits at most until it is archived, in milliseconds.
    pub wal_delay_ms: u64,
    /// How much WAL a server keeps at most for an archive that does not take it, in MiB.
    pub wal_kept_max_mb: u64,
}

impl Config {
    /// For somebody who says only where backups lie.
    pub fn at(store: &str, key_file: Option<&Path>) -> Self {
        let (store, key_file) = (store.to_owned(), key_file.map(Path::to_owned));
        Self { store, key_file, ..Self::default() }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            store: String::new(),
            s3_endpoint: String::new(),
            s3_region: "us-east-1".to_owned(),
            s3_key_file: None,
            key_file: None,
            every_hours: 0,
            keep: 7,
            whole_every: 1,
            rate_mb: 0,
            wal_delay_ms: 10_000,
            wal_kept_max_mb: 4_096,
        }
    }
}
