//! Extracts a backup as the data directory of a standalone server, which can run on any host.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files::remove;

use super::plan::Plan;

/// The prefixes of the settings that refer to the source host or to its cluster.
const HOST_SETTINGS: [&str; 11] = [
    "cluster_name",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "log_directory",
    "port",
    "ssl",
    "synchronous_standby_names",
    "unix_socket_",
];
/// The files that an attached server may keep outside its data directory, and their replacements.
const REQUIRED_FILES: [(&str, &str); 3] = [
    ("postgresql.conf", ""),
    ("pg_ident.conf", ""),
    ("pg_hba.conf", "local all all peer\nhost all all localhost scram-sha-256\n"),
];
/// The settings of an attached server may not be in the backup. Recovery needs room for its replication origins and
/// prepared transactions.
const ATTACHED_SETTINGS: [(&str, &str); 3] = [
    ("max_prepared_transactions", "2000"),
    ("max_replication_slots", "512"),
    ("track_commit_timestamp", "on"),
];

/// Writes a data directory that PostgreSQL recovers to the target of the plan at startup.
///
/// # Errors
/// The directory is not empty, or the backup cannot be read or written. No files are left behind.
pub async fn extract(plan: &Plan, dir: &Path, on_progress: impl FnMut(usize, usize)) -> Result<()> {
    ensure!(
        !dir.exists() || dir.read_dir()?.next().is_none(),
        "{} is not empty; nothing was changed",
        dir.display()
    );
    let extracted = plan.fetch(None, dir, on_progress).await.and_then(|()| {
        configure(plan, dir)
            .with_context(|| format!("could not write the configuration in {}", dir.display()))
    });
    if extracted.is_err() {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            // The first error is the one to report.
            let _ = remove(&entry.path());
        }
    }
    extracted
}

fn configure(plan: &Plan, dir: &Path) -> Result<()> {
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
    for (name, text) in REQUIRED_FILES {
        if !dir.join(name).exists() {
            std::fs::write(dir.join(name), text)?;
        }
    }
    for file in ["postgresql.conf", "synapsedb.conf"].map(|name| dir.join(name)) {
        if file.exists() {
            std::fs::write(&file, disable_host_settings(&std::fs::read(&file)?))?;
        }
    }
    let mut settings = plan.settings();
    if !dir.join("synapsedb.conf").exists() {
        settings.extend(ATTACHED_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    }
    // A subscription would consume changes that are meant for the running cluster.
    settings.push(("max_logical_replication_workers", "0".to_owned()));
    let lines: Vec<_> =
        settings.iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    std::fs::write(dir.join("postgresql.auto.conf"), lines.concat())?;
    Ok(std::fs::write(dir.join("recovery.signal"), "")?)
}

fn disable_host_settings(text: &[u8]) -> Vec<u8> {
    let mut result = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let setting = line.trim_ascii_start().to_ascii_lowercase();
        if HOST_SETTINGS.iter().any(|prefix| setting.starts_with(prefix.as_bytes())) {
            result.push(b'#');
        }
        result.extend_from_slice(line);
    }
    result
}
