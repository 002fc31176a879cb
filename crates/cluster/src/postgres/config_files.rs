//! The configuration files of a copy. An attached server can keep them outside its data directory, as Debian's packages
//! do, and they can contain paths and addresses of its host.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::OsUser;
use super::data_dir::CONF_FILE;

const MAIN_FILE: &str = "postgresql.conf";
const AUTO_FILE: &str = "postgresql.auto.conf";
/// The characters that can follow the name of a setting.
const NAME_ENDS: [char; 4] = [' ', '\t', '=', '\''];
/// The first line of a temporary `postgresql.conf`, which serves only for the recovery of a copy.
const PLACEHOLDER: &str =
    "# The source server has configuration files outside its data directory.\n";
/// The prefixes of the settings with which a copy would use the files, the addresses or the WAL archive of its source.
const SOURCE_SETTINGS: [&str; 15] = [
    "archive_",
    "cluster_name",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "log_directory",
    "port",
    "primary_",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "recovery_target",
    "restore_command",
    "unix_socket_",
];
/// The setting that is disabled in every file except `postgresql.auto.conf`, where the agent has set it for the
/// durability classes.
const STANDBY_NAMES: [&str; 1] = ["synchronous_standby_names"];
/// The settings that name the files for TLS, with their defaults.
const TLS_FILES: [(&str, &str); 5] = [
    ("ssl_cert_file", "server.crt"),
    ("ssl_key_file", "server.key"),
    ("ssl_ca_file", ""),
    ("ssl_crl_file", ""),
    ("ssl_dh_params_file", ""),
];

/// Gives a copy that lacks configuration files the settings of another server, except the host-specific ones.
///
/// # Errors
/// `settings` fails, or the file cannot be written.
pub fn complete(data_dir: &Path, settings: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
    let file = data_dir.join(MAIN_FILE);
    if fs::read(&file).is_ok_and(|text| !text.starts_with(PLACEHOLDER.as_bytes())) {
        return Ok(());
    }
    overwrite(&file, &disable(&disable(&settings()?, &SOURCE_SETTINGS), &STANDBY_NAMES))
}

/// Why a copy could not start with the TLS settings in the output of `file_settings.sql`.
pub(super) fn tls_obstacle(settings: &str, is_readable: impl Fn(&str) -> bool) -> Option<String> {
    let value = |name: &str| {
        let start = format!("{name} = '");
        settings.lines().find_map(|line| line.strip_prefix(start.as_str())?.strip_suffix('\''))
    };
    if ["off", "false", "no", "0"].contains(&value("ssl")?.to_ascii_lowercase().as_str()) {
        return None;
    }
    if value("ssl_passphrase_command").is_some_and(|command| !command.is_empty()) {
        return Some("the key needs ssl_passphrase_command".to_owned());
    }
    let files = TLS_FILES.map(|(name, default)| value(name).unwrap_or(default));
    let file = files.into_iter().find(|file| !file.is_empty() && !is_readable(file))?;
    Some(format!("its server cannot read {file}"))
}

/// Comments out the settings whose names start with one of the prefixes. Custom parameters are kept.
pub fn disable(text: &[u8], prefixes: &[&str]) -> Vec<u8> {
    let mut result = Vec::new();
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let setting = String::from_utf8_lossy(line).trim_start().to_ascii_lowercase();
        let name = setting.split(NAME_ENDS).next().unwrap_or_default();
        if !name.contains('.') && prefixes.iter().any(|prefix| name.starts_with(*prefix)) {
            result.push(b'#');
        }
        result.extend_from_slice(line);
    }
    result
}

/// Disables the source's host-specific settings in all configuration files of a copy. An include directive that leads
/// outside the copy is disabled too, and [`complete`] then replaces `postgresql.conf`.
///
/// # Errors
/// A file cannot be read or written.
pub fn isolate(data_dir: &Path) -> Result<()> {
    let root = data_dir.canonicalize()?;
    let main = root.join(MAIN_FILE);
    let mut pending = vec![main.clone(), root.join(AUTO_FILE)];
    // The agent rewrites its own file at every start.
    let (mut visited, mut is_complete) = (BTreeSet::from([root.join(CONF_FILE)]), true);
    while let Some(file) = pending.pop() {
        if !file.is_file() || !visited.insert(file.clone()) {
            continue;
        }
        let text = fs::read(&file).with_context(|| format!("could not read {}", file.display()))?;
        let mut isolated = Vec::new();
        for line in disable(&text, &SOURCE_SETTINGS).split_inclusive(|byte| *byte == b'\n') {
            if let Some(files) = included_files(&String::from_utf8_lossy(line), &file, &root) {
                pending.extend(files);
            } else {
                is_complete = false;
                isolated.push(b'#');
            }
            isolated.extend_from_slice(line);
        }
        if !file.ends_with(AUTO_FILE) {
            isolated = disable(&isolated, &STANDBY_NAMES);
        }
        if isolated != text {
            overwrite(&file, &isolated)?;
        }
    }
    if !is_complete && let Ok(text) = fs::read(&main) {
        overwrite(&main, &[PLACEHOLDER.as_bytes(), text.as_slice()].concat())?;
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

/// The files that a line of `file` includes, or `None` unless all of them are known to be inside `root`.
fn included_files(line: &str, file: &Path, root: &Path) -> Option<Vec<PathBuf>> {
    let line = line.trim_start();
    let (name, value) = line.split_at(line.find(NAME_ENDS).unwrap_or(line.len()));
    if !["include", "include_if_exists", "include_dir"]
        .iter()
        .any(|it| name.eq_ignore_ascii_case(it))
    {
        return Some(Vec::new());
    }
    let value = value.trim_start_matches([' ', '\t', '=']);
    let (path, rest) = value.strip_prefix('\'')?.split_once('\'')?;
    if rest.starts_with('\'') || path.contains('\\') {
        return None;
    }
    let inside = |path: PathBuf| path.canonicalize().ok().filter(|path| path.starts_with(root));
    let target = inside(file.parent()?.join(path))?;
    if !target.is_dir() {
        return Some(vec![target]);
    }
    let files = fs::read_dir(target).ok()?.flatten().map(|entry| entry.path());
    files.filter(|file| file.extension().is_some_and(|it| it == "conf")).map(inside).collect()
}

/// Overwrites a file, preserving its owner. An interrupted copy is discarded, so the write need not be atomic.
fn overwrite(file: &Path, text: &[u8]) -> Result<()> {
    fs::write(file, text)
        .and_then(|()| fs::File::open(file)?.sync_all())
        .with_context(|| format!("could not write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_are_followed_only_inside_the_copy() -> Result<()> {
        let (dir, archiving) = (tempfile::tempdir()?, "Archive_Command'cp %p a.b'\n");
        let copy = dir.path().join("copy");
        fs::create_dir_all(copy.join("conf.d"))?;
        fs::write(copy.join(MAIN_FILE), "include_dir = 'conf.d' # comment\n")?;
        fs::write(copy.join("conf.d/a.conf"), "INCLUDE '../nested'\ninclude 'a.conf'\n")?;
        for name in [AUTO_FILE, "nested", "../outside"] {
            fs::write(copy.join(name), archiving)?;
        }
        let read = |name: &str| fs::read_to_string(copy.join(name));
        isolate(&copy)?;
        assert!(read(AUTO_FILE)?.starts_with('#') && read("nested")?.starts_with('#'));
        assert!(read(MAIN_FILE)?.starts_with("include_dir"));

        fs::write(copy.join(MAIN_FILE), "include_if_exists '../outside'\n")?;
        isolate(&copy)?;
        assert_eq!(read(MAIN_FILE)?, format!("{PLACEHOLDER}#include_if_exists '../outside'\n"));
        assert_eq!(read("../outside")?, archiving);
        Ok(())
    }

    #[test]
    fn tls_needs_its_default_and_configured_files() {
        let obstacle = |settings: &str| tls_obstacle(settings, |file| file.ends_with(".crt"));
        assert_eq!(obstacle("ssl = 'off'\n"), None);
        assert_eq!(obstacle("ssl = 'on'\nssl_key_file = 'both.crt'\n"), None);
        assert!(obstacle("ssl = 'on'\n").is_some_and(|reason| reason.ends_with("server.key")));
    }

    #[test]
    fn only_a_placeholder_is_replaced() -> Result<()> {
        let dir = tempfile::tempdir()?;
        create_missing(dir.path(), None)?;
        complete(dir.path(), || Ok(b"Port=1\nportal.name = 'a'\narchive_mode = on\n".to_vec()))?;
        complete(dir.path(), || Ok(Vec::new()))?;
        let text = fs::read_to_string(dir.path().join(MAIN_FILE))?;
        assert_eq!(text, "#Port=1\nportal.name = 'a'\n#archive_mode = on\n");
        Ok(())
    }
}
