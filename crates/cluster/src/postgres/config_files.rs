//! The configuration files of a copy. An attached server can keep them outside its data directory, as Debian's packages
//! do, and they can contain paths and addresses of its host.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::OsUser;

const MAIN_FILE: &str = "postgresql.conf";
/// The start of a file that only allows a copy to recover.
const PLACEHOLDER: &str = "# The source server has no postgresql.conf in its data directory.\n";
/// The prefixes of the settings with which a copy would use the files or the addresses of its source.
const LOCATIONS: [&str; 7] = [
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "port",
    "unix_socket_",
];
/// The prefixes of the settings that depend on other files or services of the source's host.
const HOST_SERVICES: [&str; 9] = [
    "archive_",
    "cluster_name",
    "krb_server_keyfile",
    "log_directory",
    "primary_",
    "recovery_",
    "restore_command",
    "ssl",
    "synchronous_standby_names",
];

/// Gives a copy that lacks a `postgresql.conf` the settings of another server, except the host-specific ones.
///
/// # Errors
/// `settings` fails, or the file cannot be written.
pub fn complete(data_dir: &Path, settings: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    let file = data_dir.join(MAIN_FILE);
    if fs::read(&file).is_ok_and(|text| !text.starts_with(PLACEHOLDER.as_bytes())) {
        return Ok(());
    }
    overwrite(&file, &disable(&disable(&settings()?, &LOCATIONS), &HOST_SERVICES))
}

/// Comments out the settings whose names start with one of the prefixes. Custom parameters are kept.
pub fn disable(text: &[u8], prefixes: &[&str]) -> Vec<u8> {
    let mut result = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let setting = String::from_utf8_lossy(line).trim_start().to_ascii_lowercase();
        let name = setting.split([' ', '\t', '=']).next().unwrap_or_default();
        if !name.contains('.') && prefixes.iter().any(|prefix| name.starts_with(*prefix)) {
            result.push(b'#');
        }
        result.extend_from_slice(line);
    }
    result
}

/// Keeps a copy from using the files and the addresses of its source.
pub(super) fn disable_locations(data_dir: &Path) -> Result<()> {
    for file in [MAIN_FILE, "postgresql.auto.conf"].map(|name| data_dir.join(name)) {
        let text = fs::read(&file).unwrap_or_default();
        let disabled = disable(&text, &LOCATIONS);
        if disabled != text {
            overwrite(&file, &disabled)?;
        }
    }
    Ok(())
}

/// Creates the files that a server expects, unless they exist.
pub(super) fn create_missing(data_dir: &Path, user: Option<&OsUser>) -> Result<()> {
    for (name, text) in [(MAIN_FILE, PLACEHOLDER), ("pg_ident.conf", "")] {
        let file = data_dir.join(name);
        if !file.exists() {
            overwrite(&file, text.as_bytes())?;
            user.map_or(Ok(()), |user| user.own(&file))?;
        }
    }
    Ok(())
}

/// Preserves the file's owner. An interrupted copy is discarded, so the write need not be atomic.
fn overwrite(file: &Path, text: &[u8]) -> Result<()> {
    fs::write(file, text)
        .and_then(|()| fs::File::open(file)?.sync_all())
        .with_context(|| format!("could not write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_placeholder_is_replaced() -> Result<()> {
        let dir = tempfile::tempdir()?;
        create_missing(dir.path(), None)?;
        complete(dir.path(), || Ok(b"Port=1\nportal.name = 'a'\nssl = on\n".to_vec()))?;
        complete(dir.path(), || Ok(Vec::new()))?;
        let text = fs::read_to_string(dir.path().join(MAIN_FILE))?;
        assert_eq!(text, "#Port=1\nportal.name = 'a'\n#ssl = on\n");
        Ok(())
    }
}
