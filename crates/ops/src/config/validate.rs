//! Validation that involves PostgreSQL, and the search for the settings that make a validation fail.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::{self, Binaries, Mode};
use synapsedb_core::configuration::{Settings, assign, differing};

use super::sources::Sources;
use super::{AgentConfig, heartbeats, host_rules};

/// Checks `[gossip]`, and has PostgreSQL check the parameters of a managed server. Blocks, and changes nothing.
///
/// # Errors
/// The agent or the server would not start with this configuration.
pub fn validate_for_restart(config: &AgentConfig) -> Result<()> {
    // Not part of loading: an agent can roll back a stored value only after it has loaded the configuration.
    config.gossip.check()?;
    match config.postgres.mode {
        Mode::Managed => postgres::parameters::check(&config.postgres),
        Mode::Attached => Ok(()),
    }
}

/// Checks a configuration file, and returns notes on what is ignored or could not be checked. Blocks.
///
/// # Errors
/// The agent or its server would not start with the file.
pub fn check_file(file: &Path) -> Result<Vec<String>> {
    let config = AgentConfig::load(file)?;
    let (server, mut notes) = (&config.postgres, Vec::new());
    if server.mode == Mode::Managed && Binaries::find(server.bin_dir.as_deref(), None).is_err() {
        config.gossip.check().with_context(|| file.display().to_string())?;
        notes.push(
            "PostgreSQL is not installed on this host, so its parameters were not checked"
                .to_owned(),
        );
    } else {
        validate_for_restart(&config).with_context(|| file.display().to_string())?;
    }
    for key in Sources::read(file)?.overridden(&config.cluster_settings) {
        notes.push(format!(
            "the cluster configuration overrides {key}; use `synapsedb config set` to change it"
        ));
    }
    notes.extend(host_rules::warnings(&config));
    notes.extend(heartbeats::warnings(&config));
    Ok(notes)
}

/// The changes from `base` to `wanted` that `check` refuses, each with its error.
///
/// # Errors
/// `check` refuses both `wanted` and `base`.
pub(crate) fn culprits(
    base: &Settings,
    wanted: &Settings,
    check: impl Fn(&Settings) -> Result<()>,
) -> Result<BTreeMap<String, String>> {
    if base == wanted || check(wanted).is_ok() {
        return Ok(BTreeMap::new());
    }
    check(base)?;
    let mut accepted = base.clone();
    // One change can depend on another, so the refused ones are tried again until none is accepted.
    loop {
        let (keys, mut refused) = (differing(&accepted, wanted), BTreeMap::new());
        for key in &keys {
            assign(&mut accepted, key, wanted.get(key));
            if let Err(error) = check(&accepted) {
                assign(&mut accepted, key, base.get(key));
                refused.insert(key.clone(), format!("{error:#}"));
            }
        }
        if refused.len() == keys.len() {
            return Ok(refused);
        }
    }
}
