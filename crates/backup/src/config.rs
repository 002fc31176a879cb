//! The `[backup]` section of the configuration.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::timestamps::TimeOfDay;

/// The location of the backup store, and how backups are taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// A directory, or `s3://BUCKET/PREFIX`. All nodes must use the same store.
    pub store: String,
    /// The URL of an S3-compatible service, such as `https://minio.example:9000`; empty for Amazon S3.
    pub s3_endpoint: String,
    /// The region of the bucket.
    pub s3_region: String,
    /// The file with the key ID on its first line and the secret key on its second. By default, the environment is
    /// used.
    pub s3_key_file: Option<PathBuf>,
    /// Whether credentials may be requested from the instance metadata service.
    pub s3_instance_role: bool,
    /// Whether uploads have a SHA-256 checksum header, which Object Lock requires.
    pub s3_checksums: bool,
    /// The file with the encryption keys. Without it, backups are not encrypted.
    pub key_file: Option<PathBuf>,
    /// Whether unencrypted objects are read although a key is set.
    pub allow_unencrypted: bool,
    /// Hours between scheduled backups; 0 disables them.
    pub every_hours: u64,
    /// The time of day of scheduled backups, such as `02:00` or `02:00 Europe/Berlin`; empty for any time.
    pub start_time: String,
    /// Hours between scheduled restore tests; 0 disables them.
    pub restore_test_every_hours: u64,
    /// The number of backups to retain after each scheduled backup.
    pub keep: u64,
    /// The recovery window in days. Unless 0, it replaces `keep`.
    pub keep_days: u64,
    /// With 7, each full backup is followed by six incremental backups. Requires PostgreSQL 17 or later; 1 takes only
    /// full backups.
    pub whole_every: u64,
    /// The maximum transfer rate of the source server, in MiB per second; 0 for no limit.
    pub rate_mb: u64,
    /// The maximum delay before WAL is archived, in milliseconds.
    pub wal_delay_ms: u64,
    /// The maximum amount of unarchived WAL that a server retains, in MiB.
    pub wal_kept_max_mb: u64,
}

impl Config {
    /// A configuration for a caller that specifies only the location of the backups.
    pub fn at(store: &str, key_file: Option<&Path>) -> Self {
        let (store, key_file) = (store.to_owned(), key_file.map(Path::to_owned));
        Self { store, key_file, ..Self::default() }
    }

    /// The invalid keys, each with the reason.
    pub fn problems(&self) -> Vec<(&'static str, String)> {
        let mut problems = Vec::new();
        if self.start_time.trim().is_empty() {
            return problems;
        }
        if let Err(error) = TimeOfDay::parse(&self.start_time) {
            problems.push(("backup.start_time", format!("is invalid: {error:#}")));
        }
        let hours = self.every_hours;
        if hours == 0 || !(hours.is_multiple_of(24) || 24_u64.is_multiple_of(hours)) {
            let text = format!(
                "requires backup.every_hours to be a divisor or multiple of 24, but it is {hours}"
            );
            problems.push(("backup.start_time", text));
        }
        problems
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            store: String::new(),
            s3_endpoint: String::new(),
            s3_region: "us-east-1".to_owned(),
            s3_key_file: None,
            s3_instance_role: false,
            s3_checksums: true,
            key_file: None,
            allow_unencrypted: false,
            every_hours: 0,
            start_time: String::new(),
            restore_test_every_hours: 0,
            keep: 7,
            keep_days: 0,
            whole_every: 1,
            rate_mb: 0,
            wal_delay_ms: 10_000,
            wal_kept_max_mb: 4_096,
        }
    }
}
