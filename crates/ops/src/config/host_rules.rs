//! Reads `router.hba` as an operator enters it, and compares it with `postgres.hba`.

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::postgres::Mode;
use synapsedb_core::hba::{self, Rules};

use super::AgentConfig;

/// The key of the endpoints' rules.
pub(crate) const KEY: &str = "router.hba";

/// Converts a TOML array, or the text of a `pg_hba.conf` file, to the value of the key.
pub(super) fn value(given: &str) -> Result<toml::Value> {
    // This is also what a shell passes for a file that it could not read.
    ensure!(!given.trim().is_empty(), "the value is empty; to remove all rules, specify []");
    let lines: Vec<String> = if given.trim_start().starts_with('[') {
        let array = given.trim().parse::<toml::Value>().ok();
        array
            .and_then(|array| array.try_into().ok())
            .context("expected an array of quoted strings")?
    } else {
        given.lines().map(|line| line.trim_end_matches('\r').to_owned()).collect()
    };
    ensure!(
        !Rules::parse(&lines)?.rejects_all_implicitly(),
        "the rules would reject all clients, because a client that matches no rule is rejected; append \
         \"host all all all scram-sha-256\" to admit the other clients, or \"host all all all reject\" to confirm"
    );
    Ok(lines.into())
}

/// Describes where the rules of a managed server are stricter than those of the endpoints. Blocks.
pub(crate) fn warnings(config: &AgentConfig) -> Vec<String> {
    let Ok(endpoints) = Rules::parse(&config.router.hba) else { return Vec::new() };
    let mut warnings = Vec::new();
    if config.postgres.mode == Mode::Managed {
        let unenforced = hba::unenforced(&config.postgres.hba, &endpoints, config.tls.required);
        warnings.extend(unenforced.iter().map(ToString::to_string));
    }
    if endpoints.rejects_all_implicitly() {
        warnings.push(format!("{KEY} has only reject rules, so the endpoints admit no client"));
    }
    warnings
}
